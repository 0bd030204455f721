"""Build .deb files as a vendor does."""

import os
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path

from nodebake.builder.model.files import Fetched, Origin
from nodebake.builder.util.hashing import hash_file


def build(target: Path, files: Mapping[str, str | bytes | Path | None], **fields: str) -> Fetched:
    """Write a package that is named after its file. Among the contents, a Path is a link, and None is a pipe."""
    control = {"Package": target.stem, "Version": "1.0", "Architecture": "amd64", "Description": "a test", **fields}
    text = "".join(f"{key}: {value}\n" for key, value in control.items())
    with tempfile.TemporaryDirectory() as folder:
        for name, content in {"DEBIAN/control": text, **files}.items():
            path = Path(folder, name)
            path.parent.mkdir(parents=True, exist_ok=True)
            if isinstance(content, Path):
                path.symlink_to(content)
            elif content is None:
                os.mkfifo(path)
            else:
                path.write_bytes(content.encode() if isinstance(content, str) else content)
        command = ["dpkg-deb", "--build", "--nocheck", "-Zgzip", "--root-owner-group", folder, str(target)]
        subprocess.run(command, check=True, capture_output=True)
    origin = Origin(control["Package"], control["Version"], "operator")
    return Fetched(target.name, target, hash_file(target), target.stat().st_size, origin)
