"""Keep Nodebake 0.4 out of the cluster, because this version cannot work beside it.

The installed agent starts an update, so it knows nothing of this rule. But each machine runs the new agent's checks
before the operator sees the plan, and check_update() is one of them.
"""

from __future__ import annotations

import re

from nodebake.protocol import paths, versions
from nodebake.protocol.artifacts.payload import mount_point
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.updates.rollout import RolloutState
from nodebake.protocol.versions import NODEBAKE_VERSION, REQUIRED_NODEBAKE, is_too_old

from ..host import generations, last_rollout
from ..host.system import System
from . import changes
from .artifact import Artifact, Reason
from .store import generation_store

# Only control planes and etcd machines have facts with the version, but every agent has this line in this module.
_MODULE = "nodebake/protocol/versions.py"
_VERSION_LINE = re.compile(r'^NODEBAKE_VERSION = "(\d+\.\d+[\w.]*)"', re.MULTILINE)


def version_of(generation: Artifact | None) -> str:
    """Return the version of Nodebake in a generation's mounted layers, or "" if they are damaged or missing."""
    if generation is None:
        return ""
    for layer in generation.payload.layers:
        if line := _VERSION_LINE.search(generation.system.text(f"{mount_point(layer)}/{_MODULE}") or ""):
            return line[1]
    return ""


def check_update(system: System, artifact: Artifact, reason: Reason) -> None:
    """Raise InstallError if the machine runs Nodebake 0.4, or if a rollback of the offer would return to 0.4."""
    installed = version_of(generation_store.current(system))
    if not installed or _is_catching_up(system, artifact):
        return
    action = f"cannot update to Nodebake {NODEBAKE_VERSION}"
    if is_too_old(installed):
        raise InstallError(
            ExitCode.UNSAFE_VERSION,
            f"{action}: this machine runs Nodebake {installed}",
            f"Update to Nodebake {REQUIRED_NODEBAKE} first, and finish that update. If the other machines have"
            " finished it, install this machine from its newest ISO",
        )
    brings_new_release = reason == Reason.UPDATE and versions.distance(installed, NODEBAKE_VERSION) > 0
    if brings_new_release and is_too_old(earlier := _offered_rollback_generation(system)):
        raise InstallError(
            ExitCode.UNSAFE_VERSION,
            f"{action}: a rollback would return to Nodebake {earlier}, because the last update has not finished"
            " or its workloads are not stable",
            f"Finish the update to Nodebake {REQUIRED_NODEBAKE} first. To accept a workload as it is, add:"
            " --accept-unstable NAMESPACE/NAME",
        )
    # After a failure, the installed agent restores the machine, and that of 0.5 would leave the kubelet's new state.
    if brings_new_release and versions.minor(installed) == "0.5" and changes.outdated_kubelet_state(system, artifact):
        raise InstallError(
            ExitCode.UNSAFE_VERSION,
            f"{action}: the update also changes the kubelet's CPU or memory manager, which Nodebake 0.5 cannot undo",
            "Build this update with the previous kubelet.config, and change that setting with the next update",
        )


def check_rollback(version: str) -> None:
    """Raise InstallError if a rollback would return to Nodebake 0.4. `version` is that of its destination, or ""."""
    if is_too_old(version):
        raise InstallError(
            ExitCode.UNSAFE_VERSION,
            f"cannot roll back: Nodebake {NODEBAKE_VERSION} cannot return to Nodebake {version}",
            "To undo a change, revert it in the cluster file, and update the cluster",
        )


def _is_catching_up(system: System, artifact: Artifact) -> bool:
    """Return whether the machine only follows its cluster: it is new, or has missed a confirmed update.

    A refusal would keep such a machine at 0.4, and would keep a lost site from being restored with old ISOs.
    """
    target = generations.record(system).target
    offered = generations.running(artifact.node_files)
    is_confirmed = target is not None and offered is not None and offered.number <= target.confirmed.number
    return is_confirmed or bool(system.exists(paths.NEW_MACHINE))


def _offered_rollback_generation(system: System) -> str:
    """Return the version to which a rollback of the offered update would return, or "" if the machine lacks it."""
    rollout = last_rollout.read(system)
    if rollout is None or rollout.state != RolloutState.OFFERED or rollout.target is None:
        return ""
    rollback_build = rollout.target.rollback_build
    for generation in generation_store.earlier(system):
        if rollback_build and generations.running(generation.node_files) == rollback_build.generation:
            return version_of(generation)
    return ""
