"""The steps of an installation. first-boot calls `install FOLDER` for a verified artifact, and `install` to continue.

`install --check FOLDER` only checks the machine. `install --previous` returns to the previous payload.
`install --saved FOLDER` restores what place.save() has copied.
Exit codes: see codes.py.
"""

from __future__ import annotations

import fcntl
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from ..host import files as disk
from ..host.identity import environment, identity
from ..host.system import System
from ..protocol import paths
from ..protocol.daemons import BALANCER, CONTENT, CONTROLLER
from ..protocol.errors import InstallError
from ..protocol.exit_codes import ExitCode
from ..protocol.paths import FIRST_BOOT, FIRST_BOOT_RUNTIME, INSTALLED, PENDING_ARTIFACT
from . import cleanup, place, preflight, services, share
from .artifact import Artifact
from .journal import Journal

_LOCK = f"{FIRST_BOOT_RUNTIME}/lock"
_PROGRAM = "/var/lib/nodebake/first-boot"  # nodebake-first-boot.service runs it
# Exists while services of an earlier artifact may be running. It lists those for which a reload is enough.
_RESTART = "/var/lib/nodebake/restart"


def main(
    folder: Path | None = None, *, check: Path | None = None, previous: bool = False, saved: Path | None = None
) -> None:
    """Install an artifact. Without an argument, continue an interrupted installation.

    Args:
        folder: A verified, unpacked artifact to install.
        check: An artifact for which the machine is only checked.
        previous: Roll back to the previous payload.
        saved: A folder of place.save() to restore.

    Raises:
        InstallError: The installation has stopped. The folder of the artifact is removed.
    """
    os.umask(0o022)
    system = System()
    journal = Journal(system)
    try:
        _run(system, journal, folder, check=check, previous=previous, saved=saved)
    except OSError as error:  # a full disk is reported without a file name
        where = error.filename or "to this machine's disk"
        refused = InstallError(
            ExitCode.DISK_ERROR, f"cannot write {where}: {error.strerror}", "free some disk space: df -h"
        )
    except InstallError as error:
        refused = error
    else:
        return
    journal.note("refused", refused.problem.partition("\n")[0])
    source = folder or check or saved
    if source is not None and source.is_absolute():
        shutil.rmtree(source, ignore_errors=True)
    # A new machine keeps the payload, because first boot would copy it again every 20 seconds.
    if system.exists(INSTALLED) and system.exists(paths.CURRENT_PAYLOAD):
        with suppress(OSError):
            place.remove_old_payloads(system)
    raise refused


def _run(
    system: System, journal: Journal, folder: Path | None, *, check: Path | None, previous: bool, saved: Path | None
) -> None:
    unfinished = Artifact(system, system.path(PENDING_ARTIFACT))
    if check is not None:
        preflight.check(system, Artifact(system, check), is_new=system.exists(paths.ETCD_DATA_OWNER) is False)
    elif previous:
        with _locked(system):
            journal.say("returning to the previous payload")
            is_repeated = unfinished.media == Path(paths.PREVIOUS_ARTIFACT)  # a second rollback would go forward again
            _install(system, unfinished if is_repeated else _commit(system, place.rollback(system)), journal)
    elif saved is not None:
        with _locked(system):
            if not _is_installed(system, artifact := place.staged_copy(system, saved), journal):
                _install(system, _commit(system, artifact, is_undo=True), journal)
    elif folder is None:
        _install(system, unfinished, journal)
    elif not _is_installed(system, artifact := Artifact(system, folder), journal):
        journal.say("checking programs, users, kernel and ports")
        preflight.check(system, artifact, is_new=system.exists(paths.ETCD_DATA_OWNER) is False)
        _install(system, _commit(system, artifact), journal)


@contextmanager
def _locked(system: System) -> Iterator[None]:
    """Take the lock that first-boot holds if it has started this program."""
    system.path(FIRST_BOOT_RUNTIME).mkdir(mode=0o700, exist_ok=True)
    with system.path(_LOCK).open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _is_installed(system: System, artifact: Artifact, journal: Journal) -> bool:
    """Return whether this artifact is installed and intact. Then remove the copies of its secrets."""
    if (
        (system.text(INSTALLED) or "").strip() != artifact.digest
        or system.exists(PENDING_ARTIFACT)
        or system.exists(_RESTART)
    ):
        return False
    changed = place.differences(system, artifact)
    if changed:
        journal.say(f"repairing what was changed since the installation: {' '.join(changed)}")
        return False
    journal.say("this machine is already installed, and was not changed")
    cleanup.remove_copies(system, artifact.media, journal)
    shutil.rmtree(artifact.folder)
    return True


def _commit(system: System, artifact: Artifact, *, is_undo: bool = False) -> Artifact:
    """Store everything that the installation needs, so that it can continue after any interruption."""
    place.check_room(system, artifact)
    if not is_undo:  # `nodebake rollback` must not return to a payload that has failed
        place.keep_previous(system, artifact)
    if system.exists(paths.ETCD_DATA_OWNER):
        disk.write_atomic(system.path(_RESTART), BALANCER if _can_reload_balancer(system, artifact) else "")
    disk.write_atomic(system.path(_PROGRAM), artifact.files()[FIRST_BOOT].read_text())
    return artifact.commit()


def _can_reload_balancer(system: System, artifact: Artifact) -> bool:
    """Return whether HAProxy already runs with the artifact's payload and unit. A reload keeps clients connected."""
    if BALANCER not in artifact.units() or system.exists(_RESTART):
        return False
    return not any(path == paths.CURRENT_PAYLOAD or BALANCER in path for path in place.differences(system, artifact))


def _install(system: System, artifact: Artifact, journal: Journal) -> None:
    files = artifact.files()
    units = artifact.units()
    journal.begin("place")
    place.store_previous(system, artifact)
    system.path(INSTALLED).unlink(missing_ok=True)
    disk.sync(system)  # / and /var may be separate file systems
    about = identity(artifact.node_files)
    disk.write_atomic(system.path(paths.ETCD_DATA_OWNER), preflight.owner(about))
    # Create the users before the units are enabled, because units start as these users after a power failure.
    services.create_users(files["/etc/sysusers.d/nodebake.conf"])
    place.put_in_place(system, artifact, services.stop)
    if CONTROLLER in units and system.exists(_RESTART):
        # It would apply the new objects now. A definition that an API server accepts just before it stops stays
        # unusable for minutes.
        services.stop([CONTROLLER])
    journal.begin("system")
    services.prepare(system, turn_swap_off=environment(system)["SWAP"] == "off")
    if "etcd.service" in units and not system.exists("/var/lib/etcd/member"):
        services.measure_disk(system, journal)
    journal.begin("units")
    reloaded = [unit for unit in (system.text(_RESTART) or "").split() if services.reload(unit)]
    services.start([unit for unit in units if unit not in reloaded], restart=bool(system.exists(_RESTART)))
    system.path(_RESTART).unlink(missing_ok=True)
    if CONTENT in units and artifact.media is None:  # an installed machine ignores installation media
        share.share_payloads(system, journal)
    journal.begin("health")
    services.wait_until_healthy(system, journal)
    journal.begin("clean")
    cleanup.turn_cloud_init_off(system)  # before the seed is removed, because cloud-init must not start without it
    cleanup.remove_copies(system, artifact.media, journal)
    cleanup.wipe_own_seed(journal)
    place.remove_old_payloads(system)
    journal.finish()
    disk.write_atomic(system.path(INSTALLED), f"{artifact.digest}\n")
    disk.sync(system)
    disk.replace_folder(artifact.folder)
    journal.say(f"{about.node} ({about.role} of cluster {about.cluster}) is up and healthy")
