"""Read the state of all applications and of their backups from this control plane's API server.

A check that fails becomes a problem, so that what is unknown never counts as fine. The other checks still run.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.kubernetes import workloads
from nodebake.protocol.types import Json

from ...backup import downtime, machine_restores, namespace_restores, object_collector
from ...backup_store import bound_claims
from ...backup_store.target_status import TargetStatus
from ...controller import inventory_configmap
from ...controller.apply.apply_report import describe_refusal
from ...controller.charts import state as charts
from ...controller.inventory import title
from ...controller.objects import object_record
from ...host.log import abbreviate, printable
from ...host.system import System
from ...kube.as_node import is_ready
from ...kube.client import Api
from ...kube.resources import NODES
from ...volumes import space_report
from . import copies, deleted_objects, deleted_workloads, last_backups, recreated_claims, running
from .overview import Application, Kind, Overview, Problem, Release
from .running import Running


def read(system: System, api: Api, now: datetime) -> Overview:
    """Return the applications and their problems."""
    return _Reader(system, api, now).read()


class _Reader:
    """One pass over the cluster. Later checks use what earlier ones have read."""

    def __init__(self, system: System, api: Api, now: datetime) -> None:
        self._system = system
        self._api = api
        self._now = now
        self._overview = Overview(has_target=bool(system.exists(paths.BACKUP_TARGET)))
        self._problems = self._overview.problems
        self._is_complete = True
        self._names: set[str] = set()  # of the applications
        self._namespaces: dict[str, Json] = {}
        self._running: Running | None = None
        self._releases: list[charts.State] = []
        self._target_status = TargetStatus()

    def read(self) -> Overview:
        with self._checking(Kind.RESTORE, "look for unfinished restores"):
            self._check_restores()
        with self._checking(Kind.CLUSTER, "read which objects are applied"):
            self._check_objects()
        with self._checking(Kind.RELEASE, "read the Helm releases"):
            self._check_releases()
        with self._checking(Kind.WORKLOAD, "read the workloads"):
            self._check_workloads()
        with self._checking(Kind.RESTORE, "look for the claims of dead machines"):
            self._check_machines()
        with self._checking(Kind.WORKLOAD, "look for full claims and disks"):
            self._check_space()
        with self._checking(Kind.WORKLOAD, "look for deleted objects"):
            self._check_deletions()
        with self._checking(Kind.BACKUP, "read the state of the backups"):
            self._check_backups()
        return replace(self._overview, applications=list(self._applications()))

    @contextmanager
    def _checking(self, kind: Kind, action: str) -> Iterator[None]:
        try:
            yield
        except (AgentError, OSError) as error:
            self._is_complete = False
            self._problems.append(Problem(kind, [], f"cannot {action}: {printable(error, 600)}"))

    def _check_restores(self) -> None:
        held = defaultdict(list)
        for claim, hold in downtime.unfinished(self._api).items():
            held[hold.command].append(claim)
        for namespace in namespace_restores.read(self._api):
            command = namespace_restores.command(namespace)
            text = f"the restore of the namespace {namespace} is not finished. To finish it: {command}"
            self._problems.append(Problem(Kind.RESTORE, [namespace, *held.pop(command, ())], text))
            self._names.add(namespace)
        for command, names in held.items():
            text = f"the restore of {abbreviate(names)} is not finished, so pods wait. To finish it: {command}"
            self._problems.append(Problem(Kind.RESTORE, names, text))

    def _check_objects(self) -> None:
        """An object that was never applied has no workload, and no release, that could fail."""
        record = inventory_configmap.get(self._api)
        if record is None:
            return
        if record.deployed is None:
            text = record.damage or "the objects of the cluster file are not applied yet"
            self._problems.append(Problem(Kind.CLUSTER, [], text))
        for name, reason in record.refused.items():
            path = name.partition(" ")[2]
            names = [path] if "/" in path else []
            self._problems.append(Problem(Kind.CLUSTER, names, printable(describe_refusal(name, reason), 600)))

    def _check_releases(self) -> None:
        self._releases = charts.states(self._api)
        for release in self._releases:
            self._names.add(release.namespace)
            if release.problem:
                self._problems.append(Problem(Kind.RELEASE, [f"{release.namespace}/{release.name}"], release.problem))

    def _check_workloads(self) -> None:
        self._namespaces = {item["metadata"]["name"]: item for item in object_collector.namespaces(self._api)}
        self._running = running.read(self._api, self._now.timestamp())
        self._problems += self._running.problems
        self._names |= self._running.namespaces

    def _check_machines(self) -> None:
        pods = [pod for pods in self._running.pods_with_claims.values() for pod in pods] if self._running else []
        self._problems += [
            Problem(Kind.MACHINE, [name], text) for name, text in machine_restores.advice(self._api, pods)
        ]

    def _check_space(self) -> None:
        unlimited = []
        for node in filter(is_ready, self._api.items(NODES)):  # the claims of a dead node may have moved
            name = node["metadata"]["name"]
            with self._checking(Kind.WORKLOAD, f"look for full claims and disks on {name}"):
                report = space_report.of_node(node)
                self._problems += [Problem(Kind.SPACE, names, text) for names, text in report.warnings(name)]
                unlimited += report.unlimited
        if unlimited:
            self._overview.notes.append(space_report.describe_unlimited(abbreviate(sorted(unlimited))))

    def _check_deletions(self) -> None:
        if self._running is None:
            return
        record = object_record.get(self._api)
        self._problems += [Problem(Kind.CLUSTER, [], text) for text in deleted_objects.describe(self._api, record)]
        # A terminating namespace may still have its Helm records.
        intact = [release for release in self._releases if not release.problem]
        wanted = record.namespaces | {release.namespace for release in intact}
        explained = {release.namespace for release in self._releases if release.state == charts.MISSING}
        deleted = wanted - self._namespaces.keys() - explained
        for name in sorted(deleted):
            missing = charts.Missing(name, is_rolled_back=charts.is_rolled_back(self._api))
            self._problems.append(Problem(Kind.WORKLOAD, [name], missing.text))
        present = set(map(title, self._running.workloads))
        deployed = {f"{release.namespace}/{release.name}" for release in intact if release.namespace not in deleted}
        self._problems += deleted_workloads.of_manifests(record, present, self._namespaces)
        has_target = self._overview.has_target
        self._problems += deleted_workloads.of_releases(self._api, deployed, present, has_target=has_target)
        self._names |= {name.partition("/")[0] for problem in self._problems for name in problem.names}

    def _check_backups(self) -> None:
        pods = self._running.pods_with_claims if self._running else None
        claims = bound_claims.read(self._api, self._overview.has_target, pods)
        self._names |= {claim.namespace for claim in claims}
        self._problems += recreated_claims.problems(self._api, claims)
        if not self._overview.has_target:
            self._problems += copies.faults(self._system, self._target_status, claims)
            return
        self._target_status = copies.read_status(self._api)
        namespaces = [self._namespaces[name] for name in sorted(self._names & self._namespaces.keys())]
        self._problems += last_backups.of_applications(self._system, self._target_status, claims, namespaces, self._now)
        self._problems += last_backups.of_etcd(self._system, self._target_status, self._now)
        self._overview.notes += copies.notes(self._target_status)
        self._overview.etcd_backup = last_backups.etcd_time(self._system, self._target_status)

    def _applications(self) -> Iterator[Application]:
        affected = {name.partition("/")[0] for problem in self._problems for name in problem.names}
        counts = defaultdict(list)
        for item in self._running.workloads if self._running else ():
            counts[item["metadata"]["namespace"]].append(workloads.count_pods(item))
        releases = defaultdict(list)
        for release in self._releases:
            releases[release.namespace].append(Release(release.name, release.chart, release.version, release.state))
        for name in sorted(self._names):
            yield Application(
                name,
                ok=self._is_complete and name not in affected,
                ready_pods=sum(count.ready for count in counts[name]),
                wanted_pods=sum(count.wanted for count in counts[name]),
                last_good_copy=last_backups.time_of(self._target_status.moments.get(name, 0)),
                releases=releases[name],
            )
