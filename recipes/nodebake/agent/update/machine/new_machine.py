"""Decide what a newly installed machine lacks, and give it the cluster's operating system.

A machine is new from its first boot until it has compared itself with the last finished update. It has no workloads
yet, so it restarts without a drain and without an assignment. All functions raise AgentError or OSError.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from nodebake.protocol import paths
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.updates.ancestry import Head, combine
from nodebake.protocol.updates.generation import Generation
from nodebake.protocol.updates.target import latest

from ...content.client import Client
from ...content.index import FINISHED
from ...host import files, generations, slots
from ...host.identity import Machine
from ...host.system import System
from ...install import generation_record, rollback
from ...install.store import generation_store
from . import activation, convergence, local_state, os_trial, prepare
from .convergence import Bundles, LocalState, Step
from .offers import Offer

log = logging.getLogger(__name__)

_TRIAL_S = 1800  # from the start of the new system until the machine has reached a control plane again


class Installation(NamedTuple):
    """A step that a machine takes without a turn.

    Attributes:
        generation: The generation whose software the machine gets, or else whose credentials.
        local: The machine, as it is once a running installation has finished.
    """

    generation: Generation
    local: LocalState
    step: Step
    bundles: Bundles


def choose(system: System, machine: Machine, offers: Sequence[Offer]) -> Installation | None:
    """Return what a new machine lacks of the last finished update. A later build or a fork lacks nothing."""
    finished = [offer for offer in offers if offer.entry == FINISHED]
    highest = generations.highest(system)
    if not finished or highest is None:
        return None
    offer = max(finished, key=lambda offer: offer.manifest.generation.number)
    head = combine([generation_record.find_newest(system), Head(offer.manifest.lineage)])
    is_one_line = head is not None and head.includes(highest.lineage) and head.includes(offer.manifest.lineage)
    if not is_one_line or highest.generation.number > offer.manifest.generation.number:
        return None
    return plan(system, machine, offer, offers)


def plan(system: System, machine: Machine, offer: Offer, offers: Sequence[Offer]) -> Installation | None:
    """Return what the machine lacks of one offer. If a rollback has withdrawn it, another offer has the software."""
    # A control plane's target comes from etcd, unlike an offer's.
    recorded = generations.record(system).target if machine.role == "control-plane" else None
    target = convergence.without_a_turn(recorded or latest(other.target for other in offers), offer.manifest)
    software = next((other for other in (offer, *offers) if other.manifest.generation == target.build.generation), None)
    local = replace(local_state.read(system, machine), highest_generation=0, held_under=None)
    if newest := generation_store.newest(system):
        credentials = rollback.credentials_digest(newest.node_files) or newest.digest
        local = replace(local, software=local.software._replace(digest=newest.digest), credentials=credentials)
    if not (software and _can_change_os(system, machine.node, software)):
        local = replace(local, os_version="")
    bundles = Bundles(offer.manifest, software.manifest if software else None)
    step = convergence.decide(local, target, bundles, may_go_back=False).step
    generation = target.build.generation if software else offer.manifest.generation
    return Installation(generation, local, step, bundles) if step else None


def is_changing(system: System) -> bool:
    """Return whether an activation has yet to replace files, change accounts or restart units."""
    is_linked = generation_store.current(system) == generation_store.newest(system)
    return not is_linked or bool(system.exists(paths.RESTART_MARKER))


def update_os(system: System, installation: Installation, control_planes: Sequence[Client]) -> None:
    """Restart into a trial of the step's operating system, if it has one. Each version gets one trial."""
    _keep_os(system)
    current = slots.running(system)
    new_os = installation.step.new_os
    manifest = installation.bundles.software
    if current is None or new_os is None or manifest is None:
        return
    if system.text(paths.NEW_MACHINE) == new_os.version and not system.exists(paths.REBOOT_PENDING):
        reason = os_trial.explain_fallback(system, current, new_os.files)
        raise UpdateError(f"cannot start the operating system {new_os.version}: {reason}")
    prepare.fetch_os(system, manifest, new_os, control_planes)
    activation.record_new_slot(system, manifest.generation.number)
    os_trial.request(system, current, new_os.files, _TRIAL_S)
    prepare.discard(system)
    system.path(paths.REBOOT_PENDING).touch()
    files.write_atomic(system.path(paths.NEW_MACHINE), new_os.version)
    os_trial.restart(system)


def finish(system: System) -> None:
    """Leave the machine to rollouts from now on."""
    if not system.exists(paths.NEW_MACHINE):
        return
    _keep_os(system)
    if generation_store.has_activated_prepared(system):
        generation_store.discard_prepared(system)  # it has a second copy of the credentials
    system.path(paths.NEW_MACHINE).unlink(missing_ok=True)
    files.fsync(system.path(paths.NEW_MACHINE).parent)


def _can_change_os(system: System, name: str, offer: Offer) -> bool:
    """Return whether the machine is new, and can get the offer's operating system."""
    current = slots.running(system)
    new_os = offer.manifest.new_os(name, os_trial.running_version(system))
    if current is None or new_os is None or not system.exists(paths.NEW_MACHINE):
        return False
    if system.exists(paths.SITE_RESTORE):  # a restart would end that command, whose last step updates the system
        return False
    # No bundle carries the image from which the cluster was installed. This machine's image may be the newer one.
    parts = () if current.version == new_os.image.version else new_os.image.parts
    if any(prepare.lacks(offer.source, part) for part in parts):
        log.warning("keeping the ISO's operating system: the cluster has no copy of %s", new_os.image.version)
        return False
    return True


def _keep_os(system: System) -> None:
    """End a trial. The finished rollout has proven the system, and this machine has reached the cluster with it."""
    if slots.is_on_trial(system):
        os_trial.accept(system)
        os_trial.update_loaders(system)
