"""The steps of an installation. First boot, `nodebake apply`, `nodebake rollback` and updates all run these steps."""

from __future__ import annotations

import fcntl
import json
import logging
import os
import shutil
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.daemons import CONTENT, CONTROLLER
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.restarts import HOST_UNITS, Impact

from ..host import files, generations
from ..host.identity import environment, identity
from ..host.system import System
from ..status import etcd_disk
from ..status.first_boot import StepEvent
from ..status.network import checks as network_checks
from . import (
    accounts,
    changes,
    cleanup,
    descent_check,
    disks,
    machine_settings,
    network,
    payloads,
    preflight,
    rollback,
    services,
    share_payloads,
    version_check,
    write_files,
)
from .artifact import Artifact
from .progress_log import ProgressLog

log = logging.getLogger(__name__)

IMPACT_PREFIX = "effect on the services: "  # begins the line in which a check prints an Impact as JSON


def main(
    folder: Path | None = None,
    *,
    check: Path | None = None,
    previous: bool = False,
    force: bool = False,
    saved: Path | None = None,
) -> None:
    """Install an artifact. Without an argument, continue an interrupted installation.

    Args:
        folder: A verified, unpacked artifact to install.
        check: An artifact for which the machine is only checked.
        previous: Roll back to the previous payload and settings.
        force: Roll back even if the previous versions may be unable to read the cluster's data.
        saved: A folder of rollback.save_snapshot() to restore.

    Raises:
        InstallError: The installation has stopped. The folder of the artifact is removed.
    """
    os.umask(0o022)
    system = System()
    progress = ProgressLog(system)
    try:
        with _disk_errors_as_install_errors():
            if check is not None:
                _check(system, Artifact(system, check))
            elif previous:
                _roll_back(system, progress, force=force)
            elif saved is not None:
                _restore_snapshot(system, saved, progress)
            elif folder is not None:
                _install_new(system, Artifact(system, folder), progress)
            else:
                _run_steps(system, _pending_artifact(system), progress)
    except InstallError as error:
        progress.record(StepEvent.FAILED, error.problem.partition("\n")[0])
        _clean_up_after_failure(system, folder or check or saved)
        raise


def _check(system: System, artifact: Artifact) -> None:
    if artifact.media not in (None, Path(paths.UPDATE_FOLDER)):  # an update has its own plan
        descent_check.check(system, artifact.node_files, is_dry_run=True)
    _run_preflight_checks(system, artifact)
    if system.exists(paths.INSTALLED):
        print(f"{IMPACT_PREFIX}{json.dumps(changes.impact_of(system, artifact)._asdict())}")


def _install_new(system: System, artifact: Artifact, progress: ProgressLog) -> None:
    if _is_installed_and_intact(system, artifact):
        network.apply(system, artifact)  # an interrupted installation may have changed only the network
        _discard(system, artifact)
        return
    may_return = True
    if artifact.media != Path(paths.UPDATE_FOLDER):  # an update has compared its manifest with the cluster
        may_return = descent_check.check(system, artifact.node_files, is_dry_run=False)
        version_check.check(system, artifact)
    log.info("checking programs, users, kernel and ports")
    _run_preflight_checks(system, artifact)
    write_files.check_disk_space(system, artifact)  # before the network changes
    network.apply(system, artifact)  # before the commit, so that a failure leaves the machine as it was
    _run_steps(system, _commit(system, artifact, record_previous=may_return), progress)


def _roll_back(system: System, progress: ProgressLog, *, force: bool) -> None:
    with _first_boot_lock(system):
        log.info("rolling back this machine to its previous payload (Kubernetes software)")
        artifact = _pending_artifact(system)
        # Continue an interrupted rollback. A second rollback would return to the newer payload.
        if artifact.media != Path(paths.PREVIOUS_ARTIFACT):
            previous = rollback.stage_previous(system)
            try:
                if not force:
                    version_check.check(system, previous)
            except InstallError:
                shutil.rmtree(previous.folder)  # the folder has copies of keys
                raise
            artifact = _commit(system, previous)
        _run_steps(system, artifact, progress)


def _restore_snapshot(system: System, snapshot: Path, progress: ProgressLog) -> None:
    with _first_boot_lock(system):
        artifact = rollback.stage_snapshot(system, snapshot)
        try:
            network.apply(system, artifact)
        except InstallError as error:  # the old gateway may be gone, and the files must return nevertheless
            log.warning("WARNING: this machine keeps the network of the update: %s", error.problem)
        if _is_installed_and_intact(system, artifact):
            _discard(system, artifact)
            return
        # `nodebake rollback` must not return to the payload that has just failed.
        _run_steps(system, _commit(system, artifact, record_previous=False), progress)


def _run_steps(system: System, artifact: Artifact, progress: ProgressLog) -> None:
    """Install a committed artifact. After an interruption, all steps run again."""
    machine = identity(artifact.node_files)
    units = artifact.units()
    progress.begin("place")
    impact = _plan_restarts(system, artifact)
    _write_files(system, artifact, impact)
    progress.begin("system")
    _prepare_system(system, units, impact)
    progress.begin("units")
    _start_units(system, units, impact)
    if CONTENT in units and artifact.media is None:  # an installed machine ignores installation media
        share_payloads.upload_from_iso(system)
    progress.begin("health")
    for warning in network_checks.blocked_ports(system):  # a firewall may be the reason for an endless wait
        log.warning("WARNING: %s", warning)
    reported = _warn_about_network(system)
    services.wait_until_healthy(system, progress)
    _warn_about_network(system, reported)  # the pod network exists only now
    progress.begin("clean")
    _clean_up(system, artifact)
    progress.finish()
    files.write_atomic(system.path(paths.INSTALLED), f"{artifact.digest}\n")
    files.sync(system)
    files.replace_folder(artifact.folder)
    log.info("%s (%s of cluster %s) is up and healthy", machine.node, machine.role, machine.cluster)


def _warn_about_network(system: System, reported: Collection[str] = ()) -> list[str]:
    """Log the host's settings that are in the cluster's way, except those in `reported`. Return all of them."""
    problems = network_checks.problems(system)
    for problem in problems:
        if problem not in reported:
            log.warning("WARNING: %s", problem)
    return problems


def _plan_restarts(system: System, artifact: Artifact) -> Impact:
    impact = changes.impact_of(system, artifact)
    if system.exists(paths.ETCD_DATA_OWNER):
        log.info("this installation %s", impact.describe())
    else:  # on a new machine, only the operating system's units are running
        units = artifact.units()
        impact = impact._replace(restarted=[unit for unit in impact.restarted if unit not in units])
    changes.remember(system, impact)
    return impact


def _write_files(system: System, artifact: Artifact, impact: Impact) -> None:
    rollback.commit_previous(system, artifact)
    machine_settings.save_originals(system, artifact)
    system.path(paths.INSTALLED).unlink(missing_ok=True)
    files.sync(system)  # / and /var may be separate file systems
    files.write_atomic(system.path(paths.ETCD_DATA_OWNER), preflight.etcd_data_owner(identity(artifact.node_files)))
    # Create the users before the units are enabled, because units start as these users after a power failure.
    services.create_users(artifact.files()[paths.SYSTEM_USERS])
    # The controller would apply the new objects at once. A CustomResourceDefinition that an API server accepts just
    # before that server stops stays unusable for minutes.
    controller = [CONTROLLER] if CONTROLLER in impact.restarted else []
    write_files.write_all(system, artifact, lambda removed: services.stop([*removed, *controller]))
    machine_settings.restore_originals(system)
    if artifact.media not in (Path(paths.PREVIOUS_ARTIFACT), Path(paths.UPDATE_SAVED_FILES)):
        generations.remember_highest(system)


def _prepare_system(system: System, units: list[str], impact: Impact) -> None:
    accounts.apply(system)
    disks.format_empty(system)
    services.mount(disks.write_mount_units(system))  # before systemd-tmpfiles creates the folders of volumes
    machine_settings.update_trusted_cas(system)
    services.prepare_system(impact, turn_swap_off=environment(system)["SWAP"] == "off")
    machine_settings.warn_about_unknown_sysctls(system)
    services.restart_if_running([unit for unit in impact.restarted if unit not in units and unit not in HOST_UNITS])
    if "etcd.service" in units and not system.exists(paths.ETCD_MEMBER_DATA):
        etcd_disk.measure_latency(system)
        for warning in etcd_disk.warnings(etcd_disk.read_latency(system)):
            log.warning("WARNING: %s", warning)  # the console does not show the level


def _start_units(system: System, units: list[str], impact: Impact) -> None:
    not_reloaded = [unit for unit in impact.reloaded if unit in units and not services.reload(unit)]
    services.start(units, restarted=[*impact.restarted, *not_reloaded])
    system.path(paths.RESTART_MARKER).unlink(missing_ok=True)


def _clean_up(system: System, artifact: Artifact) -> None:
    cleanup.disable_cloud_init(system)  # before the seed is removed, because cloud-init must not start without a seed
    cleanup.remove_tarball_copies(system, artifact.media)
    payloads.remove_unused(system)


def _run_preflight_checks(system: System, artifact: Artifact) -> None:
    preflight.check(system, artifact, is_new=system.exists(paths.ETCD_DATA_OWNER) is False)
    network.check(system, artifact)
    disks.check(system, artifact.node_files)


def _pending_artifact(system: System) -> Artifact:
    return Artifact(system, system.path(paths.PENDING_ARTIFACT))


def _is_installed_and_intact(system: System, artifact: Artifact) -> bool:
    if (system.text(paths.INSTALLED) or "").strip() != artifact.digest:
        return False
    if system.exists(paths.PENDING_ARTIFACT) or system.exists(paths.RESTART_MARKER):
        return False
    changed = write_files.find_differences(system, artifact)
    if changed:
        log.info("restoring the files that were changed since the installation: %s", " ".join(changed))
    return not changed


def _discard(system: System, artifact: Artifact) -> None:
    """Remove all copies of an artifact that is installed already, because they contain secrets."""
    log.info("this machine is already installed, and was not changed")
    cleanup.remove_tarball_copies(system, artifact.media)
    shutil.rmtree(artifact.folder)


def _commit(system: System, artifact: Artifact, *, record_previous: bool = True) -> Artifact:
    """Store everything that the installation needs, so that it can continue after any interruption."""
    write_files.check_disk_space(system, artifact)
    if record_previous:
        rollback.record_previous(system, artifact)
    files.write_atomic(system.path(paths.FIRST_BOOT_COPY), artifact.files()[paths.FIRST_BOOT].read_text())
    return artifact.commit()


def _clean_up_after_failure(system: System, artifact_folder: Path | None) -> None:
    if artifact_folder is not None and artifact_folder.is_absolute():
        shutil.rmtree(artifact_folder, ignore_errors=True)
    # A new machine keeps the payload, because first boot would copy the payload again every 20 seconds.
    if system.exists(paths.INSTALLED) and system.exists(paths.CURRENT_PAYLOAD):
        with suppress(OSError):
            payloads.remove_unused(system)


@contextmanager
def _disk_errors_as_install_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        target = error.filename or "to this machine's disk"  # a full disk is reported without a file name
        raise InstallError(
            ExitCode.DISK_ERROR,
            f"cannot write {target}: {error.strerror}",
            "check on this machine that the disk is neither full nor failing: df -h; dmesg | tail",
        ) from error


@contextmanager
def _first_boot_lock(system: System) -> Iterator[None]:
    """Take the lock of the shell program first-boot, for installations that first-boot has not started."""
    system.path(paths.FIRST_BOOT_RUNTIME).mkdir(mode=0o700, exist_ok=True)
    with system.path(paths.FIRST_BOOT_LOCK).open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
