"""The generation directories of a machine. Each activation creates one, paths.GENERATIONS/NUMBER:

    manifest, files/    the artifact
    tree/               links into the mounted layers: the destination of paths.CURRENT_PAYLOAD
    reason, media       what first boot needs to continue after an interruption
    previous            link to the last healthy generation with other software or settings, for a rollback
    accepted            after a rollback or revert, link to the newest generation: its objects need their images

A directory counts only once paths.PENDING_ARTIFACT links to it. So a power cut leaves the old or the new state.
"""

from __future__ import annotations

import fcntl
import io
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.artifacts.archive import read_part
from nodebake.protocol.artifacts.manifest import FILE_NAME, Manifest, Part
from nodebake.protocol.artifacts.payload import NODE_FILES, mount_point
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode

from ...host import files, generations
from ...host.system import System, run
from .. import rollback
from ..artifact import Artifact, Reason, files_below, installed_files
from . import blobs, kept_downloads, layers

TREE = "tree"
_COLLECTION_S = 30
_VERIFIED = "verified"  # this file in a prepared update has the time at which the verification of its blobs began
_VERIFIED_S = 300


def linked(system: System, link: str) -> Artifact | None:
    """Return the generation that a link points to, or None if the link or the manifest is missing or damaged."""
    with suppress(OSError, ValueError, LookupError):
        generation = Artifact.read(system, system.path(str(system.path(link).readlink()).removesuffix(TREE)))
        return generation if generation.payload.layers else None
    return None


def location(generation: Artifact) -> str:
    """Return the path of a generation directory on the machine."""
    return f"{paths.GENERATIONS}/{generation.folder.name}"


def current(system: System) -> Artifact | None:
    """Return the generation whose programs the services start."""
    return linked(system, paths.CURRENT_PAYLOAD)


def newest(system: System) -> Artifact | None:
    """Return the generation of the last activation, finished or not."""
    return linked(system, paths.PENDING_ARTIFACT) or linked(system, paths.HEALTHY_ARTIFACT)


def previous(generation: Artifact | None) -> Artifact | None:
    """Return the destination of a rollback from a generation."""
    return generation and linked(generation.system, f"{location(generation)}/previous")


def earlier(system: System) -> list[Artifact]:
    """Return the generations to which a rollback of the cluster can return without a bundle."""
    return list(filter(None, (linked(system, paths.ROLLBACK_ARTIFACT), previous(newest(system)))))


def reason_of(generation: Artifact) -> Reason:
    """Return the reason for which a generation was activated."""
    return Reason((generation.folder / "reason").read_text())


def installed_digest(system: System) -> str:
    """Return the digest of the installed node files, or "" during an activation."""
    return (system.text(paths.INSTALLED) or "").strip()


def is_current(system: System, artifact: Artifact) -> bool:
    """Return whether the current generation directory is an intact copy of an artifact."""
    generation = current(system)
    if generation is None or generation != newest(system) or generation.manifest != artifact.manifest:
        return False
    sources = files_below(artifact.node_files.root)
    has_files = all(files.is_same(source, generation.node_files.path(path)) for path, source in sources.items())
    return has_files and all(files.links_to(link, destination) for link, destination in _tree(generation).items())


def commit(system: System, artifact: Artifact, reason: Reason, *, may_return: bool) -> Artifact:
    """Create the pending generation. From now on, the activation continues after any interruption.

    Args:
        may_return: Whether a rollback may return to the installed generation.
    """
    last = newest(system)
    healthy = linked(system, paths.HEALTHY_ARTIFACT) if system.exists(paths.INSTALLED) else None
    relatives = {"previous": previous(healthy or last)}
    if reason == Reason.REVERT:  # a rollback must not return to what has just failed
        relatives["previous"] = previous(artifact)
    elif healthy and may_return and rollback.can_return(healthy, artifact):
        relatives["previous"] = healthy
    # A reinstalled machine catches up before it is healthy, and only its ISO has the files of the first generation.
    outgoing = last if system.exists(paths.NEW_MACHINE) else healthy
    if reason.goes_back:
        relatives["accepted"] = _accepted(last) or last
    elif outgoing and may_return and _leaves_a_target(outgoing, artifact):
        set_link(paths.ROLLBACK_ARTIFACT, outgoing)
    number = max((int(folder.name) for folder in _folders(system)), default=0) + 1
    generation = artifact.copy_to(system.path(f"{paths.GENERATIONS}/{number}"))
    (generation.folder / "reason").write_text(reason)
    if artifact.media and not reason.goes_back:
        (generation.folder / "media").write_text(str(artifact.media))
    links = {generation.folder / name: location(relative) for name, relative in relatives.items() if relative}
    for link, destination in (links | _tree(generation)).items():
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(destination)
    files.sync(system)
    set_link(paths.PENDING_ARTIFACT, generation)
    return generation


def set_link(link: str, generation: Artifact) -> None:
    """Point a link at a generation, and wait until the change is on the disk."""
    files.set_link(generation.system.path(link), location(generation))
    files.fsync(generation.system.path(link).parent)


def prepare(
    system: System, manifest: Manifest, packed_node_files: bytes, folder: str = paths.PREPARED_ARTIFACT
) -> Artifact:
    """Stage an update with a verified manifest, and keep its blobs. Raise InstallError for other node files."""
    verified = b"".join(read_part(io.BytesIO(packed_node_files), manifest.part(NODE_FILES)))
    artifact = Artifact(system, system.path(folder), manifest)
    _remove(artifact.folder)
    artifact.folder.mkdir(mode=0o700, parents=True)
    artifact.node_files.root.mkdir()
    command = ["tar", "-xzf", "-", "-C", str(artifact.node_files.root), "--numeric-owner", "--preserve-permissions"]
    result = run(command, data=verified, seconds=300, errors=True)
    if result.code != 0:
        problem = f"cannot unpack the node files: {result.error or result.text.strip()[-200:]}"
        raise InstallError(ExitCode.DISK_ERROR, problem, "Check the free space on that machine: df -h /var/lib")
    files.sync(system)
    files.write_atomic(artifact.folder / FILE_NAME, manifest.encode())
    return artifact


def prepared(system: System) -> Artifact | None:
    """Return the update that prepare() has staged."""
    with suppress(OSError, ValueError, LookupError):
        return Artifact.read(system, system.path(paths.PREPARED_ARTIFACT))
    return None


def has_activated_prepared(system: System) -> bool:
    """Return whether the staged update is only a second copy of the newest generation."""
    staged = prepared(system)
    last = newest(system)
    if staged is None or last is None or staged.digest != last.digest:
        return False
    return rollback.credentials_digest(staged.node_files) == rollback.credentials_digest(last.node_files)


@contextmanager
def verifying(update: Artifact) -> Iterator[None]:
    """Record that the block has verified all blobs of a prepared update, unless the block raises."""
    started = time.time()
    yield
    files.write_atomic(update.folder / _VERIFIED, str(started))


def unverified_layers(update: Artifact) -> list[Part]:
    """Return an update's layers, except those that were verified minutes ago and have not been written since."""
    with suppress(OSError, ValueError):
        verified_at = float((update.folder / _VERIFIED).read_text())
        if 0 <= time.time() - verified_at < _VERIFIED_S:
            changed_at = {layer: blobs.path(update.system, layer).stat().st_ctime for layer in update.payload.layers}
            return [layer for layer in changed_at if changed_at[layer] >= verified_at]
    return update.payload.layers


def discard_prepared(system: System) -> None:
    """Delete the staged update, and the blobs that are neither needed nor among the kept downloads."""
    if system.exists(paths.PREPARED_ARTIFACT):
        _remove(system.path(paths.PREPARED_ARTIFACT))
        collect_unless_busy(system)


def hold(system: System) -> None:
    """Keep the healthy generation with its credentials, as the destination of Reason.REVERT, or raise InstallError."""
    healthy = linked(system, paths.HEALTHY_ARTIFACT)
    if healthy is None or not system.exists(paths.INSTALLED):
        problem = "cannot keep this machine's state: it is not fully installed"
        raise InstallError(ExitCode.FAILURE, problem, "Run on that machine: sudo nodebake status")
    refresh(healthy)
    set_link(paths.HELD_ARTIFACT, healthy)


def refresh(healthy: Artifact) -> None:
    """Copy the node files with which the machine works into its generation, where no program would notice damage."""
    system = healthy.system
    layers.mount(system, healthy.payload.layers)
    from_layers = healthy.files().keys() - files_below(healthy.node_files.root).keys()
    for path in set(installed_files(system)) - from_layers:
        working = system.path(path)
        if (working.is_symlink() or working.is_file()) and not files.is_same(working, healthy.node_files.path(path)):
            files.copy(working, healthy.node_files.path(path))
    files.sync(system)


def confirm(system: System) -> None:
    """End hold(), and delete the replaced credentials."""
    system.path(paths.HELD_ARTIFACT).unlink(missing_ok=True)
    for _ in range(_COLLECTION_S):  # another collection may have seen the hold
        if collect_unless_busy(system):
            return
        time.sleep(1)


def collect(system: System) -> None:
    """Delete the generations, credentials, mounts and blobs that nothing needs. The caller has the lock."""
    links = (paths.HELD_ARTIFACT, paths.HEALTHY_ARTIFACT, paths.CURRENT_PAYLOAD, paths.PENDING_ARTIFACT)
    live = [generation for link in links if (generation := linked(system, link))]
    if current(system) is None:  # a new or damaged machine needs its blobs for the next attempt
        return
    retired = [
        old for old in (*map(previous, live), *map(_accepted, live), *earlier(system)) if old and old not in live
    ]
    kept = [*retired, *live]
    for folder in _folders(system) - {generation.folder for generation in kept}:
        _remove(folder)
    for generation in retired:
        rollback.remove_credentials(generation)
    layers.enable(system, [layer for generation in kept for layer in generation.payload.layers])
    payloads = [artifact.payload for artifact in (*kept, prepared(system)) if artifact]
    layers.keep_only(system, [layer for payload in payloads for layer in payload.layers])
    needed = {part.digest for payload in payloads for part in payload.parts}
    blobs.keep_only(system, needed | kept_downloads.read(system))


@contextmanager
def lock(system: System, *, wait: bool) -> Iterator[None]:
    """Take the lock that first-boot takes too. Without `wait`, raise InstallError if another process has it."""
    system.path(paths.FIRST_BOOT_RUNTIME).mkdir(mode=0o700, parents=True, exist_ok=True)
    with system.path(paths.FIRST_BOOT_LOCK).open("w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX if wait else fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            problem = "cannot check the artifact: an installation is running"
            raise InstallError(ExitCode.DISK_ERROR, problem, "wait until it finishes: sudo nodebake status") from None
        yield


def collect_unless_busy(system: System) -> bool:
    """Take the lock and collect(). Return False if another process has the lock."""
    with suppress(InstallError), lock(system, wait=False):  # a running activation collects when it ends
        collect(system)
        return True
    return False


def _leaves_a_target(outgoing: Artifact, artifact: Artifact) -> bool:
    """Return whether an activation takes the machine beyond the target or the previous target."""
    target = generations.record(outgoing.system).target
    old = generations.running(outgoing.node_files)
    new = generations.running(artifact.node_files)
    if old is None or new is None:
        return False
    if target is None:  # the machine has never reached the cluster
        return old.number < new.number
    return any(build and old.number <= build.number < new.number for build in (target.build, target.previous))


def _accepted(generation: Artifact | None) -> Artifact | None:
    return generation and linked(generation.system, f"{location(generation)}/accepted")


def _folders(system: System) -> set[Path]:
    return {folder for folder in system.path(paths.GENERATIONS).glob("*") if folder.name.isdecimal()}


def _tree(generation: Artifact) -> dict[Path, str]:
    links = layers.links(generation.system, [mount_point(layer) for layer in generation.payload.layers])
    return {generation.folder / TREE / name: destination for name, destination in links.items()}


def _remove(folder: Path) -> None:
    (folder / FILE_NAME).unlink(missing_ok=True)  # first, so that nobody uses what an interruption leaves
    shutil.rmtree(folder, ignore_errors=True)
