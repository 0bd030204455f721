"""Keep the rollback generation at the last good generation, and say in each plan where a rollback would lead."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping

from nodebake.protocol import paths, versions
from nodebake.protocol.updates.ancestry import FACTS_FILE
from nodebake.protocol.updates.facts import Facts, Topic
from nodebake.protocol.updates.rollout import MachineReport
from nodebake.protocol.updates.target import Build, ClusterTarget

from ...host.log import abbreviate
from ...host.system import System
from ..coordinator import readiness
from .confirmation import Risk

FactsOf = Callable[[Build], Facts | None]  # like node_files.facts()


def propose(
    system: System, current: ClusterTarget, build: Build, accepted: Collection[str], facts_of: FactsOf
) -> tuple[ClusterTarget, list[str]]:
    """Return the target for a build, and the lines that say why its rollback generation is not the current target.

    Args:
        accepted: NAMESPACE/NAME of the workloads that do not have to be stable.
    """
    now = time.time()
    advanced = current.moved_to(build, now)
    held = current.moved_to(build, now, is_stable=False)
    if held == advanced:
        return advanced, []
    unstable = [line for line in readiness.unstable(system, current) if line.split()[1] not in accepted]
    if not unstable or (
        held.rollback_build and _has_other_etcd(facts_of(held.rollback_build), facts_of(current.build))
    ):
        return advanced, []
    return held, [
        f"generation {current.build.number} is not the rollback generation, because these workloads are not stable:"
        f" {abbreviate(unstable)}. To accept a workload as it is, add: --accept-unstable NAMESPACE/NAME"
    ]


def obstacle(
    target: ClusterTarget, files: Mapping[str, bytes] | None, reports: Mapping[str, MachineReport], facts_of: FactsOf
) -> str:
    """Return why a plan cannot be rolled back, or "". `files` are the target's node files, if they are known."""
    if target.rollback_build is None or target.is_rollback:
        return ""
    # The earliest point of no return comes first: a new Kubernetes can bring a new etcd.
    if files and _has_other_etcd(facts_of(target.rollback_build), FACTS_FILE.parse(files[paths.FACTS])):
        return "a minor upgrade of etcd cannot be rolled back once a member runs the new version"
    if versions.minor(target.rollback_build.kubernetes) not in ("", versions.minor(target.build.kubernetes)):
        if versions.version_to_emulate(target.rollback_build.kubernetes, target.build.kubernetes):
            return "a minor upgrade of Kubernetes cannot be rolled back once it has finished"
        return "this minor upgrade of Kubernetes cannot be rolled back once a control plane runs the new version"
    if names := [name for name, report in reports.items() if report.overwrites_way_back]:
        return f"the update overwrites the slot with that generation's operating system on {abbreviate(names)}"
    return ""


def describe(target: ClusterTarget, reason: str, *, has_records: bool) -> list[str]:
    """Return the plan's line about its rollback. `reason` is from obstacle()."""
    if target.is_rollback:
        return []
    if target.rollback_build is None:
        return ["no rollback is possible, because the cluster has no earlier generation to return to"]
    if not (reason or has_records):
        reason = "only on the machines: etcd has no undo records for its objects and Helm releases"
    return [
        f"a rollback would return to generation {target.rollback_build.number}{f', but {reason}' if reason else ''}"
    ]


def risks(current: ClusterTarget, target: ClusterTarget) -> list[Risk]:
    """Return the risk of a plan with an obstacle(), if that plan builds on a generation that is not good."""
    if target.rollback_build is None or current.build.generation in (
        target.rollback_build.generation,
        target.build.generation,
    ):
        return []
    text = f"the plan gives up the rollback to generation {target.rollback_build.number}, the last good one"
    return [Risk(f"{text}. To keep it, roll back first", "proceed")]


def _has_other_etcd(old: Facts | None, new: Facts | None) -> bool:
    """Return whether two builds are known to have different minor versions of etcd."""
    programs = [facts.get(Topic.PROGRAMS, {}) for facts in (old, new) if facts]
    return len({versions.minor(listed["etcd"]) for listed in programs if "etcd" in listed}) > 1
