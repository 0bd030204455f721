"""Render the releases that an earlier generation had, and that the cluster file no longer has."""

from nodebake.builder.checks.trial_install.api_server import ApiServer
from nodebake.builder.checks.trial_install.helm import Release
from nodebake.builder.checks.trial_install.notes import Notes
from nodebake.builder.checks.trial_install.redactor import Redactor
from nodebake.builder.checks.trial_install.selection import Selection, objects_of
from nodebake.builder.formats.helm import ChartInputs, Forms
from nodebake.builder.model.cluster import Cluster, HelmChart
from nodebake.builder.util.errors import Location


def render(
    server: ApiServer, cluster: Cluster, selection: Selection, previous: Forms, redactor: Redactor, notes: Notes
) -> list[Release]:
    """Return each earlier form after its isolated rendering. Call it before the server has custom kinds."""
    present = [item for part in selection.parts.values() for item in objects_of(part)]
    releases = []
    for title in sorted(previous.keys() - selection.parts.keys()):
        namespace, _, name = title.partition("/")
        for inputs in dict.fromkeys(form for form in previous[title].values() if isinstance(form, ChartInputs)):
            release = Release(server, HelmChart(name, namespace, name, Location(cluster.file)), inputs, redactor, notes)
            release.render_in_isolation(present)
            releases.append(release)
    return releases
