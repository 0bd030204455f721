"""Find the images of charts without letting a chart choose their names from the site's secrets.

The build sends these names to registries. So they come from isolated renderings, in which a chart has its own files and
values, but no API server. Nothing that a chart renders with a server may add, remove or reorder a name.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from nodebake.builder.checks.objects import named_images
from nodebake.builder.checks.trial_install.helm import Release
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.files import NamedImage
from nodebake.builder.sources import archive_images
from nodebake.builder.util.errors import BakeError
from nodebake.protocol.images.image_names import containerd_names


def render(releases: Sequence[Release], applied: Sequence[Manifest]) -> None:
    """Render the installation and an upgrade of each release in isolation, with the kinds that will exist by then.

    The kinds do not come from the server, where a chart could define a kind whose name is a secret.
    """
    others = [manifest.content for manifest in applied]
    for release in releases:
        release.render_in_isolation(others)
        others += release.isolated_objects
    for release in releases:
        if not release.isolated_objects:  # it may need a kind of a later release
            release.render_in_isolation(others)
        release.render_in_isolation(others, "--is-upgrade")


def find(cluster: Cluster, release: Release) -> list[NamedImage]:
    """Return the images that the build may pull, print and record for a release, after render()."""
    return named_images.find(release.isolated_objects, cluster, release.chart.ignored_images)


def unlisted(cluster: Cluster, release: Release, rendered: Sequence[Manifest]) -> Iterator[BakeError]:
    """Yield an error for each image of the real rendering that neither find() nor the cluster file has."""
    missing = {
        image.name: manifest.where
        for manifest in rendered
        for image in named_images.find([manifest.content], cluster, release.chart.ignored_images)
        if not image.exemption
    }
    for image in find(cluster, release):
        missing.pop(image.name, None)
    for name in _listed(cluster) if missing else ():
        missing.pop(name, None)
    for where in missing.values():
        yield BakeError(
            f"cannot pull an image of the {where}: the chart names the image only when it can read the cluster, "
            "as with `lookup`. The name may contain a secret, so it is not shown",
            where=release.chart.where,
            remedy="read that template. Then add the image to images, or a pattern to ignoreImages of the chart",
        )


def _listed(cluster: Cluster) -> Iterator[str]:
    for source in cluster.images:
        if folder := dict(cluster.image_folders).get(source):
            yield folder.name
        elif Path(source).is_absolute():
            with suppress(BakeError):  # the step that packs the archive reports that
                yield from (image.name for image in archive_images.read(Path(source), cluster).images)
        else:
            yield from containerd_names(source)
