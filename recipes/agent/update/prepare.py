"""Fetch and check this machine's artifact, and import its images. Nothing that is running changes."""

from __future__ import annotations

import hashlib
import random
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from ..content.client import Client, Unavailable
from ..host import identity
from ..host.crypto import decrypt
from ..host.files import fsync
from ..host.system import System, run
from ..install import fetch
from ..protocol import manifest, rotation, versions
from ..protocol.daemons import CONTENT_PORT
from ..protocol.errors import UpdateError
from ..protocol.manifest import Manifest, Target
from ..protocol.paths import FIRST_BOOT, PAYLOAD_IMAGES, PAYLOAD_MOUNTS, PROGRAMS
from . import switch
from .switch import ARTIFACT, FOLDER

_RESERVE = 1 << 30  # bytes
_UNPACKED = 4  # how many times its size an image needs in containerd, with its unpacked layers
_LIST = "/etc/nodebake/images"
_PINS = FOLDER / "pinned"  # references that were pinned for an artifact which is not installed yet
_CTR = (str(PROGRAMS / "ctr"), "--namespace=k8s.io", "images")
_PINNED = "io.cri-containerd.pinned"


def download(planes: Sequence[Client], path: str) -> bytes:
    """Return a small file from any control plane. Raises Unavailable."""
    failure = Unavailable("no control plane is known")
    for plane in random.sample(planes, len(planes)):
        try:
            return plane.send("GET", path)
        except Unavailable as error:
            failure = error
    raise failure


def prepare(update: Manifest, planes: Sequence[Client]) -> None:
    """Make this machine ready to switch.

    Raises Unavailable if a later attempt may work, and otherwise UpdateError or OSError.
    """
    machine = identity.identity(System())
    target = update.machines[machine.node]
    _check(machine, target, update)
    tarball = download(planes, f"/update/files/{machine.node}")
    if target.role != "worker":
        tarball = decrypt(tarball, Path(manifest.KEY))
    if hashlib.sha256(tarball).hexdigest() != target.tarball:
        raise Unavailable("a control plane has sent the files of another update")
    _fetch_payload(target, update.sizes[target.payload], planes)
    ARTIFACT.write_bytes(tarball)
    fsync(ARTIFACT)
    checked = run([FIRST_BOOT, "check", "--media", switch.medium()], seconds=1800, errors=True)
    if checked.code != 0:
        raise UpdateError(switch.last_message(checked.text) or checked.error)
    _import_images(Path(PAYLOAD_MOUNTS, target.release))


def discard() -> None:
    """Delete the prepared tarball, and let the kubelet collect images that the installed payload does not have."""
    if _PINS.exists():
        for reference in set(_PINS.read_text().split()) - _images(Path(_LIST)).keys():
            run([*_CTR, "label", reference, f"{_PINNED}="])
    for file in (_PINS, *FOLDER.glob("*.tar"), *FOLDER.glob("*.part")):
        file.unlink(missing_ok=True)


def _check(machine: identity.Machine, target: Target, update: Manifest) -> None:
    if (target.role, target.arch) != (machine.role, machine.arch):
        raise UpdateError(
            f"it is a {machine.role} on {machine.arch}, but the update is for a {target.role} on {target.arch}. "
            "Correct the cluster file"
        )
    if update.serial < switch.load().serial or update.generation < (machine.generation or 0):
        raise UpdateError("it has had a later build. Build the file again: doit update")
    if machine.role == "control-plane" and (reason := update.keys.refusal(rotation.read())):
        raise UpdateError(reason)
    old = versions.installed()
    if reason := versions.refusal(
        machine.role, old | {"kubernetes": switch.emulated() or old["kubernetes"]}, update.versions
    ):
        raise UpdateError(reason)


def _fetch_payload(target: Target, size: int, planes: Sequence[Client]) -> None:
    image = Path(PAYLOAD_IMAGES, f"{target.release}.img")
    part = FOLDER / f"{target.release}.part"
    if image.exists():
        with image.open("rb") as file:
            if hashlib.file_digest(file, "sha256").hexdigest() == target.payload:
                return
        image = FOLDER / "payload.img"  # first-boot replaces a damaged payload by this file
    _check_room(FOLDER, size)
    urls = " ".join(f"https://{plane.address}:{CONTENT_PORT}/payloads/{target.payload}" for plane in planes)
    fetched = run(
        [sys.executable, "-BI", fetch.__file__, urls, target.payload, str(size), "0", str(part)], seconds=3600
    )
    if fetched.code != 0:
        raise Unavailable(f"cannot fetch the payload: {fetched.error or fetched.text.strip()}")
    fsync(part)
    part.replace(image)


def _import_images(payload: Path) -> None:
    """Import images with new names, because the first updated control plane brings objects that need them."""
    present = _images(Path(_LIST))
    new = {name: archive for name, archive in _images(Path(f"{payload}/files{_LIST}")).items() if name not in present}
    with _PINS.open("a") as file:
        print(*new, file=file)
    for archive in sorted({payload / "images" / name for name in new.values()}):
        _check_room(Path("/var/lib/containerd"), _UNPACKED * archive.stat().st_size)
        command = [*_CTR, "import", "--local", "--sync-fs", f"--label={_PINNED}=pinned", "-"]
        imported = run(["sh", "-c", 'gzip -cdf "$0" | "$@"', str(archive), *command], seconds=3600, errors=True)
        if imported.code != 0:
            raise UpdateError(f"cannot import {archive.name}: {imported.text[-200:]}. See journalctl -u containerd")


def _images(listing: Path) -> dict[str, str]:
    """Return reference -> name of the archive, from a payload's list. Machines without a kubelet have none."""
    lines = listing.read_text().splitlines() if listing.exists() else []
    return {reference: archive for _, archive, reference in map(str.split, lines)}


def _check_room(folder: Path, size: int) -> None:
    if (missing := size + _RESERVE - shutil.disk_usage(folder).free) > 0:
        raise UpdateError(f"not enough space: {folder} needs {(missing >> 20) + 1} MiB more. Free some space")
