"""Decide what one machine has to install to reach the target. Rollouts, catching up and status use decide(). No I/O.

A machine needs the target's software and settings, and the credentials of the newest confirmed bundle. "Credentials"
stands for all that a rollback keeps: see install/rollback.py. Each half is named by the digest of its node files.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import NamedTuple

from nodebake.protocol import paths, versions
from nodebake.protocol.updates.generation import Generation
from nodebake.protocol.updates.target import REAPPLY, Build, ClusterTarget, Position
from nodebake.protocol.updates.update_round import SlotContent, UpdateRound

from .activation import Activation


class Software(NamedTuple):
    """The payload and the settings of one build for one machine.

    Attributes:
        digest: Digest of the node files.
        number: Their generation. For a worker or a load balancer, it may be the last that has changed the machine.
        components: The versions of Kubernetes, etcd and runc, and the fixed settings.
    """

    digest: str
    number: int
    components: versions.Versions


@dataclass(frozen=True)
class LocalState:
    """The facts on one machine's disk.

    Attributes:
        name: The machine's name.
        role: The machine's role.
        software: What the machine runs. The digest is "" during an installation.
        credentials: Digest of the node files from which the credentials are.
        last: The last activation.
        kept: The earlier software that is still on the disk.
        highest_generation: Number of the highest generation that the machine has had, or 0 for a fork.
        has_reverted: Whether that generation has failed, so that the machine is back at earlier credentials.
        held_under: ClusterTarget.sequence when an operator last changed the machine by hand, or None.
        is_emulating: Whether the machine emulates the previous Kubernetes version.
        has_kubelet: Whether a kubelet has joined the cluster.
        os_version: The running slot's os_image.slot_version(), or "" if the operating system is not to be compared.
    """

    name: str
    role: str
    software: Software
    credentials: str
    last: Activation
    kept: Sequence[Software] = ()
    highest_generation: int = 0
    has_reverted: bool = False
    held_under: int | None = None
    is_emulating: bool = False
    has_kubelet: bool = False
    os_version: str = ""


class Bundles(NamedTuple):
    """The cluster's bundles that list a machine.

    Attributes:
        credentials: The current round of ClusterTarget.confirmed, or None.
        software: The bundle of ClusterTarget.build, or None. Unless the target is a rollback, it is the same round.
        missing: A part of `software` that neither the machine nor a control plane has, or "".
    """

    credentials: UpdateRound | None = None
    software: UpdateRound | None = None
    missing: str = ""


class Step(NamedTuple):
    """The machine's state after one activation.

    Attributes:
        software: The payload and the settings.
        credentials: Like LocalState.credentials.
        os_version: The operating system to change to, or "".
        new_os: The files of that system, or None if the other slot has them.
        goes_back: Whether the step undoes an update. It keeps the credentials, because newer ones may not work.
        is_optional: Whether the step only brings the credentials of a withdrawn build.
    """

    software: Software
    credentials: str
    os_version: str = ""
    new_os: SlotContent | None = None
    goes_back: bool = False
    is_optional: bool = False

    def changes_files(self, local: LocalState) -> bool:
        """Return whether more than the operating system changes."""
        return (self.software.digest, self.credentials) != (local.software.digest, local.credentials)


class Verdict(Enum):
    """The action that a machine takes."""

    RUN = auto()  # as it is
    WAIT = auto()  # for another plan
    INSTALL = auto()
    REFUSE = auto()


class Decision(NamedTuple):
    """The result of decide().

    Attributes:
        reason: Why the machine is not at the target, or "".
        step: Only for Verdict.INSTALL.
    """

    verdict: Verdict
    position: Position
    reason: str = ""
    step: Step | None = None


def decide(local: LocalState, target: ClusterTarget, bundles: Bundles, *, may_go_back: bool = True) -> Decision:
    """Return the machine's position and its next step. A machine that acts without a turn may not go back."""
    if local.highest_generation > target.confirmed.number and not _has_files(local, bundles):
        reason = f"it has generation {local.highest_generation}, which no plan has confirmed"
        if local.software.number < local.highest_generation:  # no rollback of the cluster repairs this machine
            reason += ", but runs older software. If that fails, install that generation with `sudo nodebake apply`"
        return Decision(Verdict.RUN, Position.AHEAD, reason)
    credentials = bundles.credentials.machines[local.name].node_files if bundles.credentials else local.credentials
    with_software = credentials
    if target.is_rollback and may_go_back and bundles.software:  # withdrawn credentials may not work, and come last
        is_older = local.highest_generation < target.build.number
        with_software = bundles.software.machines[local.name].node_files if is_older else local.credentials
    decision = _compare_software(local, target, bundles, with_software)
    if decision.step and decision.step.goes_back and (target.is_restored or not may_go_back):
        reason = f"{decision.reason}, and goes back only after a new plan: {REAPPLY}"
        decision = Decision(Verdict.RUN, Position.AHEAD, reason)
    if credentials != local.credentials and decision.verdict == Verdict.RUN:
        reason = f"it lacks the credentials, accounts and network of generation {target.confirmed.number}"
        step = Step(local.software, credentials, is_optional=target.is_rollback)
        decision = Decision(Verdict.INSTALL, Position.BEHIND, reason, step)
    may_be_older = local.has_reverted or local.highest_generation < target.confirmed.number
    if may_be_older and bundles.credentials is None and decision.position == Position.AT_TARGET:
        reason = f"it may lack the credentials of generation {target.confirmed.number} until the next update bundle"
        return Decision(Verdict.RUN, Position.UNKNOWN, reason)
    if decision.step and local.held_under is not None and local.held_under >= target.sequence:
        reason = f"it was changed by hand, and stays so until the next plan: {REAPPLY}"
        return Decision(Verdict.WAIT, decision.position, reason)
    return decision


def _has_files(local: LocalState, bundles: Bundles) -> bool:
    return bundles.credentials is not None and bundles.credentials.machines[local.name].node_files == local.credentials


def _compare_software(local: LocalState, target: ClusterTarget, bundles: Bundles, credentials: str) -> Decision:
    number = target.build.number
    step = _from_bundle(local, bundles.software) if bundles.software else _from_disk(local, target)
    if step and not step.changes_files(local) and not step.os_version:
        if bundles.software or local.software.number == number:
            return Decision(Verdict.RUN, Position.AT_TARGET)
        if local.role in ("worker", "load-balancer"):  # no bundle says whether later generations have changed them
            return Decision(Verdict.RUN, Position.UNKNOWN)
        step = None
    has_later_os = step is not None and not step.changes_files(local) and local.last.new_generation > number
    is_ahead = target.is_rollback and (local.software.number > number or has_later_os)
    position = Position.AHEAD if is_ahead else Position.BEHIND
    if step is None and is_ahead and target.build.bundle:  # no ISO of that generation exists for the machine
        reason = f"generation {number} does not list it, so it keeps its software until the next update"
        return Decision(Verdict.RUN, position, reason)
    if step is None or bundles.missing:
        lacking = bundles.missing or "its files"
        remedy = "Reinstall it from its ISO of that generation"
        if number > 1 and not target.build.bundle:
            remedy = f"Run `sudo nodebake update BUNDLE` with that generation's bundle. {remedy} only if there is none"
        return Decision(Verdict.RUN, position, f"the cluster lacks {lacking} of generation {number}. {remedy}")
    if target.is_rollback and step.os_version == local.last.previous_os_version:
        step = step._replace(new_os=None)
    if not is_ahead:
        reason = f"it has not installed generation {number} yet"
        return Decision(Verdict.INSTALL, position, reason, step._replace(credentials=credentials))
    if _has_outgrown(local, step.software):
        reason = (
            "cannot roll back the machine: its new minor version of Kubernetes or etcd has already stored data."
            f" To restore the backup from before the update, follow {paths.RUNBOOK}/roll-back.md"
        )
        return Decision(Verdict.REFUSE, position, reason)
    return Decision(Verdict.INSTALL, position, "it runs a withdrawn update", step._replace(goes_back=True))


def _has_outgrown(local: LocalState, old: Software) -> bool:
    new = local.software.components
    return versions.is_irreversible(local.role, old.components, new, is_emulating=local.is_emulating)


def _from_bundle(local: LocalState, manifest: UpdateRound) -> Step:
    software = Software(manifest.machines[local.name].node_files, manifest.generation.number, manifest.versions)
    new_os = manifest.new_os(local.name, local.os_version)
    return Step(software, local.credentials, new_os.version if new_os else "", new_os)


def _from_disk(local: LocalState, target: ClusterTarget) -> Step | None:
    """Return the machine's own files and slot from the time of a target without a bundle, if it still has them."""
    number = target.build.number
    earlier = sorted(local.kept, key=lambda kept: kept.number, reverse=True) if target.is_rollback else []
    # Files from before the target, such as an old ISO's, do not show that the target is out of reach.
    earlier = [kept for kept in earlier if kept.number == number or not _has_outgrown(local, kept)]
    software = next((candidate for candidate in (local.software, *earlier) if candidate.number <= number), None)
    if software is None:
        return None
    last = local.last
    os_version = last.way_back_os_version if local.os_version and last.new_generation > number else ""
    if os_version in ("", local.os_version):
        return Step(software, local.credentials)
    return Step(software, local.credentials, os_version) if os_version == last.previous_os_version else None


def without_a_turn(target: ClusterTarget | None, finished: UpdateRound) -> ClusterTarget:
    """Return the target for a machine that catches up with a finished round, which a rollback may have withdrawn."""
    plain = ClusterTarget.first(Build(finished.generation))
    number = finished.generation.number
    if target is None or target.last_finished is None or not target.sequence or number > target.confirmed.number:
        return plain
    builds = [build for build in (target.build, target.previous) if build]
    if any(build.generation.digest == finished.generation.digest for build in builds):
        return plain
    # Later targets without a bundle hide whether the round was withdrawn. The machine then keeps its own software.
    earlier = (build for build in (target.last_finished, target.previous) if build and build.number < number)
    return replace(plain, build=next(earlier, Build(Generation(0))))
