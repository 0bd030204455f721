"""Warn about controllers whose images are unproven. A controller may have the names of its images compiled in.

Only a rehearsal can prove them. It notes the images that it has seen in the lock file, under the controller's name.
That name is KIND/NAMESPACE/NAME@VERSION, so a new version of its chart or image needs a new proof.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final

from nodebake.builder.checks.objects import controllers, effect
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.render import kinds
from nodebake.builder.util.progress import abbreviate
from nodebake.builder.util.statefile import StateFile
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning
from nodebake.protocol.images.image_names import parse

SECTION: Final = "rehearsed"  # of the lock file
# The images of programs that may create everything, but start only their users' pods. Rights cannot show that.
_DEPLOYERS: Final = re.compile(r"(^|/)(argocd|fluxcd/[\w-]+|headlamp|velero)[:@]")


def find(manifests: Sequence[Manifest], chart_versions: Mapping[str, str]) -> dict[str, str]:
    """Return name -> place of each controller that may start pods, or add containers to them.

    Args:
        manifests: Objects that the API server has accepted.
        chart_versions: NAMESPACE/NAME of each release -> the version of its chart.
    """
    places = {}
    for manifest in (*controllers.that_may_create(manifests, controllers.PODS), *controllers.injectors(manifests)):
        images = sorted(kinds.texts_at(kinds.pod_template(manifest.content), "spec", "containers", "image"))
        if not any(map(_DEPLOYERS.search, images)):
            names = map(parse, images)  # a digest decides, even behind a tag that never changes
            tags = [part for name in names for part in (name.tag, name.digest.removeprefix("sha256:")[:12])]
            version = "+".join(dict.fromkeys(filter(None, (chart_versions.get(manifest.release), *tags))))
            places[f"{effect.title(manifest.content).replace(' ', '/')}@{version}"] = str(manifest.where)
    return places


def title_of(name: str) -> str:
    """Return the title of a controller's workload, such as "Deployment shop/operator"."""
    return name.partition("@")[0].replace("/", " ", 1)


def unproven(cluster: Cluster, places: Mapping[str, str], lock: StateFile) -> Iterator[BakeWarning]:
    """Yield a warning for each result of find() that no rehearsal has seen at work."""
    for name, place in places.items():
        if name not in lock.section(SECTION):
            text = (
                f"{place}: {title_of(name)} may start images that the build cannot find, and no rehearsal has seen "
                "this version work. Run `sudo doit rehearse`, or acknowledge this warning"
            )
            yield _warning(cluster, name, text)


def incomplete(
    cluster: Cluster, names: Iterable[str], lock: StateFile, provided: Collection[str]
) -> Iterator[BakeWarning]:
    """Yield a warning for each controller that has worked in a rehearsal with an image that the build lacks."""
    for name in names:
        if missing := sorted(kinds.texts_at(lock.section(SECTION), name).difference(provided)):
            text = (
                f"{lock.path.name}: {title_of(name)} has started {abbreviate(missing)} in a rehearsal, which the "
                "machines would lack. Complete images, or run `sudo doit rehearse` again"
            )
            yield _warning(cluster, name, text)


def _warning(cluster: Cluster, name: str, text: str) -> BakeWarning:
    """Return a warning that the operator can acknowledge for one version, or without @VERSION for all versions."""
    general = BakeWarning(Kind.UNKNOWN_IMAGES, text, name.partition("@")[0])
    return general if general.name in cluster.acknowledged_warnings else general._replace(subject=name)
