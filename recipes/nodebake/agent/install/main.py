"""Activate an artifact. Installation, `nodebake apply`, update, rollback and revert are all activate()."""

from __future__ import annotations

import json
import logging
import os
import shutil
from collections.abc import Collection, Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path

from nodebake.protocol import paths, versions
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.machine.daemons import CONTENT, CONTROLLER
from nodebake.protocol.machine.restarts import HOST_UNITS, Impact
from nodebake.protocol.typed_json import UnreadableRecord

from ..host import files, generations
from ..host.identity import environment, identity
from ..host.system import System
from ..status import etcd_disk
from ..status.first_boot import StepEvent
from ..status.network import checks as network_checks
from ..volume_service.limits import projects
from . import (
    changes,
    cleanup,
    machine_settings,
    move_from_0_3,
    operator_units,
    preload,
    rollback,
    services,
    version_gap,
    write_files,
)
from .artifact import Artifact, Reason
from .checks import ancestry_check, identity_check, network_check, preflight, version_check
from .filesystems import disks, etcd_space
from .logins import accounts
from .networking import network
from .progress_log import ProgressLog
from .store import blobs, generation_store, layers, media, share_payloads

log = logging.getLogger(__name__)


def main(folder: Path | None, reason: str | None, *, check: bool, force: bool, result: Path | None) -> None:
    """Run the entry point that entry.py describes.

    Args:
        folder: The verified artifact. Without one, a rollback returns to the machine's previous generation.
        reason: A Reason, or None to continue an interrupted activation.
        check: Only check the machine.
        force: Roll back even if the previous versions may be unable to read the cluster's data.
        result: The file for the outcome.

    Raises:
        InstallError: The activation has stopped.
    """
    os.umask(0o022)
    system = System()
    has_lock = reason in (None, Reason.INSTALL, Reason.APPLY)  # from first-boot
    with _reporting_errors(result), nullcontext() if has_lock else generation_store.lock(system, wait=not check):
        try:
            if reason == Reason.ROLLBACK:
                _roll_back(system, folder, force=force)
            elif folder is None or reason is None:
                _resume(system)
            elif check:
                _dry_run(system, Artifact.read(system, folder), Reason(reason), result)
            else:
                activate(system, Artifact.read(system, folder), Reason(reason))
        finally:
            shutil.rmtree(system.path(paths.STAGED_ARTIFACT), ignore_errors=True)  # it has copies of keys
            if system.exists(paths.INSTALLED):  # a new machine would copy its blobs again every 20 seconds
                media.release(system)
                with suppress(OSError):
                    generation_store.collect(system)


def activate(system: System, artifact: Artifact, reason: Reason) -> None:
    """Make the machine run an artifact, and wait until the machine is healthy.

    Raises:
        InstallError: The machine refuses the artifact and is unchanged, or a step has failed and can be repeated.
    """
    identity_check.choose_default_interface(system, artifact.node_files)
    _load(system, artifact, reason)
    if _is_installed_and_intact(system, artifact):
        if reason == Reason.APPLY:
            disks.check(system, artifact.node_files)
        _change_network(system, artifact, reason)  # an interrupted activation may have changed only the network
        log.info("this machine is already installed, and was not changed")
        cleanup.remove_tarball_copies(system, None if reason.goes_back else artifact.media)
        return
    may_return = True
    if reason in (Reason.INSTALL, Reason.APPLY):  # an update has compared its manifest with the cluster
        may_return = ancestry_check.check(system, artifact.node_files, is_dry_run=False)
        version_check.check(system, artifact)
    if not reason.goes_back:
        log.info("checking programs, users, kernel and ports")
        _run_preflight_checks(system, artifact, reason)
    write_files.check_disk_space(system, artifact)
    _change_network(system, artifact, reason)  # before the commit, so that a failure leaves the machine as it was
    files.write_atomic(system.path(paths.FIRST_BOOT_COPY), artifact.files()[paths.FIRST_BOOT].read_text())
    if move_from_0_3.is_needed(system):
        move_from_0_3.convert(system, artifact)
        may_return = False
    if reason == Reason.APPLY:
        generations.hold(system)
    _finish(system, generation_store.commit(system, artifact, reason, may_return=may_return))


def _dry_run(system: System, artifact: Artifact, reason: Reason, result: Path | None) -> None:
    _load(system, artifact, reason)
    if reason == Reason.APPLY:  # an update has its own plan
        ancestry_check.check(system, artifact.node_files, is_dry_run=True)
    _run_preflight_checks(system, artifact, reason)
    impact = changes.impact_of(system, artifact)
    print(f"effect on the services: {impact.describe()}")
    if result:
        files.write_atomic(result, json.dumps({"impact": impact._asdict()}))


def _resume(system: System) -> None:
    pending = generation_store.linked(system, paths.PENDING_ARTIFACT)
    if pending is None:
        raise InstallError(
            ExitCode.NO_MEDIA,
            "cannot continue: this machine has no intact unfinished installation",
            "copy the node.tar of the version that you want to a directory on this machine, and run:"
            " sudo nodebake apply DIR",
        )
    if not generation_store.reason_of(pending).goes_back:
        media.obtain(system, pending, blobs.missing(system, pending.payload.parts))
    layers.mount(system, pending.payload.layers)
    _finish(system, pending)


def _roll_back(system: System, folder: Path | None, *, force: bool) -> None:
    log.info("rolling back this machine to its previous payload (Kubernetes software)")
    pending = generation_store.linked(system, paths.PENDING_ARTIFACT)
    if pending and generation_store.reason_of(pending) == Reason.ROLLBACK:
        _resume(system)  # a second rollback would return to the newer payload
        return
    newest = generation_store.newest(system)
    previous = Artifact.read(system, folder) if folder else generation_store.previous(newest)
    if newest is None or previous is None:
        move_from_0_3.check_rollback(system, 0)
        raise InstallError(
            ExitCode.NO_MEDIA,
            "cannot roll back: this machine has no previous payload (Kubernetes software)",
            "to take it from the cluster, run on a control plane: sudo nodebake update rollback",
        )
    version_gap.check_rollback(version_gap.version_of(previous))
    if pending is None:
        with suppress(InstallError):  # a damaged layer may be the reason for the rollback
            generation_store.refresh(newest)
    artifact = rollback.stage(previous, newest, system.path(paths.STAGED_ARTIFACT))
    disks.check_rollback(system, artifact.node_files)
    if not force:
        version_check.check(system, artifact)
    if folder is None:
        generations.hold(system)
    activate(system, artifact, Reason.ROLLBACK)


def _load(system: System, artifact: Artifact, reason: Reason) -> None:
    """Put all parts into the blob store, and mount the layers."""
    if not reason.goes_back:
        identity_check.check(system, artifact.node_files)
        log.info("copying and verifying the payload")
        if not system.glob(f"{paths.BLOBS}/*"):
            _check_from_memory(system, artifact, reason)
        # An update has a time limit. Its preparation has verified the images, and containerd does so again.
        parts = generation_store.unverified_layers(artifact) if reason == Reason.UPDATE else artifact.payload.parts
        media.obtain(system, artifact, blobs.missing(system, parts))
    layers.mount(system, artifact.payload.layers)


def _check_from_memory(system: System, artifact: Artifact, reason: Reason) -> None:
    """Check a new machine before anything is written to its disk. Verify all parts too, if they fit into memory."""
    parts = artifact.payload.parts
    role_layer = artifact.payload.layers[-1:]  # has the units
    fits = sum(part.size for part in parts) + blobs.RESERVE_BYTES <= (preflight.memory_mib(system) << 20) // 3
    blobs.keep_only(system, {part.digest for part in parts}, paths.MEMORY_BLOBS)
    wanted = parts if fits else role_layer
    absent = [part for part in wanted if not blobs.path(system, part, paths.MEMORY_BLOBS).exists()]
    media.obtain(system, artifact, absent, paths.MEMORY_BLOBS)
    layers.mount(system, role_layer, paths.MEMORY_BLOBS)
    _run_preflight_checks(system, artifact, reason)


def _change_network(system: System, artifact: Artifact, reason: Reason) -> None:
    try:
        if reason != Reason.ROLLBACK:
            network.apply(system, artifact, is_from_iso=reason == Reason.INSTALL)
    except (InstallError, UnreadableRecord) as error:
        if reason != Reason.REVERT:  # the old gateway may be gone, and the files must return nevertheless
            raise
        log.warning("WARNING: this machine keeps the network of the update: %s", error.problem)


def _finish(system: System, generation: Artifact) -> None:
    media.release(system)
    progress = ProgressLog(system)
    try:
        _run_steps(system, generation, generation_store.reason_of(generation), progress)
    except (InstallError, UnreadableRecord, OSError) as error:
        progress.record(StepEvent.FAILED, _as_install_error(error).problem.partition("\n")[0])
        raise


def _run_steps(system: System, artifact: Artifact, reason: Reason, progress: ProgressLog) -> None:
    """Install the pending generation. After an interruption, all steps run again."""
    machine = identity(artifact.node_files)
    units = artifact.units()
    if reason == Reason.INSTALL:
        preload.start(system.path(f"{generation_store.location(artifact)}/{generation_store.TREE}/bin"))
    progress.begin("place")
    impact = _plan_restarts(system, artifact)
    changes_only_data = reason == Reason.UPDATE and impact.is_empty and changes.keeps_software(system, artifact)
    _write_files(system, artifact, impact)
    if not reason.goes_back:
        generations.remember_highest(system)
    progress.begin("system")
    _apply_accounts(system, reason)
    _prepare_system(system, units, impact, not changes_only_data)
    progress.begin("units")
    _start_units(system, services.without_import(units) if changes_only_data else units, impact)
    if CONTENT in units and reason == Reason.INSTALL:  # an installed machine ignores installation media
        share_payloads.upload_from_iso(system)
    progress.begin("health")
    for warning in network_checks.blocked_ports(system):  # a firewall may be the reason for an endless wait
        log.warning("WARNING: %s", warning)
    reported = _warn_about_network(system)
    is_restart = reason == Reason.UPDATE or reason.goes_back
    if is_restart:
        services.wait_for_restarts([unit for unit in impact.restarted if unit in units])
    services.wait_until_healthy(system, progress, is_restart=is_restart)
    _warn_about_network(system, reported)  # the pod network exists only now
    if _may_lack_images(system, artifact, reason):
        services.import_images(units)
    progress.begin("clean")
    if reason.goes_back and versions.minor(version_gap.version_of(artifact)) == "0.5":
        projects.dissolve_all(system)  # not earlier, because this version's daemon would set the limits again
    _clean_up(system, artifact)
    progress.finish()
    files.write_atomic(system.path(paths.INSTALLED), f"{artifact.digest}\n")
    files.sync(system)
    system.path(paths.PENDING_ARTIFACT).unlink()
    log.info("%s (%s of cluster %s) is up and healthy", machine.node, machine.role, machine.cluster)
    if reason == Reason.INSTALL:
        log.info("If the ISO of this machine is still attached, detach it now: it contains the machine's keys")


def _may_lack_images(system: System, artifact: Artifact, reason: Reason) -> bool:
    if reason == Reason.UPDATE:
        healthy = generation_store.linked(system, paths.HEALTHY_ARTIFACT)
        return healthy is None or healthy.payload != artifact.payload
    return reason != Reason.INSTALL  # a new kubelet has waited for the images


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
        if impact.loosened and generation_store.reason_of(artifact) == Reason.ROLLBACK:
            log.warning("WARNING: this rollback brings back: %s", "; ".join(impact.loosened))
    else:  # on a new machine, only the operating system's units are running
        units = artifact.units()
        impact = impact._replace(restarted=[unit for unit in impact.restarted if unit not in units])
    changes.remember(system, impact)
    return impact


def _write_files(system: System, artifact: Artifact, impact: Impact) -> None:
    machine_settings.save_originals(system, artifact)
    system.path(paths.INSTALLED).unlink(missing_ok=True)
    files.sync(system)  # / and /var may be separate file systems
    if not system.exists(paths.ETCD_DATA_OWNER):
        etcd_space.reserve(system, artifact)
        if not system.path(paths.HEALTHY_ARTIFACT).is_symlink():
            files.write_atomic(system.path(paths.NEW_MACHINE), "")
    files.write_atomic(system.path(paths.ETCD_DATA_OWNER), preflight.etcd_data_owner(identity(artifact.node_files)))
    # Before the files, because some may belong on a disk, and enabled units start after a power failure.
    services.mount(disks.add(system, artifact.node_files))
    disks.keep_mounted(system, artifact.node_files)
    # Create the users before the units are enabled, because units start as these users after a power failure.
    services.create_users(artifact.files()[paths.SYSTEM_USERS])
    # The controller would apply the new objects at once. A CustomResourceDefinition that an API server accepts just
    # before that server stops stays unusable for minutes.
    controller = [CONTROLLER] if CONTROLLER in impact.restarted else []
    # Before the files, which afterwards no longer show the change.
    services.remove_kubelet_state(system, changes.outdated_kubelet_state(system, artifact))
    operator_units.disable_removed(system, artifact.node_files)
    write_files.write_all(system, artifact, lambda removed: services.stop([*removed, *controller]))
    machine_settings.restore_originals(system)


def _apply_accounts(system: System, reason: Reason) -> None:
    try:
        accounts.apply(system)
    except UnreadableRecord as error:
        if not reason.goes_back:
            raise
        log.warning("WARNING: the accounts stay as they are: %s", error)


def _prepare_system(system: System, units: list[str], impact: Impact, reload_units: bool) -> None:
    services.mount(disks.prune_mount_units(system))  # before systemd-tmpfiles creates the folders of volumes
    machine_settings.update_trusted_cas(system)
    services.prepare_system(impact, turn_swap_off=environment(system)["SWAP"] == "off", reload_units=reload_units)
    machine_settings.warn_about_unknown_sysctls(system)
    handled_elsewhere = {*units, *HOST_UNITS, *operator_units.listed(system)}
    services.restart_if_running([unit for unit in impact.restarted if unit not in handled_elsewhere])
    operator_units.enable(system, impact.restarted)
    if "etcd.service" in units and not system.exists(paths.ETCD_MEMBER_DATA):
        if system.exists(paths.ETCD_MOUNT_UNIT):
            services.mount([Path(paths.ETCD_MOUNT_UNIT).name])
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
    move_from_0_3.clean_up(system)
    generation_store.set_link(paths.HEALTHY_ARTIFACT, artifact)
    generation_store.collect(system)


def _run_preflight_checks(system: System, artifact: Artifact, reason: Reason) -> None:
    if move_from_0_3.is_needed(system):
        move_from_0_3.check(system, artifact)
    version_gap.check_update(system, artifact, reason)
    is_new = system.exists(paths.ETCD_DATA_OWNER) is False
    preflight.check(system, artifact, is_new=is_new, is_update=reason == Reason.UPDATE)
    if is_new:
        network_check.check(system, artifact.node_files)
    if reason != Reason.INSTALL:
        network.check(system, artifact)
    disks.check(system, artifact.node_files)


def _is_installed_and_intact(system: System, artifact: Artifact) -> bool:
    if generation_store.installed_digest(system) != artifact.digest:
        return False
    if system.path(paths.PENDING_ARTIFACT).is_symlink() or system.exists(paths.RESTART_MARKER):
        return False
    changed = write_files.find_differences(system, artifact)
    if changed:
        log.info("restoring the files that were changed since the installation: %s", " ".join(changed))
    return not changed


@contextmanager
def _reporting_errors(result: Path | None) -> Iterator[None]:
    try:
        yield
    except (InstallError, UnreadableRecord, OSError) as cause:
        error = _as_install_error(cause)
        if result:
            outcome = {"code": error.exit_code, "problem": error.problem, "remedy": error.remedy}
            files.write_atomic(result, json.dumps(outcome))
        raise error from cause


def _as_install_error(error: InstallError | UnreadableRecord | OSError) -> InstallError:
    if isinstance(error, InstallError):
        return error
    if isinstance(error, UnreadableRecord):
        return InstallError(error.exit_code, error.problem, error.remedy)
    destination = error.filename or "to this machine's disk"  # a full disk is reported without a file name
    return InstallError(
        ExitCode.DISK_ERROR,
        f"cannot write {destination}: {error.strerror}",
        "check on this machine that the disk is neither full nor failing: df -h; dmesg | tail",
    )
