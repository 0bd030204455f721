"""Write the images of any archive that a build accepts as a tar file that `ctr images import` reads with their names.

Usage: python -m nodebake.builder.lab.plain_archive ARCHIVE OUTPUT
"""

import json
import sys
import tarfile
import tempfile
from pathlib import Path

from nodebake.builder.util.errors import printable
from nodebake.protocol.images import image_names
from nodebake.protocol.images.image_archive import ArchivedImage, Omission, media_type_of, read_archive
from nodebake.protocol.images.image_files import INDEX
from nodebake.protocol.types import Json
from nodebake.protocol.untrusted import InvalidArchive


def convert(archive: Path, output: Path) -> list[Omission]:
    """Write an OCI image layout, and return what it lacks. The errors are those of read_archive()."""
    with tempfile.TemporaryDirectory(dir=output.parent) as name, tarfile.open(output, "w") as tar:
        folder = Path(name)
        images, omissions = read_archive(archive, ["amd64"], folder)
        for image in images:
            (folder / image.digest).write_bytes(image.manifest)
        for digest in sorted({digest for image in images for digest in (image.digest, *image.blobs)}):
            tar.add(folder / digest, f"blobs/sha256/{digest}")
        index = {"schemaVersion": 2, "manifests": [_descriptor(image) for image in images]}
        for path, document in {INDEX: index, "oci-layout": {"imageLayoutVersion": "1.0.0"}}.items():
            (folder / path).write_text(json.dumps(document))
            tar.add(folder / path, path)
    return omissions


def _descriptor(image: ArchivedImage) -> Json:
    return {
        "mediaType": media_type_of(json.loads(image.manifest)),
        "digest": f"sha256:{image.digest}",
        "size": len(image.manifest),
        "annotations": {image_names.NAME: image.name},
    }


def main(archive: str, output: str) -> None:
    try:
        for omission in convert(Path(archive), Path(output)):
            print(printable(f"warning: not loaded from {archive}: {omission.reason}"), file=sys.stderr)
    except (InvalidArchive, OSError) as error:
        sys.exit(printable(f"cannot load the images in {archive}: {error}"))


if __name__ == "__main__":
    main(*sys.argv[1:])
