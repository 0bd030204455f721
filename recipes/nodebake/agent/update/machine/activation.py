"""Activate an update on this machine, and roll back if the machine does not become healthy: nodebake activate

The program runs in a unit of its own, from the payload that is being replaced, which is known to work. After a power
failure, systemd starts the program again, and the program repeats the step that was interrupted.

A new operating system comes first: the machine restarts into a trial of the other slot, and the program continues
there. The slot is committed only when the machine is healthy with the whole update.
"""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from dataclasses import asdict, dataclass, field, replace
from enum import StrEnum
from pathlib import Path

from nodebake.protocol import paths, versions
from nodebake.protocol.artifacts.payload import mount_point
from nodebake.protocol.errors import AgentError, UpdateError
from nodebake.protocol.typed_json import Reader

from ...host import files, identity, images, slots
from ...host.system import System, run
from ...install import entry, transient_unit
from ...install.artifact import Reason
from ...install.checks import version_check
from ...install.store import generation_store
from ...install.store.generation_store import installed_digest
from ...kube.client import ApiError
from ...status import health
from . import os_trial, renewal
from .probe import HealthProblem, Probe

log = logging.getLogger(__name__)


class Action(StrEnum):
    """The change that an activation makes."""

    UPDATE = "update"
    FINALIZE = "finalize"
    RENEW = "renew"
    ROLLBACK = "rollback"
    REBOOT = "reboot"


class ActivationPhase(StrEnum):
    """The progress of an activation."""

    SAVING = "saving"
    APPLYING = "applying"
    REVERTING = "reverting"
    DONE = "done"
    FAILED = "failed"


class UnprovenError(UpdateError):
    """The machine is healthy, but the cluster has given it no probe pod. A rollback would not help."""


_EMULATING_UNITS = ("kube-scheduler", "kube-controller-manager", "kube-apiserver")
_UNIT_TEXT = """\
[Unit]
Description=Nodebake: activate an update on this machine
RequiresMountsFor={mounts}
After=network-online.target

[Service]
Environment=OPENSSL_CONF=/dev/null
ExecStart={entry} activate
Restart=on-failure
RestartSec=20
"""
STABLE_S = 10  # how long a machine has to stay healthy after a restart, unless it is the canary
_CHECK_PAUSE_S = 2
_LAST_PAUSE_S = 0.5  # once the machine has been healthy for long enough, and only its probe pod is missing
_WATCHDOG_MARGIN_S = 60  # a step's own timeout comes first, because it gives a better reason
_MAX_REASON = 300  # characters, so that the outcome of the rollback fits into the report too
_REVERTED = "The machine was rolled back to its previous software, certificates and settings"
_ACTION_DESCRIPTIONS: Mapping[Action, str] = {
    Action.UPDATE: "installing the update",
    Action.FINALIZE: "restarting the control plane, so that it stops behaving like the previous Kubernetes version",
    Action.RENEW: "renewing the kubelet's certificates and the pods' tokens",
    Action.ROLLBACK: "rolling back to the previous payload (Kubernetes software)",
    Action.REBOOT: "restarting the machine",
}
_PHASE_DESCRIPTIONS: Mapping[ActivationPhase, str] = {
    ActivationPhase.SAVING: "keeping this machine's current generation, in case the change fails",
    ActivationPhase.APPLYING: "making the change, and waiting until this machine is healthy",
    ActivationPhase.REVERTING: "the change failed; restoring this machine's previous state",
    ActivationPhase.DONE: "finished, and this machine is healthy",
    ActivationPhase.FAILED: "failed",
}


@dataclass(frozen=True)
class Activation:
    """The last activation on this machine. It is stored on the disk.

    The fields `new_*` and `previous_*` describe the last update or rollback. Later actions keep them.

    Attributes:
        action: The change that the activation makes.
        phase: How far the activation has come.
        reason: Why the activation has failed, or "".
        attempt_id: Rollout.attempt_id of the assignment.
        timeout: Seconds in which the machine has to become healthy.
        stable_time: Seconds for which the machine has to stay healthy.
        restarts_nothing: From the machine's report. If true, the machine has to be healthy only once.
        keeps_files: Whether payload and node files stay as they are.
        os_version: The operating system that this activation changes to, or "".
        os_files: Name -> digest of that system's files. Empty if the other slot has the files.
        is_optional: From the machine's report.
        has_requested_reboot: Whether this activation has asked systemd to restart the machine.
        has_new_loaders: Whether this activation has replaced a boot loader.
        rebooted_for: Rollout.started of the last Action.REBOOT.
        new_generation: Number of the newest confirmed generation.
        new_node_files_digest: Digest of the update's node files.
        new_versions: The update's versions.
        previous_versions: The versions before the update.
        previous_os_version: The operating system that ran when the other slot was last written, or "".
        way_back_os_version: The operating system under the previous target, to which a rollback returns, or "".
        renewed_keys: Keys.number of the last round in which this node has begun to renew its credentials.
        initial_emulated_version: emulated_version() when this activation began.
        initial_node_files_digest: installed_digest() when this activation began.
    """

    action: Action = Action.UPDATE
    phase: ActivationPhase = ActivationPhase.DONE
    reason: str = ""
    attempt_id: str = ""
    timeout: int = 0
    stable_time: int = STABLE_S
    restarts_nothing: bool = False
    keeps_files: bool = False
    os_version: str = ""
    os_files: Mapping[str, str] = field(default_factory=dict)
    is_optional: bool = False
    has_requested_reboot: bool = False
    has_new_loaders: bool = False
    rebooted_for: float = 0
    new_generation: int = 0
    new_node_files_digest: str = ""
    new_versions: versions.Versions = field(default_factory=dict)
    previous_versions: versions.Versions = field(default_factory=dict)
    previous_os_version: str = ""
    way_back_os_version: str = ""
    renewed_keys: int = 0
    initial_emulated_version: str = ""
    initial_node_files_digest: str = ""

    @property
    def is_running(self) -> bool:
        """True until the activation has succeeded or failed."""
        return self.phase not in (ActivationPhase.DONE, ActivationPhase.FAILED)


_STATE = Reader(
    Activation,
    f"the state of the machine's last update in {paths.ACTIVATION_STATE}",
    "Make sure that `sudo nodebake status` reports that machine as healthy, and run there:"
    f" sudo rm {paths.ACTIVATION_STATE}",
    required=("action", "phase"),
)


def load(system: System) -> Activation:
    """Return the last activation, or the default if the machine has had none.

    Raises:
        UnreadableRecord: The file is damaged. The machine may be in the middle of an activation.
    """
    return _STATE.read(system.path(paths.ACTIVATION_STATE)) or Activation()


def begin(system: System, activation: Activation) -> None:
    """Store a new activation with the machine's current state, and start the unit that carries it out."""
    activation = replace(
        activation,
        phase=ActivationPhase.SAVING,
        reason="",
        has_requested_reboot=False,
        has_new_loaders=False,
        initial_emulated_version=version_check.emulated_version(system),
        initial_node_files_digest=installed_digest(system),
    )
    _store(system, activation)
    start_unit(system)


def record_new_slot(system: System, generation: int) -> None:
    """Record that a new machine leaves its slot for a generation's system, so that a rollback can return."""
    version = os_trial.running_version(system)
    last = replace(load(system), new_generation=generation, previous_os_version=version, way_back_os_version=version)
    files.write_atomic(system.path(paths.ACTIVATION_STATE), json.dumps(asdict(last)))


def start_unit(system: System) -> None:
    """Install the unit that runs main(), and start the unit unless it is running."""
    unit = system.path(paths.ACTIVATION_UNIT)
    if not unit.exists() and (current := generation_store.current(system)):
        mounts = " ".join(map(mount_point, current.payload.layers[:2]))
        files.set_link(_boot_link(system), f"../{unit.name}")
        files.write_atomic(unit, _UNIT_TEXT.format(mounts=mounts, entry=current.payload.entry))
        # systemd loads an unknown unit by itself, but may remember this unit with the command of an earlier agent.
        loaded = run(["systemctl", "show", "--property=ExecStart", unit.name]).text
        if f"={current.payload.entry} activate " not in loaded:
            run(["systemctl", "daemon-reload"], seconds=120)
    run(["systemctl", "--no-block", "start", unit.name])


def main() -> None:
    """Run `nodebake activate`."""
    carry_out(System())


def carry_out(system: System) -> None:
    """Carry out the stored activation from its current phase, and store the outcome."""
    activation = load(system)
    try:
        if activation.phase == ActivationPhase.SAVING:
            generation_store.hold(system)
            activation = _store(system, replace(activation, phase=ActivationPhase.APPLYING))
        if activation.phase == ActivationPhase.APPLYING:
            _reboot_once(system, activation)
            if not activation.keeps_files:
                _apply(system, activation)
            _confirm(system, activation)
            images.finish_import(system)  # until then, a new pod would get a tag's old content
            activation = _store(system, replace(activation, phase=ActivationPhase.DONE))
    except Exception as error:  # after a crash, systemd would repeat the activation for ever
        phase = ActivationPhase.REVERTING if _needs_revert(activation, error) else ActivationPhase.FAILED
        activation = replace(activation, phase=phase, reason=_describe(error))
        with suppress(OSError):  # on a full disk, try to roll back anyway
            _store(system, activation)
    if activation.phase == ActivationPhase.REVERTING:
        outcome = _revert(system, activation)
        _store(system, replace(activation, phase=ActivationPhase.FAILED, reason=f"{activation.reason}. {outcome}"))
    with suppress(OSError):  # not earlier, because a power failure would repeat the rollback without its keys
        generation_store.confirm(system)
    for file in (system.path(paths.ACTIVATION_UNIT), _boot_link(system)):
        file.unlink(missing_ok=True)


def _needs_revert(activation: Activation, error: Exception) -> bool:
    if activation.phase == ActivationPhase.SAVING or activation.action == Action.REBOOT:
        return False
    if isinstance(error, transient_unit.NotStartedError):
        return bool(activation.os_version)
    return not isinstance(error, UnprovenError)


def _describe(error: Exception) -> str:
    """Return the reason for the machine's report. Log the traceback if the error is a defect."""
    if isinstance(error, (AgentError, OSError)):
        return str(error)[:_MAX_REASON]
    log.error("the activation failed with an unexpected error", exc_info=error)
    return f"unexpected error: {error!r}"[:_MAX_REASON]


def _boot_link(system: System) -> Path:
    """Return the link that starts the unit at boot."""
    unit = system.path(paths.ACTIVATION_UNIT)
    return unit.parent / "multi-user.target.wants" / unit.name


def _reboot_once(system: System, activation: Activation) -> None:
    """Restart the machine if the activation still needs that. The call after the restart returns.

    Raises:
        UpdateError: The machine has come back with its old operating system.
    """
    has_rebooted = activation.has_requested_reboot and not system.exists(paths.REBOOT_PENDING)
    current = slots.running(system)
    if current and activation.os_version not in ("", current.slot_version):
        if has_rebooted:
            reason = os_trial.explain_fallback(system, current, activation.os_files)
            raise UpdateError(f"cannot start the operating system {activation.os_version}: {reason}")
        seconds = activation.timeout + activation.stable_time + _WATCHDOG_MARGIN_S
        os_trial.request(system, current, activation.os_files, seconds)
    elif has_rebooted or activation.action != Action.REBOOT:
        return
    system.path(paths.REBOOT_PENDING).touch()
    _store(system, replace(activation, has_requested_reboot=True))
    os_trial.restart(system)


def _confirm(system: System, activation: Activation) -> None:
    """Wait until the machine is healthy, and then keep its new operating system."""
    slots.extend_trial(system)
    _wait_until_healthy(system, activation)
    if not activation.os_version:
        return
    os_trial.accept(system)
    # A rollback keeps the loaders, because a newer shim may have revoked the older ones.
    if activation.action == Action.UPDATE and not activation.has_new_loaders and os_trial.update_loaders(system):
        _store(system, replace(activation, has_new_loaders=True, keeps_files=True))
        os_trial.restart(system)  # otherwise a broken loader would reach all machines before any of them starts it


def _apply(system: System, activation: Activation) -> None:
    slots.extend_trial(system)
    if activation.action == Action.UPDATE:
        previous_version = activation.previous_versions["kubernetes"]
        new_version = activation.new_versions["kubernetes"]
        if versions.distance(previous_version, new_version) and identity.identity(system).role == "control-plane":
            _set_emulated_version(system, versions.version_to_emulate(previous_version, new_version))
        entry.activate(system, Reason.UPDATE, "Installing", seconds=activation.timeout)
    elif activation.action == Action.FINALIZE:
        _set_emulated_version(system, "")
        run(["systemctl", "restart", *_EMULATING_UNITS], seconds=activation.timeout)
    elif activation.action == Action.RENEW:
        renewal.renew(system, activation.timeout)
    else:
        # After a power failure, first boot may have completed the rollback.
        if installed_digest(system) != activation.new_node_files_digest:
            entry.activate(system, Reason.ROLLBACK, "Rolling back", seconds=activation.timeout)
        if version_check.emulated_version(system) == versions.minor(activation.new_versions["kubernetes"]):
            _set_emulated_version(system, "")


def _wait_until_healthy(system: System, activation: Activation) -> None:
    """Wait until the machine is healthy. After a restart it also has to start a probe pod, and to stay healthy.

    Raises:
        UpdateError: The machine still has problems after the timeout.
    """
    if activation.restarts_nothing:
        _wait_until_stable(lambda: _own_problem(system), 0, activation.timeout)
    elif not system.exists(paths.KUBELET_CERTIFICATE):
        _wait_until_stable(lambda: _own_problem(system), activation.stable_time, activation.timeout)
    else:
        with closing(Probe(system)) as probe:
            _wait_until_stable(
                lambda: _own_problem(system) or _node_problem(probe, activation),
                activation.stable_time,
                activation.timeout,
            )


def _wait_until_stable(find_problem: Callable[[], HealthProblem | None], stable_time: int, timeout: int) -> None:
    """Wait until the machine itself has had no problem for `stable_time` seconds, and nothing else is missing."""
    healthy_since = time.monotonic()
    deadline = healthy_since + timeout
    while True:
        problem = find_problem()
        now = time.monotonic()
        remaining_s = healthy_since + stable_time - now
        if problem is None and remaining_s <= 0:
            return
        if problem is not None:
            log.debug("this machine is not healthy yet: %s", problem.text)
            if now > deadline and problem.is_local:
                raise UpdateError(f"the machine was not healthy after {timeout} s: {problem.text}")
            if now > deadline:
                raise UnprovenError(f"the machine keeps the change, but after {timeout} s {problem.text}")
            if problem.is_local:
                healthy_since = now
        time.sleep(min(_CHECK_PAUSE_S, max(remaining_s, _LAST_PAUSE_S if problem else 0)))


def _revert(system: System, activation: Activation) -> str:
    """Restore the operating system, and then the machine's files. Return the outcome."""
    try:
        if activation.os_version:
            os_trial.abandon(system)
            if os_trial.running_version(system) == activation.os_version:  # the slot was committed
                return "The machine keeps the change, because it was healthy with it earlier"
        return _REVERTED if activation.keeps_files else _restore_files(system, activation)
    except Exception as error:
        return f"The automatic rollback also failed: {_describe(error)}. Run on that machine: sudo nodebake status"


def _restore_files(system: System, activation: Activation) -> str:
    """Restore payload and node files, including credentials, which may be the cause. Return the outcome."""
    if activation.action == Action.UPDATE and _may_have_upgraded_etcd(system, activation):
        return "The machine keeps the update, because the previous etcd version may no longer be able to read the data"
    _set_emulated_version(system, activation.initial_emulated_version)
    if activation.action == Action.FINALIZE:
        run(["systemctl", "restart", *_EMULATING_UNITS], seconds=activation.timeout)
    entry.activate(system, Reason.REVERT, "Restoring", seconds=activation.timeout)
    return _REVERTED


def _may_have_upgraded_etcd(system: System, activation: Activation) -> bool:
    if installed_digest(system) == activation.initial_node_files_digest and not system.exists(paths.PENDING_ARTIFACT):
        return False  # the installation has not begun
    old = activation.previous_versions["etcd"]
    new = activation.new_versions["etcd"]
    # After a failed trial the machine has just started, and etcd needs time to answer.
    deadline = time.monotonic() + (activation.timeout if activation.os_version else 0)
    while version_check.may_have_upgraded_etcd(system, old, new):
        if time.monotonic() >= deadline:
            return True
        time.sleep(2)
    return False


def _own_problem(system: System) -> HealthProblem | None:
    problems = health.find_problems(system)
    return HealthProblem("; ".join(problems)) if problems else None


def _node_problem(probe: Probe, activation: Activation) -> HealthProblem | None:
    try:
        problem = probe.check()
    except (OSError, ApiError) as error:
        return HealthProblem(f"cannot check this machine's Node at the API server: {error}")
    if problem and activation.os_version:  # a new kernel is not kept without proof, whatever the cause is
        return problem._replace(is_local=True)
    return problem


def _set_emulated_version(system: System, version: str) -> None:
    """Set the minor version that the control plane emulates from its next start. "" ends the emulation."""
    if version:
        files.write_atomic(system.path(paths.EMULATION), f"{version_check.EMULATION_PREFIX}{version}\n")
    else:
        system.path(paths.EMULATION).unlink(missing_ok=True)


def _store(system: System, activation: Activation) -> Activation:
    level = logging.ERROR if activation.reason else logging.INFO
    reason = f": {activation.reason}" if activation.reason else ""
    log.log(level, "%s: %s%s", _ACTION_DESCRIPTIONS[activation.action], _PHASE_DESCRIPTIONS[activation.phase], reason)
    files.write_atomic(system.path(paths.ACTIVATION_STATE), json.dumps(asdict(activation)))
    files.sync(system)
    return activation
