"""Implement `nodebake update pause`, `resume` and `abort`. The commands raise AgentError or OSError."""

from __future__ import annotations

import logging
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from nodebake.protocol.errors import UpdateError
from nodebake.protocol.updates.rollout import Assignment, Rollout, RolloutState
from nodebake.protocol.updates.target import ClusterTarget, latest

from ...controller.charts import hooks
from ...host import generations
from ...host.log import abbreviate
from ...host.question import confirm
from ...host.system import System
from ...install import generation_record, move_from_0_3
from ...kube import masters
from ...kube.client import ApiError
from ..coordinator import drain, transitions
from ..coordinator.rollout_configmap import RolloutConfigMap

log = logging.getLogger(__name__)


def pause(system: System) -> None:
    """Give no further assignments. Machines that are activating the update go on."""
    _change_rollout(system, transitions.pause)


def halt(system: System, config_map: RolloutConfigMap) -> None:
    """Pause a running rollout, and wait for the machines that are activating it."""
    if (rollout := config_map.read()) and rollout.is_running:
        print(f"pausing the {rollout.title}. If you decline the next plan, run: sudo nodebake update resume")
        with suppress(UpdateError):  # it is paused already
            pause(system)
    last_names = ""
    while rollout and rollout.is_running:
        if (names := abbreviate(rollout.assignments)) not in ("", last_names):
            print(f"waiting for {names}. If a machine hangs, run first: sudo nodebake update abort")
            last_names = names
        time.sleep(1)
        with suppress(ApiError, OSError):  # the update may be restarting this API server
            rollout = config_map.read()


def resume(system: System, *, force: bool, yes: bool = False) -> None:
    """Continue a paused rollout. Machines that failed try again.

    Args:
        force: Override what has blocked the rollout.
        yes: Repeat hooks without asking, even if they have succeeded.
    """
    with connect(system) as config_map:
        paused = config_map.confirmed
    is_deploying = paused and paused.state == RolloutState.PAUSED and paused.provisional_generation
    if paused and is_deploying and not (force and paused.has_blocked_objects):
        with masters.connect(system) as api:
            repeated = hooks.repeated(api)
        for hook in repeated:
            print(f"runs again: the hook {hook.title}, which {hook.state}")
        needs_answer = any(hook.state != hooks.State.FAILED for hook in repeated)
        if needs_answer and not confirm("Run these hooks again?", yes=yes):
            raise UpdateError(
                "cannot resume the update: nobody has confirmed that its hooks run again",
                "Answer y, or add --yes. To leave out the hooks, complete the release yourself with"
                " `helm upgrade --no-hooks`, and then resume",
            )

    def change(rollout: Rollout) -> Rollout:
        target = latest([generations.record(system).target, rollout.target])
        if rollout.provisional_generation and target and target.is_restored:  # it would wait for its objects for ever
            raise UpdateError(
                f"cannot resume the {rollout.title}: etcd was recovered after its plan was confirmed",
                transitions.START_AGAIN,
            )
        return transitions.resume(rollout, force=force)

    _change_rollout(system, change)


def abort(system: System) -> None:
    """End the rollout, and uncordon its Nodes. This needs only the API server: no coordinator and no update bundle."""
    with connect(system, discards_unreadable=True) as config_map:
        while (stored := config_map.read()) and stored.state == RolloutState.OFFERED:
            if config_map.write(config_map.withdrawn(stored, "an administrator withdrew the plan")):
                print(f"The unconfirmed {stored.title} is withdrawn.")
                return
        aborted = _change_rollout(system, transitions.abort)
        for name in aborted.assigned(Assignment.RELEASE):
            try:
                drain.release(config_map.api, name, f"aborted: {aborted.title}")
            except (ApiError, OSError) as error:
                log.warning("cannot uncordon the Node %s: %s. Run: kubectl uncordon %s", name, error, name)
        while (stored := config_map.read()) and stored.state == RolloutState.ABORTED and stored.assignments:
            config_map.write(replace(stored, assignments={}))


def current_target(system: System, config_map: RolloutConfigMap) -> ClusterTarget:
    """Return the target that the operator has confirmed last."""
    target = generation_record.synchronize(system, config_map.confirmed.target if config_map.confirmed else None).target
    if target is None:
        raise UpdateError(
            "cannot read the target generation: this machine is not a control plane", "Use a control plane"
        )
    return target


@contextmanager
def connect(system: System, *, discards_unreadable: bool = False) -> Iterator[RolloutConfigMap]:
    """Yield the rollout's ConfigMap, after a first read.

    Args:
        discards_unreadable: Delete an unreadable rollout instead of raising UnreadableRecord. Nothing may stop an
            abort or a rollback.
    """
    move_from_0_3.require_finished(system)
    with tempfile.TemporaryDirectory(dir=system.path("/run")) as folder:
        config_map = RolloutConfigMap(system, Path(folder))
        try:
            if discards_unreadable:
                config_map.discard_if_unreadable()
            config_map.read()
        except (ApiError, OSError) as error:
            log.debug("cannot read the rollout's ConfigMap: %s", error)
            raise UpdateError(
                "cannot read the state of the rollout: the API server does not answer, or etcd has no majority",
                "To find the cause, run on each control plane: sudo nodebake status",
            ) from error
        yield config_map


def modify(config_map: RolloutConfigMap, change: Callable[[Rollout | None], Rollout]) -> Rollout:
    """Apply a change to the stored rollout, and return the result. Repeat if another writer was faster."""
    while True:
        if stored := config_map.write(change(config_map.read())):
            return stored
        time.sleep(0.2)


def _change_rollout(system: System, change: Callable[[Rollout], Rollout]) -> Rollout:
    def change_if_present(_: Rollout | None) -> Rollout:
        rollout = config_map.confirmed  # the change ends an offer, whose plan would be outdated
        if rollout is None:
            raise UpdateError(
                "cannot change the rollout: no update has been started",
                "To start an update, run on a control plane: sudo nodebake update BUNDLE",
            )
        return change(rollout)

    with connect(system) as config_map:
        changed = modify(config_map, change_if_present)
    print(changed.message)
    return changed
