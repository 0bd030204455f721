"""The findings of `nodebake status --cluster`. recipes/docs/troubleshoot.md describes them as JSON."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import datetime
from enum import StrEnum


class Kind(StrEnum):
    """The part of the site that has a problem, in the order in which an operator should look at them."""

    MACHINE = "machine"
    CLUSTER = "cluster"
    RESTORE = "restore"
    SPACE = "space"
    RELEASE = "release"
    WORKLOAD = "workload"
    BACKUP = "backup"


@dataclass(frozen=True)
class Problem:
    """Something that is wrong, or that cannot be checked.

    Attributes:
        kind: The part of the site.
        names: The affected machines for Kind.MACHINE. Otherwise NAMESPACE or NAMESPACE/NAME of what is affected.
        text: A sentence that names the affected things, with the remedy if there is one.
    """

    kind: Kind
    names: list[str]
    text: str


@dataclass(frozen=True)
class Release:
    """A Helm release of the target. `name` has no namespace, and unknown values are ""."""

    name: str
    chart: str
    chart_version: str
    state: str


@dataclass(frozen=True)
class Application:
    """A namespace that has workloads or claims, or that should have them.

    Attributes:
        namespace: The name of the namespace.
        ok: No problem names the namespace or something in it.
        ready_pods: The pods of its Deployments, StatefulSets and DaemonSets that are updated and available.
        wanted_pods: All pods that these workloads should have.
        last_good_copy: The time of its last whole restore point at the backup target, or None.
        releases: Its Helm releases.
    """

    namespace: str
    ok: bool
    ready_pods: int
    wanted_pods: int
    last_good_copy: datetime | None
    releases: list[Release]


@dataclass
class Overview:
    """The state of the site, apart from the table of machines.

    Attributes:
        problems: Everything that keeps the headline from being green.
        notes: What the operator should know, although it may be intended.
        applications: The applications, sorted by name.
        has_target: The cluster has a backup target.
        etcd_backup: The time of the newest backup of etcd at the target, or None.
    """

    problems: list[Problem] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    applications: list[Application] = field(default_factory=list)
    has_target: bool = False
    etcd_backup: datetime | None = None
