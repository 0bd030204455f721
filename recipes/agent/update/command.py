"""Implement `nodebake update FILE`, `pause`, `continue` and `back` on a control plane.

All functions raise UpdateError, EtcdError, ApiError or OSError.
"""

from __future__ import annotations

import sys
import tempfile
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from ..content.client import Client
from ..content.store import parse_entries
from ..etcd import backups
from ..host import identity
from ..host.system import System
from ..kube.client import ApiError
from ..protocol import rotation, versions
from ..protocol.errors import UpdateError
from ..protocol.manifest import Manifest, title
from ..protocol.rollout import PAUSED, MachineReport, Rollout
from . import coordinator, preflight, progress, switch
from .bundle import Bundle
from .rollout_configmap import RolloutConfigMap
from .scheduler import abbreviate

Say = Callable[[str], None]
_NOT_STARTED = "checked, but not started"


@dataclass(frozen=True)
class Options:
    """The arguments of `nodebake update`."""

    file: str
    dry_run: bool
    yes: bool
    wave: int
    timeout: int


def run(options: Options, content: Client, say: Say) -> bool:
    """Run the command. Return whether it has succeeded."""
    with tempfile.TemporaryDirectory(dir="/run") as folder:
        record = RolloutConfigMap(Path(folder))
        try:
            earlier = record.read()
        except (ApiError, OSError) as error:
            raise UpdateError(
                "the API server does not answer, or etcd has no majority. See: nodebake status"
            ) from error
        if options.file in ("pause", "continue", "back"):
            say(_change(record, partial(_steer, options.file, content)).message)
            return True
        with Path(options.file).open("rb") as file:
            carried = Bundle(file)
            _check_order(carried.manifest, earlier)
            rounds = _remaining_rounds(carried, earlier)
            warnings = preflight.check_cluster(record.api, carried.manifest, has_new_keys=len(rounds) > 1)
            _distribute(carried, content, say)
        started = _start(rounds, record, content, options, warnings, say)
    return started is None or progress.follow(started, say)


def _change(record: RolloutConfigMap, change: Callable[[Rollout | None], Rollout]) -> Rollout:
    while not record.write(orders := change(record.read())):
        time.sleep(0.2)
    return orders


def _steer(word: str, content: Client, orders: Rollout | None) -> Rollout:
    if orders is None or orders.mode == "prepare":
        raise UpdateError("no update has been started. Start one: sudo nodebake update FILE")
    if word == "pause":
        return replace(orders, halt=PAUSED, message="pausing: no further machine gets its turn")
    again = replace(orders, attempt=orders.attempt + 1, halt="", is_tried=False, is_finished=False)
    if word == "continue":
        return replace(again, message="continuing")
    if orders.round > 1 or rotation.step_of(orders.keys) == "use":
        raise UpdateError("the new keys are in use. Bring a corrected file: doit update include=all")
    if "finish" in orders.turns.values() or any(
        report.is_final for report in coordinator.reports(content, orders).values()
    ):
        raise UpdateError("a new minor version has stored data. See /opt/nodebake/runbook/update-the-cluster.md")
    return replace(again, mode="back", message="going back to the previous payloads")


def _check_order(update: Manifest, earlier: Rollout | None) -> None:
    if earlier is not None and earlier.is_running:
        raise UpdateError(f"the {title(earlier.serial)} is running. Wait for it, or first: sudo nodebake update pause")
    machine = identity.identity(System())
    latest = earlier.serial if earlier and earlier.mode != "prepare" else 0
    if update.serial < max(latest, switch.load().serial) or update.generation < (machine.generation or 0):
        raise UpdateError("the file is older than what the cluster has had. Build it again: doit update")
    if machine.node not in update.machines:
        raise UpdateError(f"the file does not list {machine.node}. Run this command on a control plane that stays")


def _state_of_keys(earlier: Rollout | None) -> tuple[int, int]:
    """Return Keys.number of the last round that any machine may have begun, and of the last one that has ended."""
    installed = rotation.read()
    if earlier is None:
        return installed.number, installed.number if installed.step == "retire" else 0
    return max(installed.number, earlier.keys), earlier.keys_done


def _remaining_rounds(carried: Bundle, earlier: Rollout | None) -> dict[str, Manifest]:
    """Return the file's rounds from the one that the cluster has begun last."""
    begun, done = _state_of_keys(earlier)
    rounds = {digest: update for digest, update in carried.rounds().items() if update.keys.number >= begun}
    if not rounds:
        raise UpdateError(rotation.OUTDATED)
    first = next(iter(rounds.values())).keys
    if first.number > begun > done:
        raise UpdateError(rotation.UNFINISHED)
    if reason := first.refusal(rotation.read()):
        raise UpdateError(reason)
    return rounds


def _distribute(carried: Bundle, content: Client, say: Say) -> None:
    update = carried.manifest
    entries = parse_entries(content.send("GET", "/entries"))
    if update.sizes.keys() - {digest for entry in entries.values() for digest in entry.blobs} - set(update.included):
        raise UpdateError("the file needs payloads of an earlier one. Bring that first, or: doit update include=all")
    say(f"verifying the {title(update.serial)}: {sum(update.sizes[digest] for digest in update.included) / 1e6:.0f} MB")
    for digest in update.included:
        deque(carried.parts(digest), maxlen=0)
    say("copying it to the control planes")
    for digest in update.included:
        content.send("PUT", f"/blobs/{digest}", carried.parts(digest))
    content.send("PUT", f"/blobs/{carried.digest}", carried.signed)
    content.call("PUT", "/entries/update/offered?spread=yes", [carried.digest, *update.sizes])


def _start(
    rounds: Mapping[str, Manifest],
    record: RolloutConfigMap,
    content: Client,
    options: Options,
    warnings: list[str],
    say: Say,
) -> Rollout | None:
    """Let the machines prepare, show the plan, and start. Return the orders, or None after a dry run."""
    first = next(iter(rounds))
    last = list(rounds)[-1]
    update = rounds[first]
    offer = Rollout(first, update.serial, time.time(), options.wave, options.timeout)
    offer = replace(offer, rounds=list(rounds), leader=identity.identity(System()).node)
    while True:
        _check_order(update, earlier := record.read())
        begun, done = _state_of_keys(earlier)
        if record.write(offer := replace(offer, keys=begun, keys_done=done)):
            break

    def ours(orders: Rollout | None) -> Rollout:
        if orders is None or (orders.started, orders.mode) != (offer.started, "prepare"):
            raise UpdateError("another administrator has submitted another file. See: nodebake update")
        return orders

    try:
        reports = _wait_prepared(lambda: coordinator.reports(content, ours(record.read())), say)
        preflight.check_machines(update, reports)
        plan = [*_plan_of_keys(list(rounds.values())), *_plan(update, reports, options.wave)]
        say("\n".join([*plan, *(f"warning: {warning}" for warning in warnings)]))
        if options.dry_run:
            say("The checks have passed. No machine was switched.")
            return None
        if not options.yes and not _confirmed():
            raise UpdateError("it was not confirmed. Answer y, or add --yes")
        say(f"etcd is backed up in {backups.create(identity.environment(System()))}")
        content.call("PUT", "/entries/update/started?spread=yes", [last, *rounds[last].sizes])
        return _change(
            record, lambda orders: replace(ours(orders), mode="forward", keys=update.keys.number, message="starting")
        )
    finally:  # unless it has started: machines that are still off follow the earlier update again
        withdrawn = (
            earlier
            if earlier and earlier.mode != "prepare"
            else replace(offer, halt=_NOT_STARTED, message=_NOT_STARTED)
        )
        with suppress(UpdateError, ApiError, OSError):
            _change(record, lambda orders: replace(withdrawn, leader=ours(orders).leader))


def _confirmed() -> bool:
    print("Start? [y/N] ", end="", flush=True)
    return sys.stdin.readline().strip().lower() in ("y", "yes")


def _wait_prepared(read: Callable[[], dict[str, MachineReport]], say: Say) -> dict[str, MachineReport]:
    printed = ""
    while True:
        reports = read()
        busy = [name for name, report in reports.items() if report.phase in ("preparing", "switching")]
        if not busy:
            return reports
        line = f"fetching and checking: {abbreviate(busy)} {max(reports[name].reason for name in busy)}".rstrip()
        if line != printed:
            say(printed := line)
        time.sleep(2)


def _plan_of_keys(rounds: list[Manifest]) -> list[str]:
    kinds = dict.fromkeys(kind for update in rounds[:-1] for kind in update.keys.kinds)
    return [f"new keys: {', '.join(kinds)}. That takes {len(rounds)} rounds, and this is the first:"] if kinds else []


def _plan(update: Manifest, reports: Mapping[str, MachineReport], wave: int) -> list[str]:
    old = versions.installed()
    new = update.versions
    lines = [f"{name}: {old[name]} -> {new[name]}" for name in versions.COMPONENTS if old[name] != new[name]]
    changing = [name for name, report in reports.items() if report.phase in ("ready", "emulating", "stale")]
    groups = {
        "one at a time": [name for name in changing if update.machines[name].role != "worker"],
        f"then one alone, and {wave}% at a time": [name for name in changing if update.machines[name].role == "worker"],
        "drained first": [name for name in changing if reports[name].needs_drain],
        "off, and updated when they are on": [name for name in reports if reports[name].phase in ("off", "lost")],
        "unchanged": [name for name in reports if reports[name].phase in ("done", "skipped")],
    }
    return lines + [f"{text}: {abbreviate(names)}" for text, names in groups.items() if names]
