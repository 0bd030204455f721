"""Activate an update on this machine, and roll back if the machine does not become healthy: nodebake activate

The program runs in a unit of its own, from the payload that is being replaced, which is known to work. After a power
failure, systemd starts the program again, and the program repeats the step that was interrupted.
"""

from __future__ import annotations

import json
import logging
import shutil
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Literal, NamedTuple

from ..etcd import client as etcd
from ..host import files, identity
from ..host.system import System, run
from ..install import rollback, transient_unit
from ..kube import as_node
from ..kube.as_node import connect_as_node
from ..kube.client import ApiError
from ..protocol import paths, versions
from ..protocol.errors import UpdateError
from ..status import endpoints, health
from . import renewal

log = logging.getLogger(__name__)

Action = Literal["update", "finalize", "renew", "rollback"]
ActivationPhase = Literal["saving", "applying", "reverting", "done", "failed"]

_EMULATION_PREFIX = "EMULATION=--emulated-version="
_EMULATING_UNITS = ("kube-scheduler", "kube-controller-manager", "kube-apiserver")
_UNIT_TEXT = """\
[Unit]
Description=Nodebake: activate an update on this machine
RequiresMountsFor={folder}
After=network-online.target

[Service]
Environment=OPENSSL_CONF=/dev/null
ExecStart={python} -BI {folder}/agent activate
Restart=on-failure
RestartSec=20
"""
_STABLE_S = 10  # how long the machine has to stay healthy
_MAX_REASON = 300  # characters, so that the outcome of the rollback fits into the report too
_ACTION_DESCRIPTIONS: Mapping[Action, str] = {
    "update": "installing the update",
    "finalize": "restarting the control plane, so that it stops behaving like the previous Kubernetes version",
    "renew": "renewing the kubelet's certificates and the pods' tokens",
    "rollback": "rolling back to the previous payload (Kubernetes software)",
}
_PHASE_DESCRIPTIONS: Mapping[ActivationPhase, str] = {
    "saving": "saving this machine's current files, in case the change fails",
    "applying": "making the change, and waiting until this machine is healthy",
    "reverting": "the change has failed, restoring this machine's previous state",
    "done": "finished, and this machine is healthy",
    "failed": "failed",
}


@dataclass(frozen=True)
class Activation:
    """The last activation on this machine. It is stored on the disk.

    The fields from `target_node_files_digest` to `previous_release` describe the last action "update".
    Later actions keep them.

    Attributes:
        action: The change that the activation makes.
        phase: How far the activation has come.
        reason: Why the activation has failed, or "".
        attempt_id: Rollout.attempt_id of the assignment.
        timeout: Seconds in which the machine has to become healthy.
        target_node_files_digest: Digest of the update's node files.
        target_versions: The update's versions.
        previous_versions: The versions before the update.
        previous_release: Name of the payload before the update.
        renewed_keys: Keys.number of the last round in which this node has begun to renew its credentials.
        initial_emulated_version: emulated_version() when this activation began.
        initial_release: installed_release() when this activation began.
        initial_node_files_digest: installed_digest() when this activation began.
        initial_ready_pods: UIDs of the pods that were ready when this activation began.
    """

    action: Action = "update"
    phase: ActivationPhase = "done"
    reason: str = ""
    attempt_id: str = ""
    timeout: int = 0
    target_node_files_digest: str = ""
    target_versions: versions.Versions = field(default_factory=dict)
    previous_versions: versions.Versions = field(default_factory=dict)
    previous_release: str = ""
    renewed_keys: int = 0
    initial_emulated_version: str = ""
    initial_release: str = ""
    initial_node_files_digest: str = ""
    initial_ready_pods: Sequence[str] = ()

    @property
    def is_running(self) -> bool:
        """True until the activation has succeeded or failed."""
        return self.phase not in ("done", "failed")


class _Pod(NamedTuple):
    uid: str
    name: str  # with the namespace
    is_ready: bool


def load() -> Activation:
    """Return the last activation, or the default if the machine has had none."""
    try:
        fields = json.loads(Path(paths.ACTIVATION_STATE).read_text())
    except (FileNotFoundError, ValueError):
        return Activation()
    return Activation(**{name: value for name, value in fields.items() if name in Activation.__dataclass_fields__})


def installed_release() -> str:
    """Return the name of the installed payload."""
    return Path(paths.CURRENT_PAYLOAD).readlink().name


def installed_digest() -> str:
    """Return the digest of the installed node files, or "" during an installation."""
    return (System().text(paths.INSTALLED) or "").strip()


def emulated_version() -> str:
    """Return the older minor version of Kubernetes that this control plane emulates, or ""."""
    return (System().text(paths.EMULATION) or "").strip().removeprefix(_EMULATION_PREFIX)


def create_media() -> str:
    """Return a folder from which first-boot can install the prepared artifact. first-boot deletes its copy."""
    shutil.copyfile(paths.UPDATE_ARTIFACT, paths.UPDATE_MEDIA_TARBALL)
    return paths.UPDATE_FOLDER


def begin(activation: Activation) -> None:
    """Store a new activation with the machine's current state, and start the unit that carries it out."""
    activation = replace(
        activation,
        phase="saving",
        reason="",
        initial_emulated_version=emulated_version(),
        initial_release=installed_release(),
        initial_node_files_digest=installed_digest(),
    )
    start_unit(_store(activation))


def start_unit(activation: Activation) -> None:
    """Install the unit that runs main(), and start the unit unless it is running."""
    unit = Path(paths.ACTIVATION_UNIT)
    if not unit.exists():
        payload = Path(paths.PAYLOAD_MOUNTS, activation.initial_release)
        files.set_link(_boot_link(), f"../{unit.name}")
        files.write_atomic(unit, _UNIT_TEXT.format(folder=payload, python=next(payload.glob("bin/python3.*"))))
        run(["systemctl", "daemon-reload"], seconds=120)
    run(["systemctl", "--no-block", "start", unit.name])


def main() -> None:
    """Carry out the stored activation from its current phase, and store the outcome."""
    activation = load()
    system = System()
    try:
        if activation.phase == "saving":
            rollback.save_snapshot(system, Path(paths.UPDATE_SAVED_FILES))
            activation = _store(replace(activation, phase="applying", initial_ready_pods=_ready_pods(system)))
        if activation.phase == "applying":
            _apply(system, activation)
            _wait_until_healthy(system, activation)
            activation = _store(replace(activation, phase="done"))
            shutil.rmtree(paths.UPDATE_SAVED_FILES, ignore_errors=True)  # the folder contains the replaced keys
    except (UpdateError, OSError, transient_unit.NotStartedError) as error:
        is_unchanged = activation.phase == "saving" or isinstance(error, transient_unit.NotStartedError)
        phase: ActivationPhase = "failed" if is_unchanged else "reverting"
        activation = replace(activation, phase=phase, reason=str(error)[:_MAX_REASON])
        with suppress(OSError):  # on a full disk, try to roll back anyway
            _store(activation)
    if activation.phase == "reverting":
        outcome = _revert(system, activation)
        _store(replace(activation, phase="failed", reason=f"{activation.reason}. {outcome}"))
    for file in (Path(paths.UPDATE_MEDIA_PAYLOAD), Path(paths.ACTIVATION_UNIT), _boot_link()):
        file.unlink(missing_ok=True)


def _boot_link() -> Path:
    """Return the link that starts the unit at boot."""
    unit = Path(paths.ACTIVATION_UNIT)
    return unit.parent / "multi-user.target.wants" / unit.name


def _apply(system: System, activation: Activation) -> None:
    if activation.action == "update":
        previous_version = activation.previous_versions["kubernetes"]
        minor_versions = versions.distance(previous_version, activation.target_versions["kubernetes"])
        if minor_versions and identity.identity(system).role == "control-plane":
            _set_emulated_version(versions.minor(previous_version) if minor_versions > 0 else "")
        _install(system, [paths.FIRST_BOOT, "install", "--media", create_media()], activation.timeout)
    elif activation.action == "finalize":
        _set_emulated_version("")
        run(["systemctl", "restart", *_EMULATING_UNITS], seconds=activation.timeout)
    elif activation.action == "renew":
        renewal.renew(system, activation.initial_ready_pods, activation.timeout)
    else:
        # After a power failure, first boot may have completed the rollback.
        if installed_release() == activation.initial_release or not installed_digest():
            _install(system, _install_command("--previous"), activation.timeout)
        if emulated_version() == versions.minor(activation.previous_versions["kubernetes"]):
            _set_emulated_version("")


def _wait_until_healthy(system: System, activation: Activation) -> None:
    """Wait until the machine has been healthy for a while. Raise UpdateError if it has problems after the timeout."""
    restarted_at = datetime.now(UTC)
    healthy_since = time.monotonic()
    deadline = healthy_since + activation.timeout
    while True:
        problems = _health_problems(system, activation.initial_ready_pods, restarted_at)
        now = time.monotonic()
        if problems:
            if now > deadline:
                raise UpdateError(f"the machine was not healthy after {activation.timeout} s: {'; '.join(problems)}")
            log.debug("this machine is not healthy yet: %s", "; ".join(problems))
            healthy_since = now
        elif now - healthy_since >= _STABLE_S:
            return
        time.sleep(2)


def _revert(system: System, activation: Activation) -> str:
    """Restore payload and node files, including credentials, which may be the cause. Return the outcome."""
    if activation.action == "update" and _has_upgraded_etcd_data(activation):
        return "The machine keeps the update, because the previous etcd version can no longer read the data"
    try:
        _set_emulated_version(activation.initial_emulated_version)
        if activation.action == "finalize":
            run(["systemctl", "restart", *_EMULATING_UNITS], seconds=activation.timeout)
        _install(system, _install_command("--saved", paths.UPDATE_SAVED_FILES), activation.timeout)
    except (UpdateError, OSError, transient_unit.NotStartedError) as error:
        return f"The automatic rollback has failed too: {error}. Run on that machine: sudo nodebake status"
    shutil.rmtree(paths.UPDATE_SAVED_FILES, ignore_errors=True)
    return "The machine was rolled back to its previous software, certificates and settings"


def _has_upgraded_etcd_data(activation: Activation) -> bool:
    new_version = activation.target_versions["etcd"]
    if versions.distance(activation.previous_versions["etcd"], new_version) == 0:
        return False
    return f'cluster_version="{versions.minor(new_version)}"}} 1' in etcd.metrics()


def _install_command(*arguments: str) -> list[str]:
    return [sys.executable, "-BI", str(paths.OWN_PAYLOAD / "agent"), "install", *arguments]


def _install(system: System, command: Sequence[str], timeout: int) -> None:
    exit_code = transient_unit.run_in_unit(system, command, "Installing", seconds=timeout)
    if not exit_code:
        return
    if problems := health.find_problems(system):
        raise UpdateError(f"the installation has failed: {'; '.join(problems)}")
    raise UpdateError(
        f"the installation has failed with exit code {exit_code}",
        "Read the log on that machine: journalctl -u nodebake-apply",
    )


def _health_problems(system: System, expected_pods: Sequence[str], restarted_at: datetime) -> list[str]:
    """Return why the machine is not healthy yet.

    Args:
        system: This machine.
        expected_pods: UIDs of the pods that have to be ready, unless they have ended.
        restarted_at: When the change was complete.
    """
    if problems := health.find_problems(system):
        return problems
    node_check = endpoints.check_node(system, identity.identity(system).node)
    if node_check and node_check.problem:
        return [f"Kubernetes Node: {node_check.problem}"]
    try:
        if node_check and _last_heartbeat(system) < restarted_at:  # until then, Ready is the old kubelet's report
            return ["the kubelet has sent no heartbeat to the API server since the change"]
        unready = [pod.name for pod in _running_pods(system) if pod.uid in expected_pods and not pod.is_ready]
    except (OSError, ApiError) as error:
        return [f"cannot read this node's heartbeat and pods from the API server: {error}"]
    return [f"the pod {name} was ready before the change, but is not ready now" for name in unready]


def _last_heartbeat(system: System) -> datetime:
    path = f"/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{identity.identity(system).node}"
    with connect_as_node(system, 15) as connection:
        lease = json.loads(connection.exchange("GET", path).checked())
    return datetime.fromisoformat(lease["spec"]["renewTime"])


def _ready_pods(system: System) -> list[str]:
    try:
        return [pod.uid for pod in _running_pods(system) if pod.is_ready]
    except (OSError, ApiError) as error:  # the update may be what repairs this
        log.warning("cannot list this node's pods: %s; the update will not wait for them to become ready", error)
        return []


def _running_pods(system: System) -> list[_Pod]:
    if not system.exists(paths.KUBELET_CERTIFICATE):
        return []
    selector = f"spec.nodeName={identity.identity(system).node},status.phase!=Succeeded,status.phase!=Failed"
    with connect_as_node(system, 15) as connection:
        pods = json.loads(connection.exchange("GET", f"/api/v1/pods?fieldSelector={selector}").checked())["items"]
    return [
        _Pod(pod["metadata"]["uid"], f"{pod['metadata']['namespace']}/{pod['metadata']['name']}", as_node.is_ready(pod))
        for pod in pods
        if "deletionTimestamp" not in pod["metadata"]
    ]


def _set_emulated_version(version: str) -> None:
    """Set the minor version that the control plane emulates from its next start. "" ends the emulation."""
    if version:
        files.write_atomic(Path(paths.EMULATION), f"{_EMULATION_PREFIX}{version}\n")
    else:
        Path(paths.EMULATION).unlink(missing_ok=True)


def _store(activation: Activation) -> Activation:
    level = logging.ERROR if activation.reason else logging.INFO
    reason = f": {activation.reason}" if activation.reason else ""
    log.log(level, "%s: %s%s", _ACTION_DESCRIPTIONS[activation.action], _PHASE_DESCRIPTIONS[activation.phase], reason)
    files.write_atomic(Path(paths.ACTIVATION_STATE), json.dumps(asdict(activation)))
    files.sync(System())
    return activation
