"""Print the digests that components.yaml lacks, as upstream's release hosts publish them."""

import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from nodebake.builder.sources import checksums
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.components import load_components
from nodebake.builder.sources.oci.pull import find_index
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.progress import Lines
from nodebake.builder.util.statefile import StateFile


def missing_digests(host: BuildHost) -> Iterator[tuple[str, str]]:
    """Yield the URL or the image, and its SHA-256."""
    for entry in load_components().values():
        component = entry.released or entry
        release = component.release
        if not isinstance(release.sha256, str):
            for arch, digests in release.sha256.items():
                for file in (file for file in digests if not digests[file]):
                    url = component.fill(str(release.url), arch=arch, file=file)
                    yield url, checksums.published(component, url, host)
        elif not release.sha256:
            for file in component.files or [""]:
                image = component.fill(str(release.image), file=file)
                yield image, find_index(image, host)


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        host = BuildHost(build=Path(folder), progress=Lines(), choices=StateFile(Path(folder, "lock")))
        try:
            for location, digest in missing_digests(host):
                print(f"{digest}  {location}")
        except BakeError as error:
            sys.exit(f"ERROR: {error}")


if __name__ == "__main__":
    main()
