"""Download and check this machine's artifact, and import its images. Nothing that is running changes."""

from __future__ import annotations

import hashlib
import json
import logging
import random
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from nodebake.protocol import descent, paths, rotation, versions
from nodebake.protocol.daemons import CONTENT_PORT
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.restarts import Impact
from nodebake.protocol.update_round import Target, UpdateRound

from ..content.client import Client, ContentError, NotFoundError
from ..host import files, generations, identity
from ..host.crypto import decrypt
from ..host.system import System, run
from ..install import cluster_head, fetch
from ..install.main import IMPACT_PREFIX
from . import activation, os_trial

log = logging.getLogger(__name__)

_RESERVE_BYTES = 1 << 30  # disk space that has to stay free
_UNPACK_FACTOR = 4  # how many times its size an image needs in containerd, with its unpacked layers
_CTR_IMAGES = (str(paths.PROGRAMS / "ctr"), "--namespace=k8s.io", "images")
_PINNED_LABEL = "io.cri-containerd.pinned"


def download(control_planes: Sequence[Client], path: str, sha256: str, key: Path | None = None) -> bytes:
    """Return a small file from any control plane that has it. The others may still serve the previous update.

    Args:
        sha256: Digest of the file, after decryption.
        key: File with the key that decrypts the file, or None if it is not encrypted.

    Raises:
        ContentError: No control plane has sent the file.
        UpdateError: The key does not decrypt the file.
    """
    last_error = ContentError("cannot download the update: this machine knows no control plane's address")
    for control_plane in random.sample(control_planes, len(control_planes)):
        try:
            content = control_plane.send("GET", path)
        except ContentError as error:
            log.debug("cannot download %s from %s: %s", path, control_plane.address, error)
            last_error = error
            continue
        if key is not None:
            content = decrypt(content, key)
        if hashlib.sha256(content).hexdigest() == sha256:
            return content
        last_error = ContentError(
            f"cannot download the update: the control plane {control_plane.address} still serves another update",
            "The machine tries again by itself",
        )
    raise last_error


def prepare(manifest: UpdateRound, control_planes: Sequence[Client]) -> Impact:
    """Make this machine ready to activate an update. Return what the activation will restart.

    Raises:
        ContentError: A download has failed, and a later attempt may work.
        UpdateError: The machine refuses the update.
        OSError: The machine's disk fails.
    """
    machine = identity.identity(System())
    target = manifest.machines[machine.node]
    _check_target(machine, target, manifest)
    if new_os := manifest.new_os(machine.node, os_trial.running_version(System())):
        for name, digest in new_os.files.items():
            _require_blob(manifest, "operating system", digest, control_planes)
            _fetch(name, digest, manifest.sizes[digest], os_trial.download_path(digest), control_planes)
    if activation.installed_digest() == target.node_files:
        return Impact()
    tarball = _download_tarball(machine.node, target, control_planes)
    download_payload(manifest, target, control_planes)
    files.write_atomic(Path(paths.UPDATE_ARTIFACT), tarball, mode=0o600)
    impact = _check_artifact()
    _import_images(Path(paths.PAYLOAD_MOUNTS, target.release))
    return impact


def discard() -> None:
    """Delete the prepared files, and let the kubelet collect images that the installed payload does not have."""
    pinned_list = Path(paths.UPDATE_PINNED_IMAGES)
    if pinned_list.exists():
        unused = set(pinned_list.read_text().split()) - _listed_images(Path(paths.IMAGE_LIST)).keys()
        for reference in unused:
            run([*_CTR_IMAGES, "label", reference, f"{_PINNED_LABEL}="])
    folder = Path(paths.UPDATE_FOLDER)
    for file in (pinned_list, *folder.glob("*.tar"), *folder.glob("*.part"), *folder.glob("*.os")):
        file.unlink(missing_ok=True)
    files.remove(Path(paths.UPDATE_ARTIFACT))  # also what an interrupted write has left, which contains secrets


def _check_target(machine: identity.Machine, target: Target, manifest: UpdateRound) -> None:
    if (target.role, target.arch) != (machine.role, machine.arch):
        raise UpdateError(
            f"cannot prepare the update: the machine is a {machine.role} on {machine.arch}, "
            f"but the update bundle lists it as a {target.role} on {target.arch}",
            "On the build host, correct the cluster file, and run: doit update",
        )
    check_descent(System(), manifest)
    if machine.role == "control-plane" and (error := manifest.keys.refusal(rotation.read())):
        raise error
    effective_versions = versions.installed()
    if emulated_version := activation.emulated_version():
        effective_versions["kubernetes"] = emulated_version
    versions.check_change(machine.role, effective_versions, manifest.versions)


def check_descent(system: System, manifest: UpdateRound) -> None:
    """Raise UpdateError if an update is a fork, or is older than one that this machine has had.

    An adoption passes, because machines prepare before `nodebake update` asks for the ID.
    """
    offered = descent.Head(manifest.lineage)
    highest = generations.highest(system)
    cluster = cluster_head.find(system) or highest
    error = (
        descent.replay_refusal(offered, highest)
        or descent.replay_refusal(offered, generations.last_followed(system))
        or descent.refusal(offered, cluster, descent.id_to_type(offered, cluster))
    )
    if error:
        raise UpdateError(error.problem, error.remedy)


def _download_tarball(name: str, target: Target, control_planes: Sequence[Client]) -> bytes:
    key = None if target.role == "worker" else Path(paths.UPDATE_KEY)  # control planes decrypt for workers
    return download(control_planes, f"/update/files/{name}", target.tarball, key)


def download_payload(manifest: UpdateRound, target: Target, control_planes: Sequence[Client]) -> None:
    """Put a payload where first-boot finds it, unless the machine has an intact copy."""
    destination = Path(paths.PAYLOAD_IMAGES, f"{target.release}.img")
    if destination.exists():
        with destination.open("rb") as file:
            if hashlib.file_digest(file, "sha256").hexdigest() == target.payload:
                log.debug("the payload %s is already on this machine", target.release)
                return
        destination = Path(paths.UPDATE_MEDIA_PAYLOAD)
    _require_blob(manifest, "software payload", target.payload, control_planes)
    partial = Path(paths.UPDATE_FOLDER, f"{target.release}.part")
    _fetch("software payload", target.payload, manifest.sizes[target.payload], partial, control_planes)
    files.rename_durably(partial, destination)


def _require_blob(manifest: UpdateRound, title: str, digest: str, control_planes: Sequence[Client]) -> None:
    """Raise UpdateError if neither this bundle nor an earlier bundle has brought a blob."""
    if digest not in manifest.included and all(_lacks(plane, digest) for plane in control_planes):
        raise UpdateError(
            "cannot prepare the update: the bundle is incremental, and neither the machine nor the control planes"
            f" have the machine's {title}",
            manifest.incomplete_remedy,
        )


def _fetch(title: str, digest: str, size: int, destination: Path, control_planes: Sequence[Client]) -> None:
    """Download what a file still lacks of a blob, and verify the whole file."""
    _check_free_space(destination.parent, size)
    log.info("downloading the update's %s (%.0f MB) from the control planes", title, size / 1e6)
    urls = " ".join(f"https://{client.address}:{CONTENT_PORT}/payloads/{digest}" for client in control_planes)
    result = run([sys.executable, "-BI", fetch.__file__, urls, digest, str(size), "0", str(destination)], seconds=3600)
    if result.code != 0:
        raise ContentError(f"cannot download the update's {title}: {result.error or result.text.strip()}")


def _lacks(control_plane: Client, payload_digest: str) -> bool:
    """Return whether a control plane answers that it does not have a payload."""
    try:
        next(control_plane.stream("GET", f"/payloads/{payload_digest}"), None)
    except ContentError as error:
        return isinstance(error, NotFoundError)
    return False


def _check_artifact() -> Impact:
    """Let first-boot verify the artifact, mount its payload, and check the machine's requirements.

    The artifact's own agent computes the impact, because that agent will install the artifact.
    """
    result = run([paths.FIRST_BOOT, "check", "--media", activation.create_media()], seconds=1800, errors=True)
    impacts = [line.removeprefix(IMPACT_PREFIX) for line in result.text.splitlines() if line.startswith(IMPACT_PREFIX)]
    if result.code != 0 or not impacts:
        last_message = " ".join(result.text.rpartition("first-boot: ")[2].split())
        raise UpdateError(f"cannot prepare the update: {last_message or result.error}")
    fields = json.loads(impacts[-1])
    return Impact(**{name: fields[name] for name in Impact._fields})


def _import_images(payload: Path) -> None:
    """Import images with new names, because the first updated control plane creates objects that need them."""
    installed = _listed_images(Path(paths.IMAGE_LIST))
    listed = _listed_images(Path(f"{payload}/files{paths.IMAGE_LIST}"))
    new_images = {reference: archive for reference, archive in listed.items() if reference not in installed}
    with Path(paths.UPDATE_PINNED_IMAGES).open("a") as file:
        file.write(" ".join(new_images) + "\n")
    for name in sorted(set(new_images.values())):
        _import_archive(payload / "images" / name)


def _import_archive(archive: Path) -> None:
    _check_free_space(Path("/var/lib/containerd"), _UNPACK_FACTOR * archive.stat().st_size)
    log.info("importing the update's image archive %s into containerd", archive.name)
    command = [*_CTR_IMAGES, "import", "--local", "--sync-fs", f"--label={_PINNED_LABEL}=pinned", str(archive)]
    result = run(command, seconds=3600, errors=True)
    if result.code != 0:
        raise UpdateError(
            f"cannot import the image archive {archive.name} into containerd: {result.text[-200:]}",
            "Read the log on that machine: journalctl -u containerd",
        )


def _listed_images(image_list: Path) -> dict[str, str]:
    """Return reference -> name of the archive, from a payload's list. Machines without a kubelet have no list."""
    lines = image_list.read_text().splitlines() if image_list.exists() else []
    return {reference: archive for _, archive, reference in map(str.split, lines)}


def _check_free_space(folder: Path, size: int) -> None:
    missing_bytes = size + _RESERVE_BYTES - shutil.disk_usage(folder).free
    if missing_bytes > 0:
        raise UpdateError(
            f"cannot prepare the update: not enough disk space in {folder}",
            f"Free at least {(missing_bytes >> 20) + 1} MiB on that machine",
        )
