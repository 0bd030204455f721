"""Read the facts from which convergence.py decides."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from nodebake.protocol import paths, versions
from nodebake.protocol.updates.ancestry import Relation, relation
from nodebake.protocol.updates.update_round import UpdateRound

from ...host import generations
from ...host.identity import Machine
from ...host.system import System
from ...install import rollback
from ...install.checks import version_check
from ...install.store import generation_store
from . import activation, os_trial
from .convergence import LocalState, Software


def read(system: System, machine: Machine, manifest: UpdateRound | None = None) -> LocalState:
    """Return the machine's state. The cluster's newest manifest reveals a fork. Raise UpdateError or OSError."""
    digest = generation_store.installed_digest(system)
    highest = generations.highest(system)
    if highest and manifest and relation(highest.lineage, manifest.lineage) == Relation.FORK:
        highest = None
    installed = generations.of_node_files(system)
    return LocalState(
        name=machine.node,
        role=machine.role,
        software=_software(system, digest),
        credentials=rollback.credentials_digest(system) or digest,
        last=activation.load(system),
        kept=tuple(_kept(system)),
        highest_generation=highest.generation.number if highest else 0,
        has_reverted=bool(highest and installed and installed.generation.number < highest.generation.number),
        held_under=generations.held_under(system),
        is_emulating=bool(version_check.emulated_version(system)),
        has_kubelet=system.path(paths.KUBELET_CERTIFICATE).exists(),
        os_version=os_trial.running_version(system),
    )


def _software(node_files: System, digest: str) -> Software:
    running = generations.running(node_files)
    return Software(digest, running.number if running else 0, versions.installed(node_files.path(paths.VERSIONS)))


def _kept(system: System) -> Iterator[Software]:
    for generation in generation_store.earlier(system):
        with suppress(OSError, ValueError):  # damaged files must not stop an update
            yield _software(generation.node_files, generation.digest)
