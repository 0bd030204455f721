"""The steps of an installation. first-boot calls `install FOLDER` for a verified artifact, and `install` to continue.

`install --previous` returns to the previous payload. Exit codes: see codes.py.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from ..firstboot import INSTALLED
from ..node import environment, identity
from ..system import System
from . import cleanup, machine, place, services
from .artifact import NEXT, Artifact, replace_folder
from .codes import Refused
from .journal import Journal

_LOCK = "/var/lib/nodebake/lock"
_RESTART = "/var/lib/nodebake/restart"  # exists while services of an earlier artifact may be running


def main(arguments: Sequence[str]) -> int:
    """Install, continue, or go back. Return the exit code."""
    os.umask(0o022)
    system = System()
    journal = Journal(system)
    try:
        if arguments == ["--previous"]:
            lock = system.path(_LOCK).open("w")  # first-boot holds it in the other cases
            fcntl.flock(lock, fcntl.LOCK_EX)
            journal.begin("previous", "returning to the previous payload")
            artifact = _commit(system, place.rollback(system))
        elif arguments:
            artifact = Artifact(system, Path(arguments[0]))
            if _is_installed(system, artifact, journal):
                return 0
            journal.begin("machine", "checking programs, users, kernel and ports")
            machine.check(system, artifact, is_new=system.exists(machine.ETCD_OF) is False)
            artifact = _commit(system, artifact)
        else:
            artifact = Artifact(system, system.path(NEXT))
        _install(system, artifact, journal)
    except Refused as refused:
        journal.note("refused", refused.problem.partition("\n")[0])
        print(f"first-boot: {refused.problem}\n  -> {refused.remedy}", file=sys.stderr, flush=True)
        for folder in arguments:
            shutil.rmtree(folder, ignore_errors=True)
        return refused.code
    return 0


def _is_installed(system: System, artifact: Artifact, journal: Journal) -> bool:
    """Return whether this artifact is installed and intact. Then remove the copies of its secrets."""
    if (system.text(INSTALLED) or "").strip() != artifact.digest:
        return False
    changed = place.differences(system, artifact)
    if changed:
        journal.say(f"repairing what was changed since the installation: {' '.join(changed)}")
        return False
    journal.say("this machine is already installed, and was not changed")
    cleanup.remove_copies(system, artifact.medium, journal)
    shutil.rmtree(artifact.folder)
    return True


def _commit(system: System, artifact: Artifact) -> Artifact:
    """Store everything that the installation needs, so that it can continue after any interruption."""
    if (system.text(INSTALLED) or "").strip() not in ("", artifact.digest):
        place.keep_previous(system, artifact)
    if system.exists(machine.ETCD_OF):
        system.path(_RESTART).touch()
    return artifact.commit()


def _install(system: System, artifact: Artifact, journal: Journal) -> None:
    files, units = artifact.files(), artifact.units()
    journal.begin("place", "putting files in place")
    place.store_previous(system, artifact)
    system.path(INSTALLED).unlink(missing_ok=True)
    os.sync()  # / and /var may be separate file systems
    about = identity(artifact.node_files)
    place.write_text(system.path(machine.ETCD_OF), machine.owner(about))
    # Create the users before the units are enabled, because units start as these users after a power failure.
    services.create_users(files["/etc/sysusers.d/nodebake.conf"])
    removed = place.put_in_place(system, artifact)
    settings = environment(system)
    journal.begin("system", "creating folders, loading kernel modules, setting kernel parameters")
    services.stop(removed)
    services.prepare(system, turn_swap_off=settings["SWAP"] == "off")
    if "etcd.service" in units and not system.exists("/var/lib/etcd/member"):
        services.measure_disk(system, journal)
    journal.begin("units", f"starting {' '.join(unit.removesuffix('.service') for unit in units)}")
    services.start(units, restart=bool(system.exists(_RESTART)))
    system.path(_RESTART).unlink(missing_ok=True)
    journal.begin("health", "waiting until this machine is healthy")
    services.wait_until_healthy(system, journal)
    journal.begin("clean", "removing copies of secrets")
    cleanup.turn_cloud_init_off(system)  # before the seed is removed, because cloud-init must not start without it
    cleanup.remove_copies(system, artifact.medium, journal)
    cleanup.wipe_own_seed(journal)
    place.remove_old_payloads(system)
    journal.begin(
        "report",
        f"{settings['NODE_NAME']} ({settings['ROLE']} of cluster {settings['CLUSTER_NAME']}) is up and healthy",
    )
    journal.finish()
    place.write_text(system.path(INSTALLED), f"{artifact.digest}\n")
    os.sync()
    replace_folder(artifact.folder)
