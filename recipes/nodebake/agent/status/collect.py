"""Run all checks, and collect their results for `nodebake status`."""

from __future__ import annotations

import json
import logging
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime

from nodebake.protocol import os_image, paths
from nodebake.protocol.machine.choices import Choices
from nodebake.protocol.machine.neighbours import Fault
from nodebake.protocol.versions import NODEBAKE_VERSION

from ..etcd import backups, uploads
from ..etcd import client as etcd
from ..etcd.member import removal
from ..helpers import send_logs
from ..helpers.serve_time import is_clock_lost
from ..host import data_disks, generations, mirror, slots, systemd
from ..host.identity import Machine, identity
from ..host.mirror import Mirror
from ..host.slots import RunningOs
from ..host.system import System
from ..host.systemd import Unit
from ..kube import api_servers
from ..volume_service import set_aside_expiry, volume_watch
from ..volume_service.cloner import freezer
from ..volumes import set_aside_list, space_report
from ..volumes.set_aside_list import Listing
from . import addons, apparmor, certificates, cluster_objects, endpoints, etcd_disk, first_boot, health, target
from .addons import Addon
from .certificates import Certificate
from .cluster_objects import Release
from .endpoints import Endpoint
from .first_boot import Blocker, FirstBoot
from .network import checks as network_checks
from .network import segments, site

log = logging.getLogger(__name__)


@dataclass
class Status:
    """The state of a machine. The names of the attributes are the keys of `nodebake status --json`.

    Attributes:
        machine: The identity of the machine.
        first_boot: The progress of the installation.
        units: The state of each enabled unit.
        endpoints: The result for each health endpoint, and for the machine's Node.
        certificates: All certificates on the machine.
        problems: Why the machine is not healthy or not installed, one line each.
        target: The cluster's target and this machine's position, in one line, or "".
        since: The generation for `doit update since=N`, or None.
        warnings: What may become a problem, one line each.
        not_checked: What could not be checked, and why, one line each.
        etcd_disk_latency_ms: Duration of a synchronous write to etcd's disk at the installation.
        cluster_objects: On control planes, whether the controller has applied the cluster's objects.
        releases: On control planes, the Helm releases with their versions.
        addons: The state of each add-on.
        choices: The interfaces, disks and site address that were chosen on this machine, one line each.
        backups: On machines that back up etcd, the state of the backups.
        backup_target: On machines with a backup target, the state of the uploads.
        volumes: On control planes of a cluster with claims, the state of their copies.
        set_aside: The data of deleted claims and the replaced data on this machine.
        unlimited_claims: The claims of this machine's pods that have no limit, although their file system has quotas.
        operating_system: The running image, or None if the machine has its own Linux.
        boot_mirror: The RAID 1 of the boot disks, or None if the machine has one boot disk.
        nodebake_version: The version of the agent.
    """

    machine: Machine
    first_boot: FirstBoot
    units: list[Unit] = field(default_factory=list)
    endpoints: list[Endpoint] = field(default_factory=list)
    certificates: list[Certificate] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    target: str = ""
    since: int | None = None
    warnings: list[str] = field(default_factory=list)
    not_checked: list[str] = field(default_factory=list)
    etcd_disk_latency_ms: float | None = None
    cluster_objects: str = ""
    releases: list[Release] = field(default_factory=list)
    addons: list[Addon] = field(default_factory=list)
    choices: list[str] = field(default_factory=list)
    backups: str = ""
    backup_target: str = ""
    volumes: str = ""
    set_aside: Listing = field(default_factory=Listing)
    unlimited_claims: list[str] = field(default_factory=list)
    operating_system: RunningOs | None = None
    boot_mirror: Mirror | None = None
    nodebake_version: str = NODEBAKE_VERSION

    @property
    def healthy(self) -> bool:
        """True if the machine is installed and has no problems."""
        return not self.problems

    def json(self) -> str:
        """Return the output of `nodebake status --json`."""
        return json.dumps({"healthy": self.healthy, **asdict(self)}, default=_to_json, indent=1)


def gather(system: System, now: datetime | None = None) -> Status:
    """Run all checks that apply to this machine."""
    now = now or datetime.now(UTC)
    with ThreadPoolExecutor(1) as pool:
        findings = pool.submit(segments.check, system, system)  # waits for a second, while the other checks run
        status = _run_checks(system, now)
    for finding in findings.result():
        if finding.fault is not Fault.NO_ANSWER or not status.healthy:  # a healthy machine may be alone
            status.warnings.append(str(finding))
    return status


def _run_checks(system: System, now: datetime) -> Status:
    unit_names = systemd.names(system)
    status = Status(identity(system), first_boot.read_progress(system))
    if not status.first_boot.installed:
        status.problems.append(first_boot.explain_unfinished(status.first_boot))
    _check_health(system, status, unit_names)
    _check_node(system, status)
    _check_network(system, status)
    _check_certificates(system, status, now)
    _check_clock(system, status)
    _check_operating_system(system, status)
    if "kubelet.service" in unit_names:
        status.warnings += apparmor.warnings(system)
        status.warnings += data_disks.warnings(system)
        status.problems += volume_watch.problems(system) + set_aside_expiry.problems(system) + freezer.problems(system)
        status.set_aside = set_aside_list.of_machine(system)
        space = space_report.of_machine(system)
        status.warnings += [text for _, text in space.warnings(status.machine.node)]
        status.unlimited_claims = space.unlimited
    _check_etcd(system, status, unit_names)
    _check_cluster_objects(system, status)
    status.target, deviations = target.state(system)
    status.since = target.finished_generation(generations.record(system).target)
    status.warnings += deviations + target.pause_warnings(system)
    _check_addons(system, status)
    if backups.TIMER in unit_names:
        status.backups, overdue = backups.state(system, now)
        status.warnings += overdue
    if uploads.TIMER in unit_names:
        status.backup_target, failures = uploads.state(system, now)
        status.warnings += failures
    if _is_healthy(status, "nodebake-content"):
        status.warnings += _content_warnings()
    if "nodebake-logs.service" in unit_names:
        status.warnings += send_logs.warnings(system)
    status.choices = Choices.read(system.root).describe()
    status.not_checked = system.unreadable
    return status


def _check_health(system: System, status: Status, unit_names: list[str]) -> None:
    result = health.check(system, unit_names)
    status.units = result.units
    status.endpoints += result.endpoints
    status.problems += result.problems
    status.warnings += result.warnings
    if status.first_boot.waiting_for:  # the current problems are newer than first boot's last report
        first_seen = {blocker.problem: blocker.since for blocker in status.first_boot.waiting_for}
        blockers = [Blocker(problem, first_seen.get(problem)) for problem in result.problems]
        status.first_boot = replace(status.first_boot, waiting_for=blockers)


def _check_node(system: System, status: Status) -> None:
    is_api_down = any(endpoint.problem for endpoint in status.endpoints if endpoint.name in health.API_PROVIDERS)
    if not status.units or not status.machine.node or is_api_down:
        return
    node = endpoints.check_node(system, status.machine.node)
    if node is None:
        return
    status.endpoints.append(node)
    if node.problem:
        status.problems.append(f"node: {node.problem}")


def _check_network(system: System, status: Status) -> None:
    status.problems += network_checks.problems(system)
    status.warnings += network_checks.blocked_ports(system)
    status.warnings += site.warnings(system)
    if status.healthy and _is_healthy(status, "node"):  # otherwise the probes would only repeat a known problem
        status.warnings += network_checks.warnings(system)


def _check_certificates(system: System, status: Status, now: datetime) -> None:
    status.certificates = certificates.check_all(system, now)
    status.problems += certificates.problems(status.certificates)
    status.warnings += certificates.warnings(status.certificates)


def _check_clock(system: System, status: Status) -> None:
    if is_clock_lost(system):
        status.warnings.append(
            "this machine's clock has lost its time, probably because its battery is flat. No time server has "
            "corrected it yet. Power one on, or set the clock: sudo timedatectl set-time 'YYYY-MM-DD hh:mm:ss UTC'"
        )
    if status.units and system.exists(paths.KUBERNETES_CA):
        servers = api_servers.listed(system.text(paths.API_SERVERS) or "")
        others = [server for server in servers if server.name != status.machine.node]
        status.warnings += api_servers.clock_warnings(others, system.path(paths.KUBERNETES_CA))


def _check_operating_system(system: System, status: Status) -> None:
    current = slots.running(system)
    status.operating_system = current
    status.boot_mirror = mirror.read(system)
    if status.boot_mirror:
        status.warnings += mirror.warnings(system, status.boot_mirror)
    if current and current.unloadable_slot:
        status.warnings.append(
            f"the boot loader could not load slot {current.unloadable_slot} and booted slot {current.slot}."
            f" Read {paths.RUNBOOK}/update-the-cluster.md"
        )
    if current and (device := system.text(os_image.IMAGE_SOURCE)):
        status.warnings.append(
            f"os.img in slot {current.slot} is damaged, and the machine booted from the copy on {device.strip()}."
            f" Read {paths.RUNBOOK}/update-the-cluster.md"
        )
    if warning := system.text(paths.LOADER_WARNING):
        status.warnings.append(warning)
    if slots.is_on_trial(system):
        status.warnings.append("the operating system is on trial: a reboot reverts to the previous one")
    elif not _has_kernel_args(system, current):
        remedy = "Only `nodebake update` changes them" if current else "Set them in this machine's boot loader"
        status.warnings.append(f"the kernel was not started with the cluster file's kernelArgs. {remedy}")


def _has_kernel_args(system: System, current: RunningOs | None) -> bool:
    wanted = (system.text(paths.KERNEL_ARGS) or "").split()
    if current:
        return wanted == current.kernel_args.split() or not system.exists(paths.INSTALLED)
    return set(wanted) <= set((system.text("/proc/cmdline") or "").split())


def _check_etcd(system: System, status: Status, unit_names: list[str]) -> None:
    status.etcd_disk_latency_ms = etcd_disk.read_latency(system)
    status.warnings += etcd_disk.warnings(status.etcd_disk_latency_ms)
    status.warnings += etcd_disk.space_warnings(system)
    database = etcd.database() if "etcd.service" in unit_names else None
    if database is not None and database.is_nearly_full:
        status.warnings.append(etcd.warning(database))
    if database is not None:
        status.warnings += removal.describe_pending()


def _check_cluster_objects(system: System, status: Status) -> None:
    report = cluster_objects.read_report(system)
    status.cluster_objects = report.state
    status.releases = report.releases
    status.problems += report.problems
    status.warnings += report.warnings
    if report.state and _is_healthy(status, "kube-apiserver"):
        from .cluster import copies, deleted_objects  # need `cryptography`, which only control planes have

        status.warnings += deleted_objects.warnings(system)
        volumes = copies.state(system)
        status.volumes = volumes.line
        status.warnings += volumes.warnings
        status.problems += volumes.problems


def _check_addons(system: System, status: Status) -> None:
    if status.units:
        status.addons = addons.check_all(system, status.units, has_api=_is_healthy(status, "node"))
        status.warnings += [f"{addon.key}: {addon.state}" for addon in status.addons if addon.needs_attention]


def _content_warnings() -> list[str]:
    from ..content import client, images

    try:
        return images.usage(client.local_client(10))[1]
    except OSError as error:  # only root may use the content service
        log.debug("cannot read the disk usage of the content service: %s", error)
        return []


def _is_healthy(status: Status, endpoint_name: str) -> bool:
    return any(endpoint.name == endpoint_name and not endpoint.problem for endpoint in status.endpoints)


def _to_json(value: object) -> str:
    return value.strftime("%Y-%m-%dT%H:%M:%SZ") if isinstance(value, datetime) else str(value)
