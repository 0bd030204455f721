"""The input of a plan: the command's options, and the change of the target that the command proposes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from nodebake.protocol import paths
from nodebake.protocol.updates.target import ClusterTarget
from nodebake.protocol.updates.update_round import UpdateRound

from ...host import identity
from ...host.system import System
from ...kube import api_servers
from .fast_forward import FastForward


@dataclass(frozen=True)
class Options:
    """The options of these commands.

    Attributes:
        dry_run: Distribute and check the bundle, but update no machine.
        yes: Start without asking.
        batch_percent: Percentage of the workers that activate the update at the same time.
        timeout: Seconds in which a machine has to become healthy.
        canary_time: Seconds for which the canary has to stay healthy.
        absent: The machines other than workers that may be offline.
        accepted_losses: Names of the CustomResourceDefinitions that may lose fields or stored versions.
        accepted_workloads: NAMESPACE/NAME of the unstable workloads that do not hold back the rollback generation.
        reinstalled: The namespaces whose missing applications may be installed from scratch.
        with_data: A rollback returns the data of the claims that the update has changed.
        omitted_claims: NAMESPACE/CLAIM of the claims that keep their present data nevertheless.
    """

    dry_run: bool
    yes: bool
    batch_percent: int
    timeout: int
    canary_time: int
    absent: Sequence[str] = ()
    accepted_losses: Sequence[str] = ()
    accepted_workloads: Sequence[str] = ()
    reinstalled: Sequence[str] = ()
    with_data: bool = False
    omitted_claims: Sequence[str] = ()

    def has_peers(self, system: System) -> bool:
        """Return False if the operator has declared all other control planes offline."""
        names = {server.name for server in api_servers.listed(system.text(paths.API_SERVERS) or "")}
        return bool(names - {identity.identity(system).node, *self.absent})


@dataclass(frozen=True)
class Proposal:
    """A change of the target.

    Attributes:
        rounds: Digest -> manifest for the rounds of the newest confirmed bundle that the cluster has to go through.
        objects: Path -> content of a control plane's node files with the target's objects, or None.
        changes: The first lines of the plan.
        fast_forward: Only for a bundle that the operator has brought.
    """

    target: ClusterTarget
    rounds: Mapping[str, UpdateRound]
    objects: Mapping[str, bytes] | None
    changes: Sequence[str]
    warnings: Sequence[str] = ()
    fast_forward: FastForward | None = None
