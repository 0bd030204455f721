"""Collect the state of the machine for `nodebake status`."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime

from ..etcd import backups
from ..etcd import client as etcd
from ..host import systemd as units
from ..host.identity import Machine, identity
from ..host.system import System
from ..host.systemd import Unit
from ..kube import api_servers
from ..kube.as_node import api_server
from ..protocol import paths
from . import addons, apparmor, certificates, endpoints, objects
from . import first_boot as firstboot
from .addons import Addon
from .certificates import Certificate
from .endpoints import Endpoint
from .first_boot import FirstBoot, Wait

SLOW = 10  # milliseconds; a synchronous write to etcd's disk should take less (etcd.io, FAQ)
_NEED_CERTIFICATE = ("kubelet", "kube-proxy", "flanneld", "network-policies")


@dataclass(frozen=True)
class Status:
    """The state of a machine.

    problems: why the machine is not healthy or not installed, for administrators
    warnings: what may become a problem, for administrators
    unseen: what could not be checked, and why, for administrators
    etcd_write: milliseconds that a synchronous write to etcd's disk took at first boot
    objects: on control planes, the state of the cluster's objects
    """

    machine: Machine
    first_boot: FirstBoot
    units: list[Unit]
    endpoints: list[Endpoint]
    certificates: list[Certificate]
    problems: list[str]
    warnings: list[str]
    unseen: list[str]
    etcd_write: float | None = None
    objects: str = ""
    addons: list[Addon] = field(default_factory=list)
    backups: str = ""

    @property
    def healthy(self) -> bool:
        """Return True if the machine is installed and has no problems."""
        return not self.problems

    def json(self) -> str:
        return json.dumps({"healthy": self.healthy, **asdict(self)}, default=_plain, indent=1)


def gather(system: System, now: datetime | None = None) -> Status:
    now = now or datetime.now(UTC)
    first_boot = firstboot.look(system)
    wanted = units.names(system)
    asked, answers, problems, warnings = _health(system, wanted)
    machine = identity(system)
    if system.live:
        start_times = {wait.what: wait.since for wait in first_boot.waits}
        waits = [Wait(what, start_times.get(what)) for what in problems] if first_boot.waits else []
        first_boot = FirstBoot(first_boot.installed, first_boot.steps, waits)
        ways = [answer for answer in answers if answer.name in ("kube-apiserver", "api-balancer")]
        if asked and machine.node and not any(way.problem for way in ways):
            node = endpoints.check_node(system, machine.node)
            answers += [node] if node else []
            problems += [f"node: {node.problem}"] if node and node.problem else []
    else:
        problems.append(f"the machine in {system.root} is off, so its units were not checked")
    if not first_boot.installed:
        problems.insert(0, _not_installed(first_boot))
    checked = certificates.check_all(system, now)
    problems += [f"{certificate.path} {certificate.problem}" for certificate in checked if certificate.problem]
    warnings += [f"{certificate.path} {certificate.warning}" for certificate in checked if certificate.warning]
    if asked and system.exists(paths.KUBERNETES_CA):
        others = [
            server for server in api_servers.listed(system.text(paths.API_SERVERS) or "") if server.name != machine.node
        ]
        warnings += api_servers.clock_warnings(others, system.path(paths.KUBERNETES_CA))
    if system.live and "kubelet.service" in wanted and (unconfined := apparmor.warning(system)):
        warnings.append(unconfined)
    etcd_write = firstboot.etcd_write(system)
    if etcd_write is not None and etcd_write >= SLOW:
        warnings.append(
            f"etcd's disk was slow at installation: a synchronous write took {etcd_write} ms, and etcd needs less"
            f" than {SLOW}. Use a local SSD with few other writes"
        )
    database = etcd.database() if system.live and "etcd.service" in wanted else None
    if database is not None and database.is_nearly_full:
        warnings.append(etcd.warning(database))
    applied = objects.look(system)
    problems += applied.problems
    warnings += applied.warnings
    has_api = any(answer.name == "node" and not answer.problem for answer in answers)
    enabled = addons.ask(system, asked, has_api=has_api) if asked else []
    warnings += [f"{addon.key}: {addon.state}" for addon in enabled if addon.needs_attention]
    backed_up, overdue = backups.state(system, now) if backups.TIMER in wanted else ("", [])
    warnings += overdue
    if any(answer.name == "nodebake-content" and not answer.problem for answer in answers):
        warnings += _content_warnings()
    return Status(
        machine,
        first_boot,
        asked,
        answers,
        checked,
        problems,
        warnings,
        system.unreadable,
        etcd_write,
        applied.state,
        enabled,
        backed_up,
    )


def _content_warnings() -> list[str]:
    from ..content import client, images

    try:
        return images.usage(client.local(10))[1]
    except OSError:
        return []  # only root may ask


def health(system: System) -> list[str]:
    """Return this machine's problems, one line each. The list is empty if the machine is healthy.

    First boot calls this function again and again, for hours if other machines are off. So it must be fast, and the
    text of a problem must not change while the problem persists.
    """
    return _health(system, units.names(system))[2]


def _health(system: System, wanted: list[str]) -> tuple[list[Unit], list[Endpoint], list[str], list[str]]:
    """Return (units, endpoints, problems, warnings)."""
    if not wanted:
        return [], [], ["no artifact is installed"], []
    if not system.live:
        return [], [], [], []
    asked = units.query(system, wanted)
    if not asked:
        return [], [], ["cannot read the state of the units from systemd"], []
    # Skip the endpoints of units that do not run. A unit that is starting may already report what it is waiting for.
    running = [unit.name for unit in asked if unit.state.startswith(("active", "activating", "reloading"))]
    answers = endpoints.ask(system, running)
    problems = []
    endpoint_problems = {answer.name: answer.problem for answer in answers if answer.problem}
    if "api-balancer" in endpoint_problems:  # the load balancer is only as healthy as the API servers behind it
        unreachable = api_servers.problems(
            api_servers.listed(system.text(paths.API_SERVERS) or ""), system.path(paths.KUBERNETES_CA)
        )
        endpoint_problems["api-balancer"] = "; ".join([endpoint_problems["api-balancer"], *unreachable])
    joining = _joining(system, asked, answers)
    for unit in asked:
        name = unit.name.removesuffix(".service")
        if joining and unit.problem in (units.STARTING, units.QUEUED) and name in _NEED_CERTIFICATE:
            continue  # these units wait for the kubelet's certificate, which is reported below
        if unit.problem:
            problems.append(f"{name} {unit.problem}")
        elif name in endpoint_problems:
            problems.append(f"{name}: {endpoint_problems[name]}")
    problems += [joining] if joining else []
    warnings = []
    kubelet = any(unit.name == "kubelet.service" for unit in asked)
    if kubelet and not joining and system.exists(paths.KUBELET_SERVING_CERTIFICATE) is False:
        warnings.append("the kubelet has no serving certificate yet: kubectl logs and exec do not work for this node")
    return asked, answers, problems, warnings


def _joining(system: System, asked: list[Unit], answers: list[Endpoint]) -> str | None:
    """Return what the kubelet is waiting for, or None if it has joined the cluster."""
    names = {unit.name for unit in asked}
    if "kubelet.service" not in names or system.exists(paths.KUBELET_CERTIFICATE) is not False:
        return None
    ways = names & {"kube-apiserver.service", "api-balancer.service"}
    if not ways and (server := api_server(system)):
        unreachable = api_servers.problems([server], system.path(paths.KUBERNETES_CA))
        if unreachable:
            return f"kubelet: cannot request a certificate: {unreachable[0]}"
    if not ways or any(answer.problem is None for answer in answers if f"{answer.name}.service" in ways):
        return (
            "kubelet: waiting until a control plane approves its certificate. If the token is unknown, the log says so:"
            " journalctl -u kubelet"
        )
    return "kubelet: cannot request a certificate: no API server answers"


def _not_installed(first_boot: FirstBoot) -> str:
    if first_boot.installed is None:
        return "cannot see whether first boot has finished. Use: sudo nodebake status"
    step = first_boot.current
    if step is None:
        return "first boot has not started" if not first_boot.steps else "first boot has not finished"
    return f"first boot: {step.name}: {step.state}" + (f": {step.text}" if step.state == "failed" else "")


def _plain(value: object) -> str:
    return value.strftime("%Y-%m-%dT%H:%M:%SZ") if isinstance(value, datetime) else str(value)
