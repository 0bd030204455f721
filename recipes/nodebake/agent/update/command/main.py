"""Implement `nodebake update BUNDLE`, `pause`, `resume`, `rollback` and `abort`, and `nodebake reboot`.

The commands print their progress to standard output. All of them raise AgentError or OSError.
"""

from __future__ import annotations

import hashlib
import logging
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from nodebake.protocol import descent, paths, rotation
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.rollout import PAUSED_STATES, Assignment, MachineReport, Phase, Rollout, RolloutState
from nodebake.protocol.rotation import RotationStep
from nodebake.protocol.update_round import UpdateRound, title

from ...content.client import Client
from ...content.index import REBOOT, ROLLED_BACK
from ...etcd import backups
from ...host import identity
from ...host.system import System
from ...kube.backoff import RetryLoop
from ...kube.client import ApiError
from .. import progress
from ..bundle import Bundle
from ..coordinator import drain, transitions
from ..coordinator import main as coordinator
from ..coordinator.rollout_configmap import RolloutConfigMap
from ..machine import prepare
from ..progress import abbreviate
from . import machine_list, plan, preflight, removal_plan
from .fast_forward import FastForward
from .removal_plan import RemovalPlan

log = logging.getLogger(__name__)

_NOT_STARTED = "the machines were checked, but the rollout was not started"
_RETRY_S = 60


@dataclass(frozen=True)
class Options:
    """The options of `nodebake update BUNDLE` and `nodebake reboot`.

    Attributes:
        dry_run: Distribute and check the bundle, but update no machine.
        yes: Start without asking.
        batch_percent: Percentage of the workers that activate the update at the same time.
        timeout: Seconds in which a machine has to become healthy.
        canary_time: Seconds for which the canary has to stay healthy.
    """

    dry_run: bool
    yes: bool
    batch_percent: int
    timeout: int
    canary_time: int


def start(system: System, bundle_path: Path, content: Client, options: Options) -> bool:
    """Check and distribute an update bundle, start the rollout, and print its progress until it ends.

    Args:
        bundle_path: The file or device with the bundle.
        content: Client for this control plane's content service.
        options: The operator's options.

    Returns:
        Whether the rollout, or the dry run, has succeeded.
    """
    with _connect(system) as (config_map, previous):
        with bundle_path.open("rb") as file:
            bundle = Bundle(system, file)
            fast_forward = FastForward(system, bundle)
            _check_may_start(system, bundle.manifest, previous)
            rounds = _remaining_rounds(system, bundle, previous)
            node = identity.identity(system).node
            changes = fast_forward.plan(next(iter(rounds.values())), node)
            warnings = preflight.check_cluster(system, config_map.api, bundle.manifest, has_new_keys=len(rounds) > 1)
            _distribute(bundle, content)
            warnings += _thin_media_warnings(bundle.manifest, content)
            removals = removal_plan.create(system, bundle, next(iter(rounds.values())), node)
        with _offer(system, config_map, rounds, options) as offer:
            reports = _wait_until_prepared(config_map, content, offer)
            preflight.check_machines(rounds[offer.manifest], reports)
            warnings += preflight.reboot_warnings(config_map.api, rounds[offer.manifest], reports, node)
            lines = plan.describe(system, list(rounds.values()), reports, options.batch_percent, warnings)
            print(*changes, *lines, *removals.lines, sep="\n")
            if options.dry_run:
                print("The checks have passed. This was a dry run, so no machine was updated.")
                return True
            typed_id = _ask(descent.PROMPT) if fast_forward.id_to_type else ""
            if not (options.yes or fast_forward.id_to_type):
                _ask_for_confirmation("start the update")
            _require_offer(config_map.read(), offer)
            fast_forward.commit(typed_id)
            rollout = _begin_rollout(system, config_map, content, offer, rounds, removals)
    if not progress.follow(system, rollout):
        return False
    print(f"For a smaller bundle next time, run on the build host: doit update since={rollout.generation}")
    return True


def reboot(system: System, content: Client, options: Options) -> bool:
    """Restart all machines in the order of an update, and print the progress. Otherwise like start()."""
    action = "restart the machines"
    manifest = machine_list.read(system)
    blob = manifest.as_manifest().encode()
    digest = hashlib.sha256(blob).hexdigest()
    with _connect(system) as (config_map, previous):
        _check_may_reboot(previous)
        content.send("PUT", f"/blobs/{digest}", blob)
        content.call("PUT", f"/entries/{REBOOT}?spread=yes", [digest])
        with _offer(system, config_map, {digest: manifest}, options, is_reboot=True) as offer:
            reports = _wait_until_prepared(config_map, content, offer)
            preflight.check_machines(manifest, reports, action)
            warnings = list(preflight.reboot_warnings(config_map.api, manifest, reports, offer.leader))
            print(*plan.describe_reboot(manifest, reports, options.batch_percent, warnings), sep="\n")
            if options.dry_run:
                print("The checks have passed. This was a dry run, so no machine was restarted.")
                return True
            if not options.yes:
                _ask_for_confirmation(action)
            rollout = _modify(
                config_map, lambda stored: transitions.start(_require_offer(stored, offer), offer.keys_begun)
            )
    return progress.follow(system, rollout)


def pause(system: System) -> None:
    """Give no further assignments. Machines that are activating the update go on."""
    _change_rollout(system, transitions.pause)


def resume(system: System, *, force: bool) -> None:
    """Continue a paused rollout. Machines that failed try again. `force` overrides blocked drains or objects."""
    _change_rollout(system, partial(transitions.resume, force=force))


def roll_back(system: System, content: Client) -> None:
    """Return all machines to their previous versions, unless the update has become irreversible."""

    def begin(rollout: Rollout) -> Rollout:
        rolling_back = transitions.roll_back(rollout, coordinator.fetch_reports(content, rollout).values())
        content.call("PUT", f"/entries/{ROLLED_BACK}{rollout.manifest}", [rollout.manifest])
        return rolling_back

    _change_rollout(system, begin)


def abort(system: System) -> None:
    """End the rollout, and uncordon its Nodes. This needs only the API server: no coordinator and no update bundle."""
    aborted = _change_rollout(system, transitions.abort)
    with _connect(system) as (config_map, _):
        for name in aborted.assigned(Assignment.RELEASE):
            try:
                drain.release(config_map.api, name, f"aborted: {aborted.title}")
            except (ApiError, OSError) as error:
                log.warning("cannot uncordon the Node %s: %s. Run: kubectl uncordon %s", name, error, name)
        while (stored := config_map.read()) and stored.state == RolloutState.ABORTED and stored.assignments:
            config_map.write(replace(stored, assignments={}))


@contextmanager
def _connect(system: System) -> Iterator[tuple[RolloutConfigMap, Rollout | None]]:
    """Yield the rollout's ConfigMap, and the rollout that it contains now."""
    with tempfile.TemporaryDirectory(dir=system.path("/run")) as folder:
        config_map = RolloutConfigMap(system, Path(folder))
        try:
            rollout = config_map.read()
        except (ApiError, OSError) as error:
            log.debug("cannot read the rollout's ConfigMap: %s", error)
            raise UpdateError(
                "cannot read the state of the rollout: the API server does not answer, or etcd has no majority",
                "To find the cause, run on each control plane: sudo nodebake status",
            ) from error
        yield config_map, rollout


def _modify(config_map: RolloutConfigMap, change: Callable[[Rollout | None], Rollout]) -> Rollout:
    """Apply a change to the stored rollout, and return the result. Repeat if another writer was faster."""
    while True:
        if stored := config_map.write(change(config_map.read())):
            return stored
        time.sleep(0.2)


def _change_rollout(system: System, change: Callable[[Rollout], Rollout]) -> Rollout:
    def change_if_present(rollout: Rollout | None) -> Rollout:
        if rollout is None:
            raise UpdateError(
                "cannot change the rollout: no update has been started",
                "To start an update, run on a control plane: sudo nodebake update BUNDLE",
            )
        return change(rollout)

    with _connect(system) as (config_map, _):
        changed = _modify(config_map, change_if_present)
    print(changed.message)
    return changed


def _check_may_start(system: System, manifest: UpdateRound, previous: Rollout | None) -> None:
    if previous is not None and previous.is_running:
        raise UpdateError(
            f"cannot start another update: the {previous.title} is running",
            "Wait until that update has finished, or abort it first: sudo nodebake update abort",
        )
    machine = identity.identity(system)
    if machine.node not in manifest.machines:
        raise UpdateError(
            f"cannot start the update on {machine.node}: the update bundle does not list this machine",
            "Run this command on a control plane that stays in the cluster",
        )


def _check_may_reboot(previous: Rollout | None) -> None:
    if previous is not None and (previous.is_running or previous.state in PAUSED_STATES):
        raise UpdateError(
            f"cannot restart the machines: the {previous.title} has not finished",
            "Let that rollout finish, or abort it first: sudo nodebake update abort",
        )


def _key_progress(system: System, previous: Rollout | None) -> tuple[int, int]:
    """Return Keys.number of the last round that any machine may have begun, and of the last finished round."""
    installed = rotation.read(system.path(paths.KEY_STATE))
    if previous is not None and previous.keys_begun:
        return max(installed.number, previous.keys_begun), previous.keys_finished
    finished = installed.number if installed.step == RotationStep.RETIRE else 0
    return installed.number, finished


def _remaining_rounds(system: System, bundle: Bundle, previous: Rollout | None) -> dict[str, UpdateRound]:
    """Return digest -> manifest for the bundle's rounds, from the round that the cluster has begun last."""
    begun, finished = _key_progress(system, previous)
    rounds = {digest: manifest for digest, manifest in bundle.rounds().items() if manifest.keys.number >= begun}
    if not rounds:
        raise rotation.OutdatedKeysError
    first_keys = next(iter(rounds.values())).keys
    if first_keys.number > begun > finished or first_keys.number > begun + 1:
        raise rotation.UnfinishedRotationError(bundle.manifest.incomplete_remedy)
    if error := first_keys.refusal(rotation.read(system.path(paths.KEY_STATE))):
        raise error
    return rounds


def _distribute(bundle: Bundle, content: Client) -> None:
    """Verify the bundle's blobs, and copy them to all control planes."""
    manifest = bundle.manifest
    sizes = {part.digest: part.size for part in manifest.included}
    print(f"verifying the {title(manifest.generation.number)}: {sum(sizes.values()) / 1e6:.1f} MB")
    for part in manifest.included:
        bundle.archive.check(part)
    print("copying the update bundle to all control planes")
    content = content.waiting_for(sum(sizes.values()))
    content.call("POST", "/room", sizes)
    for part in manifest.included:
        content.send("PUT", f"/blobs/{part.digest}", bundle.archive.read(part))
    content.send("PUT", f"/blobs/{bundle.digest}", bundle.signed_manifest)
    content.call("PUT", "/entries/update/offered?spread=yes", [bundle.digest, *_blobs(manifest, content)])


def _thin_media_warnings(manifest: UpdateRound, content: Client) -> Iterator[str]:
    """Name what new machines could not download. A reinstalled control plane may have lost its copy of payloads.iso."""
    parts = {part for name in manifest.served for part in manifest.payloads[name].parts} - set(manifest.included)
    if names := sorted(part.name for part in parts if prepare.lacks(content, part)):
        yield (
            f"cannot install machines from thin media: the bundle and this control plane lack {abbreviate(names)}."
            " Update the cluster with a full bundle. Build it on the build host: doit update include=all"
        )


def _blobs(manifest: UpdateRound, content: Client) -> list[str]:
    """Return the update's blobs that the bundle or the control planes have. Machines have the other ones already."""
    return sorted((manifest.digests & content.stored_blobs()) | {part.digest for part in manifest.included})


@contextmanager
def _offer(
    system: System,
    config_map: RolloutConfigMap,
    rounds: Mapping[str, UpdateRound],
    options: Options,
    *,
    is_reboot: bool = False,
) -> Iterator[Rollout]:
    """Store a rollout in which machines only prepare, and yield it. Withdraw it afterwards unless it has started."""
    digest = next(iter(rounds))
    manifest = list(rounds.values())[-1]
    offer = Rollout(
        manifest=digest,
        generation=manifest.generation.number,
        started=time.time(),
        batch_percent=options.batch_percent,
        timeout=options.timeout,
        canary_time=options.canary_time,
        rounds=tuple(rounds),
        leader=identity.identity(system).node,
        is_reboot=is_reboot,
    )
    if is_reboot:
        offer = replace(offer, message="waiting for the machines' reports, and for the confirmation")
    while True:
        previous = config_map.read()
        if is_reboot:
            _check_may_reboot(previous)
            offer = replace(offer, suspended=transitions.still_needed(previous))
        else:
            _check_may_start(system, manifest, previous)
        begun, finished = _key_progress(system, previous)
        offer = replace(offer, keys_begun=begun, keys_finished=finished)
        if stored := config_map.write(offer):
            break
    try:
        yield stored
    finally:
        _withdraw(config_map, offer, previous)


def _withdraw(config_map: RolloutConfigMap, offer: Rollout, previous: Rollout | None) -> None:
    """Put the previous rollout back if the offer is still stored, so that offline machines can follow it later."""
    if previous is not None and (previous.is_started or previous.suspended):
        restored = previous
    else:
        restored = transitions.abort(offer, _NOT_STARTED)
    with suppress(UpdateError, ApiError, OSError):
        _modify(config_map, lambda stored: replace(restored, leader=_require_offer(stored, offer).leader))


def _require_offer(stored: Rollout | None, offer: Rollout) -> Rollout:
    """Return the stored rollout if it is still this command's offer. Otherwise raise UpdateError."""
    if stored is None or stored.started != offer.started:
        raise UpdateError(
            "cannot start the update: another administrator has submitted an update bundle in the meantime",
            "To see the state of that update, run: nodebake update",
        )
    if stored.state != RolloutState.OFFERED:
        raise UpdateError(f"cannot start the update: {stored.message}")
    return stored


def _wait_until_prepared(config_map: RolloutConfigMap, content: Client, offer: Rollout) -> dict[str, MachineReport]:
    task = "report" if offer.is_reboot else "download and check the update"
    last_line = ""
    while True:
        reports = _fetch_reports(config_map, content, offer)
        busy = [name for name, report in reports.items() if report.phase in (Phase.PREPARING, Phase.ACTIVATING)]
        if not busy:
            return reports
        line = f"waiting for machines to {task}: {abbreviate(busy)}"
        if delayed := next((name for name in busy if reports[name].reason), None):
            line += f" ({delayed}: {reports[delayed].reason})"
        if line != last_line:
            print(line)
            last_line = line
        time.sleep(max(0.5, len(reports) / 1000))


def _fetch_reports(config_map: RolloutConfigMap, content: Client, offer: Rollout) -> dict[str, MachineReport]:
    """Try again for a while: the downloads keep this control plane busy, and an error would discard them all."""
    retries = RetryLoop("read the machines' reports", maximum=3)
    deadline = time.monotonic() + _RETRY_S
    while True:
        try:
            return coordinator.fetch_reports(content, _require_offer(config_map.read(), offer))
        except (ApiError, OSError) as error:
            if time.monotonic() > deadline:
                raise
            time.sleep(retries.failed(error))


def _ask(prompt: str) -> str:
    print(prompt, end="", flush=True)
    return sys.stdin.readline().strip().lower()


def _ask_for_confirmation(action: str) -> None:
    if _ask(f"{action.capitalize()}? [y/N] ") not in ("y", "yes"):
        raise UpdateError(
            f"cannot {action}: the plan was not confirmed",
            "Run the command again, and answer y or add --yes",
        )


def _begin_rollout(
    system: System,
    config_map: RolloutConfigMap,
    content: Client,
    offer: Rollout,
    rounds: Mapping[str, UpdateRound],
    removals: RemovalPlan,
) -> Rollout:
    """Back up etcd, and turn the offer into a running rollout with the consent to these removals."""
    backup = backups.create(identity.environment(system), is_before_update=True)
    print(f"etcd is backed up in {backup}")
    last_digest = list(rounds)[-1]
    content.call("PUT", "/entries/update/started?spread=yes", [last_digest, *_blobs(rounds[last_digest], content)])
    keys_begun = rounds[offer.manifest].keys.number

    def begin(stored: Rollout | None) -> Rollout:
        started = transitions.start(_require_offer(stored, offer), keys_begun)
        return transitions.confirm(started, removals.announced, removals.revision)

    return _modify(config_map, begin)
