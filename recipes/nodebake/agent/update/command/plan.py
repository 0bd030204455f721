"""Describe what an update will do, before the operator confirms it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from nodebake.protocol import paths, versions
from nodebake.protocol.rollout import MachineReport, Phase
from nodebake.protocol.update_round import UpdateRound

from ...host.system import System
from ..coordinator.scheduler import MAX_CANARIES, is_drained
from ..progress import abbreviate


def describe(
    system: System,
    rounds: Sequence[UpdateRound],
    reports: Mapping[str, MachineReport],
    batch_percent: int,
    warnings: Sequence[str],
) -> list[str]:
    """Return the lines of the plan.

    Args:
        rounds: The manifests of the rounds that the cluster has still to go through.
        reports: Machine name -> report, after the machines have prepared the first round.
        batch_percent: Percentage of the workers that activate the update at the same time.
        warnings: The warnings of the preflight checks.
    """
    lines = _key_rotation(rounds)
    lines += _version_changes(system, rounds[0])
    lines += _machine_groups(rounds[0], reports, batch_percent)
    lines += [f"warning: {warning}" for warning in dict.fromkeys(warnings)]
    return lines


def describe_reboot(
    manifest: UpdateRound, reports: Mapping[str, MachineReport], batch_percent: int, warnings: Sequence[str]
) -> list[str]:
    """Return the lines of the plan of `nodebake reboot`. The arguments are like those of describe()."""
    roles = {name: target.role for name, target in manifest.machines.items()}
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

    roles = {name: target.role for name, target in manifest.machines.items()}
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
    for name in changing:
        impacts.setdefault(reports[name].impact, []).append(name)
    return lines + [f"{abbreviate(names)}: {impact}" for impact, names in impacts.items() if impact]
