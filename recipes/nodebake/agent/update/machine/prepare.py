"""Download and check this machine's next generation, and import its images. Nothing that is running changes."""

from __future__ import annotations

import hashlib
import logging
import random
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from nodebake.protocol import descent, paths, rotation, versions
from nodebake.protocol.daemons import CONTENT_PORT
from nodebake.protocol.errors import InstallError, UpdateError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.manifest import Part
from nodebake.protocol.payload import mount_point
from nodebake.protocol.restarts import Impact
from nodebake.protocol.update_round import SlotTarget, Target, UpdateRound

from ...content.client import Client, ContentError, NotFoundError
from ...host import files, generations, identity, images
from ...host.crypto import decrypt
from ...host.system import System
from ...install import blobs, cluster_head, entry, generation_store, version_check
from ...install.artifact import Artifact
from . import os_trial

log = logging.getLogger(__name__)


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
            "The machine retries automatically",
        )
    raise last_error


def prepare(system: System, manifest: UpdateRound, control_planes: Sequence[Client]) -> Impact:
    """Make this machine ready to activate an update. Return what the activation will restart.

    Raises:
        ContentError: A download has failed, and a later attempt may work.
        AgentError: The machine refuses the update.
        OSError: The machine's disk fails.
    """
    machine = identity.identity(system)
    target = manifest.machines[machine.node]
    _check_target(system, machine, target, manifest)
    if new_os := manifest.new_os(machine.node, os_trial.running_version(system)):
        fetch_os(system, manifest, new_os, control_planes)
    if generation_store.installed_digest(system) == target.node_files:
        return Impact()
    key = None if target.role == "worker" else system.path(paths.UPDATE_KEY)  # control planes decrypt for workers
    node_files = download(control_planes, f"/update/files/{machine.node}", target.node_files, key)
    artifact = stage(system, manifest, machine.node, node_files, control_planes)
    impact = entry.check(system, artifact)
    images.offer(system, system.path(mount_point(artifact.payload.layers[-1])))
    return impact


def fetch_os(system: System, manifest: UpdateRound, target: SlotTarget, control_planes: Sequence[Client]) -> None:
    """Put the files of a slot where os_trial.request() expects them. Raise like prepare()."""
    if missing := os_trial.collect_local_files(system, target):
        with _downloading(system, manifest, missing, control_planes, paths.UPDATE_FOLDER) as urls:
            for part in missing:
                blobs.fetch_to(os_trial.download_path(system, part.digest), part, urls)


def stage(
    system: System, manifest: UpdateRound, name: str, node_files: bytes, control_planes: Sequence[Client]
) -> Artifact:
    """Store this machine's next generation, and download the blobs that the machine lacks. Raise like prepare()."""
    artifact = generation_store.prepare(system, manifest.manifest_of(name), node_files)
    with generation_store.verifying(artifact):
        if missing := blobs.missing(system, artifact.payload.parts):
            with _downloading(system, manifest, missing, control_planes, paths.BLOBS) as urls:
                blobs.download(system, missing, urls)
    return artifact


def discard(system: System) -> None:
    """Delete the prepared files, and let the kubelet collect images that the installed payload does not have."""
    images.withdraw(system)
    generation_store.discard_prepared(system)
    for file in system.path(paths.UPDATE_FOLDER).glob("*.os"):
        file.unlink()


def _check_target(system: System, machine: identity.Machine, target: Target, manifest: UpdateRound) -> None:
    if (target.role, target.arch) != (machine.role, machine.arch):
        raise UpdateError(
            f"cannot prepare the update: the machine is a {machine.role} on {machine.arch}, "
            f"but the update bundle lists it as a {target.role} on {target.arch}",
            "On the build host, correct the cluster file, and run: doit update",
        )
    check_descent(system, manifest)
    key_state = system.path(paths.KEY_STATE)
    if machine.role == "control-plane" and (error := manifest.keys.refusal(rotation.read(key_state))):
        raise error
    effective_versions = versions.installed(system.path(paths.VERSIONS))
    if emulated_version := version_check.emulated_version(system):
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


@contextmanager
def _downloading(
    system: System, manifest: UpdateRound, parts: Sequence[Part], control_planes: Sequence[Client], folder: str
) -> Iterator[list[str]]:
    """Check that the cluster has these parts, and that they fit into the folder. Yield the base URLs."""
    for part in parts:
        if part not in manifest.included and all(lacks(plane, part) for plane in control_planes):
            raise UpdateError(
                f"cannot prepare the update: the bundle leaves out {part.name},"
                " and neither the machine nor a control plane has an intact copy",
                manifest.incomplete_remedy,
            )
    size = sum(part.size for part in parts)
    files.check_space_for_update(system, folder, size)
    log.info("downloading %.1f MB of the update from the control planes", size / 1e6)
    try:
        yield [f"https://{plane.address}:{CONTENT_PORT}/payloads" for plane in control_planes]
    except InstallError as error:
        if error.exit_code not in (ExitCode.NO_MEDIA, ExitCode.CORRUPT_ARTIFACT):
            raise
        raise ContentError(error.problem, "The machine retries automatically") from error


def lacks(control_plane: Client, part: Part) -> bool:
    """Return whether a control plane answers that it does not have a part."""
    try:
        control_plane.send("HEAD", f"/payloads/{part.digest}")
    except ContentError as error:
        return isinstance(error, NotFoundError)
    return False
