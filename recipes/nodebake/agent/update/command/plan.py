"""Describe what an update will do, before the operator confirms it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from nodebake.protocol import paths, versions
from nodebake.protocol.updates import facts
from nodebake.protocol.updates.facts import Facts, Topic
from nodebake.protocol.updates.rollout import MachineReport, Phase, Rollout
from nodebake.protocol.updates.target import Build, ClusterTarget
from nodebake.protocol.updates.update_round import UpdateRound

from ...host.log import abbreviate
from ...host.system import System
from ..coordinator.scheduler import MAX_CANARIES, is_drained

_REVERSIBLE = (
    Topic.SETTINGS,
    Topic.CONTENTS,
    Topic.PROGRAMS,
    Topic.IMAGES,
    Topic.ARTIFACTS,
    Topic.CHARTS,
    Topic.EXTRA_PACKAGES,
    Topic.PACKAGES,
)


def describe(
    system: System,
    rounds: Sequence[UpdateRound],
    reports: Mapping[str, MachineReport],
    offer: Rollout,
    warnings: Sequence[str],
) -> list[str]:
    """Return the lines of the plan.

    Args:
        rounds: The manifests of the rounds that the cluster has still to go through.
        reports: Machine name -> report, after the machines have prepared the first round.
        offer: The rollout that the operator is about to confirm.
        warnings: The warnings of the preflight checks.
    """
    lines = _key_rotation(rounds)
    if offer.has_bundle and not offer.is_rollback:
        lines += _version_changes(system, rounds[0])
    lines += _machine_groups(rounds[0], reports, offer.batch_percent)
    lines += sorted({f"BROUGHT BACK: {report.loosened}" for report in reports.values() if report.loosened})
    lines += [f"warning: {warning}" for warning in dict.fromkeys(warnings)]
    return lines


def describe_target(
    target: ClusterTarget, withdrawn: Facts | None, wanted: Facts | None, *, with_data: bool = False
) -> list[str]:
    """Return the first lines of a plan that needs no new bundle."""
    lines = [f"target: generation {target.build.number}"]
    if target.is_rollback:
        lines += _reversible_changes(withdrawn, wanted)
        lines.append(f"credentials, accounts, members and network stay those of generation {target.confirmed.number}")
        if not with_data:
            lines.append("etcd and volumes keep their data, and migrated data stays migrated")
        if not target.keeps_objects:
            lines.append("unready pods that keep a StatefulSet from rolling back are deleted")
    if target.keeps_objects and target.is_rollback:
        lines.append(
            f"WARNING: only machines go back. Objects and Helm releases cannot, because etcd has no undo records for"
            f" generation {target.build.number}. To change them, revert the cluster file, build, and update the cluster"
        )
    elif target.keeps_objects:
        lines.append("WARNING: only machines change, because this control plane lacks the new objects and charts")
    return lines


def after_rollback(newest: Facts, target: Facts) -> Facts:
    """Return the facts after a rollback: the target's software and settings, and the newest identity."""
    old, new = (facts.without_api_address(side)[Topic.SETTINGS] for side in (target, newest))
    address = {name: value for name, value in newest.get(Topic.SETTINGS, {}).items() if name not in new}
    reverted = {topic: target.get(topic, {}) for topic in (*_REVERSIBLE, facts.REQUESTED)}
    return {**newest, **reverted, Topic.SETTINGS: {**old, **address}}


def describe_since(build: Build, running: Facts | None, wanted: Facts | None) -> list[str]:
    """Return what a plan changes in the present target's build, which may be older than the installed files."""
    lines = [f"  {line}" for line in _reversible_changes(running, wanted)]
    return [f"compared with the present target generation {build.number}:", *lines] if lines else []


def describe_reboot(
    manifest: UpdateRound, reports: Mapping[str, MachineReport], batch_percent: int, warnings: Sequence[str]
) -> list[str]:
    """Return the lines of the plan of `nodebake reboot`. The arguments are like those of describe()."""
    roles = manifest.roles
    ready = [name for name, report in reports.items() if report.phase == Phase.READY]
    workers = [name for name in ready if roles[name] == "worker"]
    groups = {
        "restarted one at a time": [name for name in ready if roles[name] != "worker"],
        f"workers, restarted as one canary and then in batches of {batch_percent}%": workers,
        "drained before their restart": [name for name in ready if is_drained(reports[name], roles)],
        "offline": [name for name, report in reports.items() if report.phase != Phase.READY],
    }
    lines = [f"{label}: {abbreviate(names)}" for label, names in groups.items() if names]
    return lines + [f"warning: {warning}" for warning in warnings]


def _reversible_changes(before: Facts | None, after: Facts | None) -> list[str]:
    if before is None or after is None:
        return []
    changes = facts.between(facts.without_api_address(before), facts.without_api_address(after))
    return facts.describe(change for change in changes if change.topic in _REVERSIBLE)


def _key_rotation(rounds: Sequence[UpdateRound]) -> list[str]:
    kinds = dict.fromkeys(kind for manifest in rounds[:-1] for kind in manifest.keys.kinds)
    if not kinds:
        return []
    return [f"new keys: {', '.join(kinds)}. The key rotation takes {len(rounds)} rounds. Plan of the first round:"]


def _version_changes(system: System, manifest: UpdateRound) -> list[str]:
    old = versions.installed(system.path(paths.VERSIONS))
    new = manifest.versions
    return [f"{name}: {old[name]} -> {new[name]}" for name in versions.COMPONENTS if old[name] != new[name]]


def _machine_groups(manifest: UpdateRound, reports: Mapping[str, MachineReport], batch_percent: int) -> list[str]:
    def in_phase(*phases: Phase) -> list[str]:
        return [name for name, report in reports.items() if report.phase in phases]

    roles = manifest.roles
    changing = in_phase(Phase.READY, Phase.EMULATING, Phase.STALE)
    restarting = [name for name in changing if not reports[name].restarts_nothing]
    workers = [name for name in restarting if roles[name] == "worker"]
    groups = {
        "updated one at a time": [name for name in restarting if roles[name] != "worker"],
        f"workers, updated as one canary per kind of change and then in batches of {batch_percent}%": workers,
        "drained before their update": [name for name in changing if is_drained(reports[name], roles)],
        "offline, will be updated when they come back": in_phase(Phase.OFFLINE, Phase.LOST),
        "unchanged": in_phase(Phase.DONE, Phase.SKIPPED),
    }
    lines = [f"{label}: {abbreviate(names)}" for label, names in groups.items() if names]
    if len({reports[name].impact for name in workers}) > MAX_CANARIES:
        lines.append(f"warning: only the first {MAX_CANARIES} kinds of change get a canary")
    impacts: dict[str, list[str]] = {}
    for name, report in reports.items():
        impacts.setdefault(report.impact or report.reason, []).append(name)
    return lines + [f"{abbreviate(names)}: {impact}" for impact, names in impacts.items() if impact]
