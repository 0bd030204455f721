"""Decide what a newly installed machine lacks, and give it the cluster's operating system.

A machine is new from its first boot until it has compared itself with the last finished update. It has no workloads
yet, so it restarts without a drain and without an assignment. All functions raise AgentError or OSError.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

from nodebake.protocol import paths
from nodebake.protocol.descent import Head, combine
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.update_round import SlotTarget

from ...content.client import Client
from ...content.index import FINISHED
from ...host import files, generations, slots
from ...host.system import System
from ...install import cluster_head, generation_store
from . import os_trial, prepare
from .offers import Offer

log = logging.getLogger(__name__)

_TRIAL_S = 1800  # from the start of the new system until the machine has reached a control plane again


def choose(system: System, name: str, offers: Sequence[Offer]) -> Offer | None:
    """Return the last finished update if the machine lacks a part of it. A later build or a fork lacks nothing."""
    finished = [offer for offer in offers if offer.entry == FINISHED]
    highest = generations.highest(system)
    if not finished or highest is None:
        return None
    offer = max(finished, key=lambda offer: offer.manifest.generation.number)
    head = combine([cluster_head.find(system), Head(offer.manifest.lineage)])
    is_one_line = head is not None and head.includes(highest.lineage) and head.includes(offer.manifest.lineage)
    if not is_one_line or highest.generation.number > offer.manifest.generation.number:
        return None
    return offer if lacks_files(system, name, offer) or _missing_os(system, name, offer) else None


def lacks_files(system: System, name: str, offer: Offer) -> bool:
    """Return whether the machine has neither installed the offer's node files, nor begun to install them."""
    newest = generation_store.newest(system)
    return newest is None or newest.digest != offer.manifest.machines[name].node_files


def is_changing(system: System) -> bool:
    """Return whether an activation has yet to replace files, change accounts or restart units."""
    is_linked = generation_store.current(system) == generation_store.newest(system)
    return not is_linked or bool(system.exists(paths.RESTART_MARKER))


def update_os(system: System, name: str, offer: Offer, control_planes: Sequence[Client]) -> None:
    """Restart into a trial of the offer's operating system, unless the machine runs it. Each version gets one trial."""
    _keep_os(system)
    current = slots.running(system)
    target = _missing_os(system, name, offer)
    if current is None or target is None:
        return
    if system.text(paths.NEW_MACHINE) == target.version and not system.exists(paths.REBOOT_PENDING):
        reason = os_trial.explain_fallback(system, current, target.files)
        raise UpdateError(f"cannot start the operating system {target.version}: {reason}")
    prepare.fetch_os(system, offer.manifest, target, control_planes)
    os_trial.request(system, current, target.files, _TRIAL_S)
    prepare.discard(system)
    system.path(paths.REBOOT_PENDING).touch()
    files.write_atomic(system.path(paths.NEW_MACHINE), target.version)
    os_trial.restart(system)


def finish(system: System) -> None:
    """Leave the machine to rollouts from now on."""
    if not system.exists(paths.NEW_MACHINE):
        return
    _keep_os(system)
    staged = generation_store.prepared(system)
    newest = generation_store.newest(system)
    if staged and newest and staged.digest == newest.digest:
        generation_store.discard_prepared(system)  # it has a second copy of the credentials
    system.path(paths.NEW_MACHINE).unlink(missing_ok=True)
    files.fsync(system.path(paths.NEW_MACHINE).parent)


def _missing_os(system: System, name: str, offer: Offer) -> SlotTarget | None:
    """Return the offer's operating system, if the machine runs another one and can get the image."""
    current = slots.running(system)
    target = offer.manifest.new_os(name, os_trial.running_version(system))
    if current is None or target is None or current.version == target.image.version:
        return target
    # No bundle carries the image from which the cluster was installed. This machine's image may be the newer one.
    if any(prepare.lacks(offer.source, part) for part in target.image.parts):
        log.warning("keeping the ISO's operating system: the cluster has no copy of %s", target.image.version)
        return None
    return target


def _keep_os(system: System) -> None:
    """End a trial. The finished rollout has proven the system, and this machine has reached the cluster with it."""
    if slots.is_on_trial(system):
        os_trial.accept(system)
        os_trial.update_loaders(system)
