"""Collect the wheels from which pip installs this Nodebake without a package index."""

import base64
import csv
import hashlib
import io
import platform
import stat
import subprocess
import sys
import zipfile
from importlib.metadata import distribution, version
from pathlib import Path

from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import hash_file
from nodebake.builder.util.installation import PACKAGE, PROJECT, RECIPES

PYTHON = "3.15"
REQUIREMENTS = RECIPES / "requirements.txt"
# pip adds older tags only for manylinux2014. Debian 12 has glibc 2.36.
_PLATFORMS = [f"manylinux{glibc}_{platform.machine()}" for glibc in ("2014", "_2_17", "_2_28", "_2_34")]
_WHEEL = b"Wheel-Version: 1.0\nGenerator: nodebake\nRoot-Is-Purelib: true\nTag: py3-none-any\n"


def collect(folder: Path, host: BuildHost) -> None:
    """Fill an empty folder with wheels for PYTHON on this architecture, and requirements.txt with their digests.

    Raises:
        BakeError: pip cannot download a locked wheel from the package index of its own configuration.
    """
    inputs = [hash_file(REQUIREMENTS), PYTHON, _PLATFORMS]
    with zipfile.ZipFile(host.cache.derived(inputs, lambda: _download(folder, host))) as archive:
        archive.extractall(folder)
    wheel = own_wheel()
    (folder / f"nodebake-{version('nodebake')}-py3-none-any.whl").write_bytes(wheel)
    requirement = f"nodebake=={version('nodebake')} --hash=sha256:{hashlib.sha256(wheel).hexdigest()}\n"
    (folder / REQUIREMENTS.name).write_bytes(REQUIREMENTS.read_bytes() + requirement.encode())


def _download(folder: Path, host: BuildHost) -> Path:
    """Download the dependencies into an empty folder. Return a ZIP archive of that folder in the cache."""
    command = [sys.executable, "-m", "pip", "download", "--quiet", "--no-input", "--no-deps", "--only-binary=:all:"]
    command += ["--require-hashes", f"--requirement={REQUIREMENTS}", f"--dest={folder}"]
    command += [f"--python-version={PYTHON}", *(f"--platform={name}" for name in _PLATFORMS)]
    with host.progress.step("download Python's wheels", 1, "steps") as advance:
        result = subprocess.run(command, capture_output=True, text=True)
        if result.returncode:
            raise BakeError(
                f"cannot download the wheels for Python {PYTHON}: {result.stderr.strip()}",
                remedy="give pip access to your package index. `pip config list` shows its settings",
            )
        advance(1)
    with host.cache.temporary() as temporary:
        with zipfile.ZipFile(temporary, "w") as archive:
            for wheel in sorted(folder.iterdir()):
                archive.writestr(zipfile.ZipInfo(wheel.name), wheel.read_bytes())
        return host.cache.add(temporary, hash_file(temporary))


def own_wheel() -> bytes:
    """Pack the running Nodebake as a wheel (PEP 427), because pip keeps no copy of the wheels that it installs.

    An installation of the result packs the same bytes again, so their digest identifies this Nodebake.
    """
    files = _own_files()
    info = f"nodebake-{version('nodebake')}.dist-info"
    contents = {name: files[name].read_bytes() for name in sorted(files)}
    for name in ("METADATA", "entry_points.txt"):
        contents[f"{info}/{name}"] = str(distribution("nodebake").read_text(name)).encode()
    contents[f"{info}/WHEEL"] = _WHEEL
    record = io.StringIO()
    for name, data in contents.items():
        digest = base64.urlsafe_b64encode(hashlib.sha256(data).digest()).decode().rstrip("=")
        csv.writer(record).writerow([name, f"sha256={digest}", len(data)])
    contents[f"{info}/RECORD"] = f"{record.getvalue()}{info}/RECORD,,\r\n".encode()
    wheel = io.BytesIO()
    with zipfile.ZipFile(wheel, "w") as archive:  # not compressed: the bytes would depend on the host's zlib
        for name, data in contents.items():
            member = zipfile.ZipInfo(name)
            is_program = name in files and files[name].stat().st_mode & stat.S_IXUSR
            member.external_attr = (stat.S_IFREG | (0o755 if is_program else 0o644)) << 16
            archive.writestr(member, data)
    return wheel.getvalue()


def _own_files() -> dict[str, Path]:
    """Return name in the wheel -> file. clusters/ is left out, because a checkout has the operator's files there."""
    files = {"nodebake/dodo.py": PROJECT / "dodo.py", "nodebake/requirements.txt": REQUIREMENTS}
    folders = {"nodebake": PACKAGE, "nodebake/overlays": PROJECT / "overlays", "nodebake/docs": RECIPES / "docs"}
    for prefix, folder in folders.items():
        for path in folder.rglob("*"):
            if path.is_file() and path.parent.name != "__pycache__" and RECIPES / "clusters" not in path.parents:
                files[f"{prefix}/{path.relative_to(folder)}"] = path
    return files
