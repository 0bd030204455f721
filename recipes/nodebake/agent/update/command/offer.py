"""Let the machines prepare a rollout that nobody has confirmed yet. The functions raise AgentError or OSError."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace

from nodebake.protocol import paths
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.updates import rotation
from nodebake.protocol.updates.rollout import WORKING_STATES, MachineReport, Phase, Rollout, RolloutState
from nodebake.protocol.updates.rotation import RotationStep
from nodebake.protocol.updates.update_round import UpdateRound

from ...content.client import Client
from ...host import generations
from ...host.log import abbreviate
from ...host.system import System
from ...kube.backoff import RetryLoop
from ...kube.client import ApiError
from ...status import cluster_objects
from ..coordinator import main as coordinator
from ..coordinator.rollout_configmap import RolloutConfigMap
from .control import halt, modify

_NOT_STARTED = "the machines were checked, but the rollout was not started"
_RETRY_S = 60
_RENEWAL_S = 60


def check_may_replace(previous: Rollout | None, *, is_reboot: bool = False) -> None:
    """Raise UpdateError if the last confirmed rollout is in the way."""
    if previous and is_reboot and (previous.is_running or previous.state == RolloutState.PAUSED):
        raise UpdateError(
            f"cannot restart the machines: the {previous.title} has not finished",
            "Let that rollout finish, or abort it first: sudo nodebake update abort",
        )
    if previous and previous.is_running and previous.state not in WORKING_STATES:
        raise UpdateError(
            f"cannot start another update: the {previous.title} is running on {abbreviate(previous.assignments)}",
            "Wait for these machines. If one hangs, or if etcd was restored, run first: sudo nodebake update abort",
        )
    if previous and previous.is_running:
        raise UpdateError(
            f"cannot start another update: the {previous.title} is running",
            "Wait until that update has finished, or pause it first: sudo nodebake update pause",
        )


def _key_progress(system: System, previous: Rollout | None) -> tuple[int, int]:
    """Return Keys.number of the last round that any machine may have begun, and of the last finished round."""
    installed = rotation.read(system.path(paths.KEY_STATE))
    if previous is not None and previous.keys_begun:
        return max(installed.number, previous.keys_begun), previous.keys_finished
    finished = installed.number if installed.step == RotationStep.RETIRE else 0
    target = generations.record(system).target
    return max(installed.number, target.keys_begun if target else 0), finished


def remaining_rounds(
    system: System, all_rounds: Mapping[str, UpdateRound], previous: Rollout | None
) -> dict[str, UpdateRound]:
    """Return digest -> manifest for the bundle's rounds, from the round that the cluster has begun last."""
    begun, finished = _key_progress(system, previous)
    rounds = {digest: manifest for digest, manifest in all_rounds.items() if manifest.keys.number >= begun}
    if not rounds:
        raise rotation.OutdatedKeysError
    first_keys = next(iter(rounds.values())).keys
    if first_keys.number > begun > finished or first_keys.number > begun + 1:
        raise rotation.UnfinishedRotationError(list(rounds.values())[-1].incomplete_remedy)
    if error := first_keys.refusal(rotation.read(system.path(paths.KEY_STATE))):
        raise error
    return rounds


@contextmanager
def offered(
    system: System, config_map: RolloutConfigMap, offer: Rollout, *, may_halt: bool = False
) -> Iterator[Rollout]:
    """Store a rollout in which machines only prepare, and yield it. Withdraw it afterwards unless it has started.

    Args:
        may_halt: Pause the last rollout if it runs again, for example because a late machine has come back.
    """
    if not offer.is_reboot and (reason := cluster_objects.waiting(system)):
        raise UpdateError(f"cannot update the cluster now: {reason}")
    planned_after = config_map.confirmed and config_map.confirmed.started

    def cover(_: Rollout | None) -> Rollout:
        if may_halt and config_map.confirmed and config_map.confirmed.started == planned_after:
            halt(system, config_map)
        previous = config_map.confirmed
        check_may_replace(previous, is_reboot=offer.is_reboot)
        if previous and previous.target and previous.started != planned_after:
            raise _replaced()
        begun, finished = _key_progress(system, previous)
        finalized = previous.finalized_generation if previous else 0
        return replace(offer, keys_begun=begun, keys_finished=finished, finalized_generation=finalized)

    def withdraw() -> None:
        with suppress(UpdateError, ApiError, OSError):
            modify(config_map, lambda stored: config_map.withdrawn(require_offer(stored, offer), _NOT_STARTED))

    try:
        yield modify(config_map, cover)
    finally:
        try:
            withdraw()
        except SystemExit:  # a closed terminal ends the input, and then sends a signal. Only the first signal exits
            withdraw()
            raise


@contextmanager
def kept_open(config_map: RolloutConfigMap, offer: Rollout) -> Iterator[None]:
    """Keep an offer from expiring during work that may take hours. The block must not use `config_map`."""
    is_done = threading.Event()

    def renew() -> None:
        while not is_done.wait(_RENEWAL_S):
            with suppress(UpdateError, ApiError, OSError):  # the command checks the offer again afterwards
                modify(config_map, lambda stored: replace(require_offer(stored, offer), waited=0))

    thread = threading.Thread(target=renew, daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()


def require_offer(stored: Rollout | None, offer: Rollout) -> Rollout:
    """Return the stored rollout if it is still this command's offer. Otherwise raise UpdateError."""
    if stored is None or stored.started != offer.started:
        raise _replaced()
    if stored.state != RolloutState.OFFERED:
        raise UpdateError(f"cannot start the update: {stored.message}")
    return stored


def wait_until_prepared(config_map: RolloutConfigMap, content: Client, offer: Rollout) -> dict[str, MachineReport]:
    """Return machine name -> report, once all online machines have prepared the offer."""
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
        time.sleep(max(0.25, len(reports) / 1000))


def _fetch_reports(config_map: RolloutConfigMap, content: Client, offer: Rollout) -> dict[str, MachineReport]:
    """Try again for a while: the downloads keep this control plane busy, and an error would withdraw the offer."""
    retries = RetryLoop("read the machines' reports", maximum=3)
    deadline = time.monotonic() + _RETRY_S
    while True:
        try:
            return coordinator.fetch_reports(content, require_offer(config_map.read(), offer))
        except (ApiError, OSError) as error:
            if time.monotonic() > deadline:
                raise
            time.sleep(retries.failed(error))


def _replaced() -> UpdateError:
    return UpdateError(
        "cannot start the update: another administrator has submitted a plan or changed the rollout in the meantime,"
        " or this plan has expired without progress",
        "To see the state, run `nodebake update`. Then run this command again",
    )
