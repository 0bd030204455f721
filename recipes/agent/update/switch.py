"""Switch this machine, and put everything back if it does not become healthy: nodebake activate

The program runs in a unit of its own, from the payload that is being replaced, which is known to work. After a power
failure systemd starts it again, and it repeats the step that was interrupted.
"""

from __future__ import annotations

import json
import shutil
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Literal

from ..etcd import client as etcd
from ..host import files, identity
from ..host.system import System, run
from ..install import place, transient_unit
from ..kube import as_node
from ..kube.as_node import connect_as_node
from ..kube.client import ApiError
from ..protocol import paths, versions
from ..protocol.errors import UpdateError
from ..protocol.paths import FIRST_BOOT, INSTALLED, PAYLOAD_MOUNTS
from ..status import collect, endpoints
from . import renewal

FOLDER = Path("/var/lib/nodebake/update")
ARTIFACT = FOLDER / "artifact.tar"
_STATE = FOLDER / "switch.json"
_SAVED = FOLDER / "saved"
_EMULATION = Path("/var/lib/nodebake/emulation.env")
_EMULATE = "EMULATION=--emulated-version="
_EMULATING = ("kube-scheduler", "kube-controller-manager", "kube-apiserver")
_UNIT = Path("/etc/systemd/system/nodebake-switch.service")  # in no payload, whose installation would restart it
_WANTED = _UNIT.parent / "multi-user.target.wants" / _UNIT.name
_UNIT_TEXT = """\
[Unit]
Description=Nodebake: switch this machine in an update
RequiresMountsFor={folder}
After=network-online.target

[Service]
Environment=OPENSSL_CONF=/dev/null
ExecStart={python} -BI {folder}/agent activate
Restart=on-failure
RestartSec=20
"""
_STABLE_S = 10  # how long the machine has to stay healthy


@dataclass(frozen=True)
class Switch:
    """The last switch of this machine. It is stored on the disk.

    ticket, timeout: those of the orders
    serial, target, new: of the last update that this machine has begun: serial, digest of the node files, versions
    old, old_release: versions and payload before that update
    renewed: Keys.number of the last round in which this node has begun to renew its credentials
    emulated, release, digest, pods: the state before this switch: see emulated(), current() and _pods()
    """

    action: Literal["forward", "finish", "renew", "back"] = "forward"
    phase: Literal["saving", "switching", "reverting", "done", "failed"] = "done"
    reason: str = ""
    ticket: str = ""
    timeout: int = 0
    serial: int = 0
    target: str = ""
    new: versions.Versions = field(default_factory=dict)
    old: versions.Versions = field(default_factory=dict)
    old_release: str = ""
    renewed: int = 0
    emulated: str = ""
    release: str = ""
    digest: str = ""
    pods: Sequence[str] = ()

    @property
    def is_running(self) -> bool:
        return self.phase not in ("done", "failed")


def load() -> Switch:
    try:
        fields = json.loads(_STATE.read_text())
    except (FileNotFoundError, ValueError):
        return Switch()
    return Switch(**{name: value for name, value in fields.items() if name in Switch.__dataclass_fields__})


def current() -> tuple[str, str]:
    """Return the name of the payload, and the digest of the node files, which is "" during an installation."""
    return Path(paths.CURRENT_PAYLOAD).readlink().name, (System().text(INSTALLED) or "").strip()


def emulated() -> str:
    """Return the older minor version that this control plane behaves like, or ""."""
    return (System().text(str(_EMULATION)) or "").strip().removeprefix(_EMULATE)


def medium() -> str:
    """Return a folder with the prepared artifact for first-boot, which deletes its copy."""
    shutil.copyfile(ARTIFACT, FOLDER / "node.tar")
    return str(FOLDER)


def last_message(output: str) -> str:
    """Return the last message of first-boot, with its remedy, in one line."""
    return " ".join(output.rpartition("first-boot: ")[2].split())


def begin(switch: Switch) -> None:
    release, digest = current()
    resume(_store(replace(switch, phase="saving", reason="", emulated=emulated(), release=release, digest=digest)))


def resume(switch: Switch) -> None:
    """Install the unit, and start it unless it is running."""
    if not _UNIT.exists():
        folder = Path(PAYLOAD_MOUNTS, switch.release)
        files.set_link(_WANTED, f"../{_UNIT.name}")
        files.write_atomic(_UNIT, _UNIT_TEXT.format(folder=folder, python=next(folder.glob("bin/python3.*"))))
        run(["systemctl", "daemon-reload"], seconds=120)
    run(["systemctl", "--no-block", "start", _UNIT.name])


def main() -> None:
    switch = load()
    system = System()
    try:
        if switch.phase == "saving":
            place.save(system, _SAVED)
            switch = _store(replace(switch, phase="switching", pods=_ready_pods(system)))
        if switch.phase == "switching":
            _change(system, switch)
            switch = _store(replace(switch, phase="done"))
            shutil.rmtree(_SAVED, ignore_errors=True)  # it has the replaced keys
    except (UpdateError, OSError, transient_unit.NotStartedError) as error:
        is_unchanged = switch.phase == "saving" or isinstance(error, transient_unit.NotStartedError)
        switch = replace(switch, phase="failed" if is_unchanged else "reverting", reason=str(error)[:300])
        with suppress(OSError):  # on a full disk, try to go back anyway
            _store(switch)
    if switch.phase == "reverting":
        _store(replace(switch, phase="failed", reason=f"{switch.reason}. {_revert(system, switch)}"))
    for file in (FOLDER / "payload.img", _UNIT, _WANTED):
        file.unlink(missing_ok=True)


def _change(system: System, switch: Switch) -> None:
    """Make the change, and wait until the machine is healthy. Raises UpdateError if it is not."""
    if switch.action == "forward":
        steps = versions.distance(switch.old["kubernetes"], switch.new["kubernetes"])
        if steps and identity.identity(system).role == "control-plane":
            _emulate(versions.minor(switch.old["kubernetes"]) if steps > 0 else "")
        _install(system, [FIRST_BOOT, "install", "--media", medium()], switch.timeout)
    elif switch.action == "finish":
        _emulate("")
        run(["systemctl", "restart", *_EMULATING], seconds=switch.timeout)
    elif switch.action == "renew":
        renewal.renew(system, switch.pods, switch.timeout)
    else:
        release, digest = current()
        if release == switch.release or not digest:  # otherwise first boot has completed it after a power failure
            _install(system, _installer("--previous"), switch.timeout)
        if emulated() == versions.minor(switch.old["kubernetes"]):
            _emulate("")
    since = time.monotonic()
    restarted = datetime.now(UTC)
    end = since + switch.timeout
    while (problems := _problems(system, switch.pods, restarted)) or time.monotonic() - since < _STABLE_S:
        if problems and (since := time.monotonic()) > end:
            raise UpdateError("; ".join(problems))
        time.sleep(2)


def _revert(system: System, switch: Switch) -> str:
    """Restore payload and node files, including credentials, which may be the cause. Return the outcome."""
    has_new_etcd = switch.action == "forward" and versions.distance(switch.old["etcd"], switch.new["etcd"])
    if has_new_etcd and f'cluster_version="{versions.minor(switch.new["etcd"])}"}} 1' in etcd.metrics():
        return "It keeps the update, because the earlier etcd cannot read the data any more"
    try:
        _emulate(switch.emulated)
        if switch.action == "finish":
            run(["systemctl", "restart", *_EMULATING], seconds=switch.timeout)
        _install(system, _installer("--saved", str(_SAVED)), switch.timeout)
    except (UpdateError, OSError, transient_unit.NotStartedError) as error:
        return f"Going back has not helped: {error}"
    shutil.rmtree(_SAVED, ignore_errors=True)
    return "It has returned to what it ran before"


def _installer(*arguments: str) -> list[str]:
    return [sys.executable, "-BI", str(Path(__file__).parents[1]), "install", *arguments]


def _install(system: System, program: Sequence[str], seconds: int) -> None:
    if code := transient_unit.run_in_unit(system, program, "Installing", seconds=seconds):
        problems = collect.health(system) or [
            f"the installation has ended with code {code}: journalctl -u nodebake-apply"
        ]
        raise UpdateError("; ".join(problems))


def _problems(system: System, expected: Sequence[str], restarted: datetime) -> list[str]:
    """Return why the machine is not healthy yet. expected: UIDs of pods that have to be ready unless they have ended"""
    if problems := collect.health(system):
        return problems
    if (answer := endpoints.check_node(system, identity.identity(system).node)) and answer.problem:
        return [f"node: {answer.problem}"]
    try:
        if answer and _last_heartbeat(system) < restarted:  # until then, Ready is what the old kubelet has reported
            return ["the kubelet does not report to the API"]
        return [
            f"the pod {name} is not ready again"
            for uid, name, is_ready in _pods(system)
            if uid in expected and not is_ready
        ]
    except (OSError, ApiError) as error:
        return [f"cannot list this node's pods: {error}"]


def _last_heartbeat(system: System) -> datetime:
    path = f"/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{identity.identity(system).node}"
    with connect_as_node(system, 15) as connection:
        return datetime.fromisoformat(json.loads(connection.exchange("GET", path).checked())["spec"]["renewTime"])


def _ready_pods(system: System) -> list[str]:
    try:
        return [uid for uid, _, is_ready in _pods(system) if is_ready]
    except (OSError, ApiError):
        return []  # the update may be what repairs this


def _pods(system: System) -> list[tuple[str, str, bool]]:
    """Return UID, name and readiness of this node's running pods."""
    if not system.exists(paths.KUBELET_CERTIFICATE):
        return []
    selector = f"spec.nodeName={identity.identity(system).node},status.phase!=Succeeded,status.phase!=Failed"
    with connect_as_node(system, 15) as connection:
        pods = json.loads(connection.exchange("GET", f"/api/v1/pods?fieldSelector={selector}").checked())["items"]
    return [
        (pod["metadata"]["uid"], f"{pod['metadata']['namespace']}/{pod['metadata']['name']}", as_node.is_ready(pod))
        for pod in pods
        if "deletionTimestamp" not in pod["metadata"]
    ]


def _emulate(version: str) -> None:
    if version:
        files.write_atomic(_EMULATION, f"{_EMULATE}{version}\n")
    else:
        _EMULATION.unlink(missing_ok=True)


def _store(switch: Switch) -> Switch:
    print(f"{switch.action}: {switch.phase}", switch.reason, flush=True)
    files.write_atomic(_STATE, json.dumps(asdict(switch)))
    files.sync(System())
    return switch
