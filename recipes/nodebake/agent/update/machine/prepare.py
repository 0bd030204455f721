"""Download and check this machine's next generation, and import its images. Nothing that is running changes."""

from __future__ import annotations

import hashlib
import logging
import os
import random
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from nodebake.protocol import paths, versions
from nodebake.protocol.artifacts.manifest import Part
from nodebake.protocol.artifacts.payload import mount_point
from nodebake.protocol.errors import InstallError, UpdateError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.machine.daemons import CONTENT_PORT
from nodebake.protocol.machine.restarts import Impact
from nodebake.protocol.updates import ancestry, rotation
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.update_round import SlotContent, UpdateRound

from ...content.client import Client, ContentError, NotFoundError
from ...host import files, generations, identity, images, systemd
from ...host.crypto import decrypt
from ...host.system import System
from ...install import changes, entry, generation_record, rollback
from ...install.artifact import Artifact
from ...install.checks import version_check
from ...install.fetch import Servers
from ...install.filesystems import disks
from ...install.store import blobs, generation_store, kept_downloads, layers
from . import image_links, os_trial
from .convergence import Bundles, LocalState, Step

log = logging.getLogger(__name__)


class MissingPartError(UpdateError):
    """Neither the machine nor a control plane has the part with the name `part`."""

    def __init__(self, part: str, manifest: UpdateRound | None) -> None:
        super().__init__(
            f"cannot prepare the update: the bundle leaves out {part},"
            " and neither the machine nor a control plane has an intact copy",
            manifest.incomplete_remedy if manifest else "",
        )
        self.part = part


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


def prepare(
    system: System, local: LocalState, step: Step, bundles: Bundles, earlier: str, control_planes: Sequence[Client]
) -> Impact:
    """Make this machine ready to activate a step of a rollout. Return what the activation will restart.

    Args:
        earlier: In a rollback, the digest of the manifest `bundles.software`.

    Raises:
        ContentError: A download has failed, and a later attempt may work.
        AgentError: The machine refuses the update.
        OSError: The machine's disk fails.
    """

    def node_files(manifest: UpdateRound) -> bytes:
        key = None if local.role == "worker" else system.path(paths.UPDATE_KEY)  # control planes decrypt for workers
        path = f"/update/files/{local.name}"
        digest = manifest.machines[local.name].node_files
        if manifest is bundles.credentials:
            return download(control_planes, path, digest, key)
        try:
            return download(control_planes, f"{path}?bundle={earlier}", digest, key)
        except (NotFoundError, UpdateError) as error:  # a damaged copy cannot be decrypted
            raise MissingPartError("readable node files", manifest) from error

    check_step(system, local, step, bundles)
    if bundles.credentials:
        check_ancestry(system, bundles.credentials)
        key_state = system.path(paths.KEY_STATE)
        if local.role == "control-plane" and (error := bundles.credentials.keys.refusal(rotation.read(key_state))):
            raise error
    if bundles.software:
        _keep_downloads(system, bundles.software.manifest_of(local.name).parts, step.new_os)
    if step.new_os and bundles.software:
        fetch_os(system, bundles.software, step.new_os, control_planes)
    if not step.changes_files(local):
        return Impact()
    artifact = stage(system, local, step, bundles, node_files, control_planes)
    if step.goes_back:  # the update may have broken what the earlier agent's checks require
        layers.mount(system, artifact.payload.layers)
        disks.check_rollback(system, artifact.node_files)
        impact = changes.impact_of(system, artifact)
    else:
        impact = entry.check(system, artifact)
    images.offer(system, system.path(mount_point(artifact.payload.layers[-1])))
    return impact


def _keep_downloads(system: System, parts: Sequence[Part], new_os: SlotContent | None) -> None:
    """Record an update's downloads before they begin, and make room by deleting those of any other update."""
    digests = {part.digest for part in parts}
    if new_os:
        digests.update(part.digest for part in new_os.image.parts)
    outdated = kept_downloads.read(system) - digests
    kept_downloads.record(system, digests)
    if outdated:
        _delete_unkept(system)
        generation_store.collect_unless_busy(system)


def fetch_os(system: System, manifest: UpdateRound, new_os: SlotContent, control_planes: Sequence[Client]) -> None:
    """Put the files of a slot where os_trial.request() expects them. Raise like prepare()."""
    if missing := os_trial.collect_local_files(system, new_os):
        with _downloading(system, manifest, missing, control_planes, paths.UPDATE_FOLDER) as servers:
            for part in missing:
                blobs.fetch_to(os_trial.download_path(system, part.digest), part, servers)


def stage(
    system: System,
    local: LocalState,
    step: Step,
    bundles: Bundles,
    node_files: Callable[[UpdateRound], bytes],
    control_planes: Sequence[Client],
) -> Artifact:
    """Store this machine's next generation, and download the blobs that the machine lacks. Raise like prepare().

    Args:
        node_files: Downloads this machine's packed node files in a bundle.
    """
    manifests = {item.machines[local.name].node_files: item for item in (bundles.software, bundles.credentials) if item}

    def unpack(digest: str, folder: str) -> Artifact:
        manifest = manifests[digest]
        return generation_store.prepare(system, manifest.manifest_of(local.name), node_files(manifest), folder)

    newest = generation_store.newest(system)
    if step.software.digest == step.credentials and step.credentials in manifests:
        artifact = unpack(step.credentials, paths.PREPARED_ARTIFACT)
    else:
        on_disk = {kept.digest: kept for kept in (*generation_store.earlier(system), newest) if kept}
        with tempfile.TemporaryDirectory(dir=system.path(paths.UPDATE_RUNTIME)) as temporary:  # in memory
            folder = f"{paths.UPDATE_RUNTIME}/{Path(temporary).name}"
            software = on_disk.get(step.software.digest) or unpack(step.software.digest, f"{folder}/software")
            if newest is None or step.credentials != local.credentials:
                newest = unpack(step.credentials, f"{folder}/credentials")
            artifact = rollback.stage(software, newest, system.path(paths.PREPARED_ARTIFACT))
        files.sync(system)
    if local.role == "control-plane":
        _share_workers_key(system, artifact)
    with generation_store.verifying(artifact):
        # After the reboot into another operating system, all services read their layers again.
        verifies_all = step.os_version or _may_have_damaged_blobs(system)
        parts = artifact.payload.parts if verifies_all else changes.parts_to_verify(system, artifact)
        duplicates = image_links.duplicates(system, artifact.payload.parts)
        if missing := blobs.missing(system, dict.fromkeys([*parts, *duplicates])):
            with _downloading(system, bundles.software, missing, control_planes, paths.BLOBS) as servers:
                blobs.download(system, missing, servers)
        image_links.link(system, duplicates)
    return artifact


def _share_workers_key(system: System, artifact: Artifact) -> None:
    """Give the content service a new workers' key, because workers prepare before any control plane is updated."""
    key = artifact.node_files.read(paths.WORKERS_KEY)
    if key and key != system.read(paths.WORKERS_KEY):
        service = system.path(paths.CONTENT_STORE).stat()
        files.write_atomic(system.path(paths.PREPARED_WORKERS_KEY), key, mode=0o600)
        os.chown(system.path(paths.PREPARED_WORKERS_KEY), service.st_uid, service.st_gid)


def _may_have_damaged_blobs(system: System) -> bool:
    """Return whether a unit or an import fails. If a blob is the cause, no update succeeds without replacing it."""
    return images.has_unfinished_import(system) or any(
        unit.problem for unit in systemd.query(system, systemd.names(system))
    )


def discard(system: System) -> None:
    """Delete the prepared files except for the kept downloads, and let the kubelet collect the update's images."""
    if kept_downloads.have_expired(system):
        kept_downloads.forget(system)
        generation_store.collect_unless_busy(system)
    _delete_unkept(system)


def _delete_unkept(system: System) -> None:
    images.withdraw(system)
    generation_store.discard_prepared(system)
    kept = kept_downloads.read(system)
    for file in system.path(paths.UPDATE_FOLDER).glob("*.os"):
        if file.stem not in kept:
            file.unlink()


def check_step(system: System, local: LocalState, step: Step, bundles: Bundles) -> None:
    """Raise UpdateError unless a step fits the machine's role, architecture and versions."""
    machine = identity.identity(system)
    for manifest in filter(None, (bundles.credentials, bundles.software)):
        listed = manifest.machines[local.name]
        if (listed.role, listed.arch) != (machine.role, machine.arch):
            raise UpdateError(
                f"cannot prepare the update: the machine is a {machine.role} on {machine.arch}, "
                f"but the update bundle lists it as a {listed.role} on {listed.arch}",
                "On the build host, correct the cluster file, and run: doit update",
            )
    if (
        bundles.software
        and bundles.credentials
        and not Head(bundles.credentials.lineage).includes(bundles.software.lineage)
    ):
        raise UpdateError(f"cannot return to {bundles.software.generation}: it is not an ancestor of the last update")
    # For a new machine, the step equals an installation from a newer ISO. version_check.py guards its data.
    if not step.goes_back and not system.exists(paths.NEW_MACHINE):
        effective_versions = dict(local.software.components)
        if emulated_version := version_check.emulated_version(system):
            effective_versions["kubernetes"] = emulated_version
        versions.check_change(machine.role, effective_versions, step.software.components)


def check_ancestry(system: System, manifest: UpdateRound) -> None:
    """Raise UpdateError if an update is a fork, or is older than one that this machine has had.

    An adoption passes, because machines prepare before `nodebake update` asks for the ID.
    """
    offered = Head(manifest.lineage)
    highest = generations.highest(system)
    cluster = generation_record.find_newest(system) or highest
    error = (
        ancestry.replay_refusal(offered, highest)
        or ancestry.replay_refusal(offered, generations.last_followed(system))
        or ancestry.refusal(offered, cluster, ancestry.id_to_type(offered, cluster))
    )
    if error:
        raise UpdateError(error.problem, error.remedy)


@contextmanager
def _downloading(
    system: System, manifest: UpdateRound | None, parts: Sequence[Part], control_planes: Sequence[Client], folder: str
) -> Iterator[Servers]:
    """Check that the cluster has these parts, and that they fit into the folder. Yield the servers."""
    for part in parts:
        is_included = manifest is not None and part in manifest.included
        if not is_included and all(lacks(plane, part) for plane in control_planes):
            raise MissingPartError(part.name, manifest)
    begun = [file for part in parts for file in system.path(folder).glob(f"{part.digest}.*")]  # these are resumed
    size = sum(part.size for part in parts) - sum(file.stat().st_size for file in begun)
    files.check_space_for_update(system, folder, size)
    log.info("downloading %.1f MB of the update from the control planes", size / 1e6)
    urls = [f"https://{plane.address}:{CONTENT_PORT}/payloads" for plane in control_planes]
    try:
        yield Servers(urls, control_planes[0].context, control_planes[0].headers)  # all have the same credentials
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
