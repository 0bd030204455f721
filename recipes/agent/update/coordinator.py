"""Carry out the scheduler's decisions: drain Nodes, and store the next state of the rollout.

Every control plane runs a coordinator, but only the leader acts. Another control plane takes over when the rollout has
not changed for a while.
"""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Iterator
from dataclasses import asdict, replace
from pathlib import Path

from ..content.client import Client
from ..host.crypto import verify_manifest
from ..kube import events
from ..protocol import paths
from ..protocol.manifest import title
from ..protocol.rollout import MachineReport, Rollout
from ..protocol.rotation import Keys
from . import drain, key_rotation, scheduler
from .rollout_configmap import OBJECT_REFERENCE, RolloutConfigMap

log = logging.getLogger(__name__)

_TAKEOVER_S = 30
_STEP_S = 8  # the leader writes at least this often during assignments, so that nobody takes over while it drains


def fetch_reports(content: Client, rollout: Rollout) -> dict[str, MachineReport]:
    """Give the rollout to this control plane's content service, and return machine name -> report for all machines.

    Raises:
        OSError: The content service does not answer.
    """
    content.call("PUT", "/update/rollout", asdict(rollout))
    return {name: MachineReport(**fields) for name, fields in content.call("GET", "/update/reports").items()}


class Coordinator:
    """The coordinator of one control plane.

    Args:
        name: Name of this control plane.
        content: Client for this control plane's content service.
    """

    def __init__(self, name: str, content: Client) -> None:
        self._name = name
        self._content = content
        self._config_map = RolloutConfigMap(Path(paths.UPDATE_RUNTIME))
        self._last_rollout: Rollout | None = None
        self._changed_at = 0.0  # monotonic time at which the rollout last changed
        self._roles: dict[str, str] = {}
        self._keys = Keys()
        self._finishing: tuple[str, Iterator[str]] | None = None  # attempt ID, and the rest of finish_round()

    def reconcile(self) -> bool:
        """Pass the rollout on to the machines, and advance it by one step if this control plane leads.

        Returns:
            Whether a rollout is running.

        Raises:
            ApiError: The API server has refused a request.
            UpdateError: The manifest's signature is invalid.
            OSError: The API server or the content service does not answer.
        """
        rollout = self._config_map.read()
        if rollout is None:
            return False
        if self._last_rollout is None or self._last_rollout.manifest != rollout.manifest:
            manifest = verify_manifest(self._content.send("GET", f"/blobs/{rollout.manifest}"))
            self._roles = {name: target.role for name, target in manifest.machines.items()}
            self._keys = manifest.keys
        if rollout != self._last_rollout:
            self._last_rollout = rollout
            self._changed_at = time.monotonic()
        reports = fetch_reports(self._content, rollout)
        may_lead = rollout.leader == self._name or time.monotonic() - self._changed_at > _TAKEOVER_S
        if may_lead and self._name in self._roles and reports.keys() == self._roles.keys():
            self._lead(rollout, reports)
        else:
            self._finishing = None
        return rollout.is_running

    def _lead(self, rollout: Rollout, reports: dict[str, MachineReport]) -> None:
        api = self._config_map.api
        desired = scheduler.advance(rollout, self._roles, reports)
        if rollout.leader != self._name:
            has_work = desired != rollout or rollout.assignments
            if has_work and self._config_map.write(replace(rollout, leader=self._name)):
                log.info("this control plane now coordinates the rollout, in place of %s", rollout.leader)
            return
        # Nodes change only while the stored rollout names them. So the next leader completes whatever is interrupted.
        deadline = time.monotonic() + _STEP_S
        for name, assignment in random.sample(list(rollout.assignments.items()), len(rollout.assignments)):
            if time.monotonic() > deadline:
                desired = replace(desired, assignments={**desired.assignments, name: assignment})
            elif name not in desired.assignments:
                phase = reports[name].phase
                outcome = "rolled back" if rollout.mode == "rollback" and phase == "done" else phase
                drain.annotate(api, name, f"{outcome}: {title(rollout.generation)}", cordon=False)
            elif assignment != "drain":
                drain.annotate(api, name, "activating")
            elif blocker := drain.drain(api, name) or scheduler.blocker([name], self._roles, reports):
                desired = replace(desired, message=f"draining {name}: {blocker}")
            else:
                desired = replace(desired, assignments={**desired.assignments, name: "activate"})
        is_round_ending = desired.is_finished and not rollout.is_finished and rollout.mode == "forward"
        if not is_round_ending:
            self._finishing = None
        elif blocker := (
            key_rotation.blocker(api, self._keys, reports) or self._finish_round(rollout.attempt_id, deadline)
        ):
            desired = replace(desired, is_finished=False, message=blocker)
        else:
            desired = scheduler.next_round(desired, time.time())
        is_busy = bool(rollout.assignments) or is_round_ending
        must_write = desired != rollout or (is_busy and time.monotonic() - self._changed_at > _STEP_S)
        if must_write and self._config_map.write(desired) and desired.message != rollout.message:
            is_warning = desired.halt_reason != rollout.halt_reason
            level = logging.WARNING if is_warning else logging.INFO
            log.log(level, "rollout of the %s: %s", title(rollout.generation), desired.summary)
            events.note(api, OBJECT_REFERENCE, "Update", desired.summary, is_warning=is_warning)

    def _finish_round(self, attempt_id: str, deadline: float) -> str | None:
        """Continue the work that follows a round, until a monotonic time. Return what is left, if anything."""
        unfinished = self._finishing
        self._finishing = None  # after an error, the work has to begin again
        work = unfinished[1] if unfinished and unfinished[0] == attempt_id else key_rotation.finish_round(self._keys)
        remaining = next((message for message in work if time.monotonic() > deadline), None)
        self._finishing = attempt_id, work
        return remaining
