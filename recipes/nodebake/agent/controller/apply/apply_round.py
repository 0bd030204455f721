"""Choose the objects that this control plane has to apply now, apply them, and store the result."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import cache

from nodebake.protocol.types import Json

from ...kube.backoff import KeyedBackoff
from ...kube.client import Api, is_unavailable
from .. import inventory_configmap
from ..deployment import Plan
from ..inventory import DesiredState
from ..inventory_configmap import InventoryRecord
from ..objects import credential_objects
from ..objects.checkpoint import Checkpoint
from ..objects.server_side_apply import ServerSideApply
from . import authorities, first_start
from .recorded_apply import ADDON_LABEL, RecordedApply, is_recorded

_RECHECK_S = 1.0  # between two checks that the plan still runs


class ApplyRound:
    """One round of writes.

    Args:
        local: This machine's artifact.
        backoff: The pauses of refused objects, by title.

    Attributes:
        delay: Seconds until an object is due. Infinite if no object waits for this control plane.
    """

    def __init__(self, record: InventoryRecord, plan: Plan, local: DesiredState, backoff: KeyedBackoff) -> None:
        # New objects may need new software, so only a control plane with the target's build applies them.
        self._deploys = plan.is_running and local.inventory.is_of(plan.target.build) and not plan.undoes(record)
        newest = record.inventory or local.inventory
        target = local.inventory if self._deploys else record.deployed or newest
        local = credential_objects.restricted(local, newest, target)
        identity = credential_objects.of(local)
        self._plan = plan
        self._local = replace(local, objects={**local.objects, **identity})
        self._is_newest = record.holds(local.inventory)
        self._credentials = credential_objects.maintained(local) if self._is_newest else {}
        self._superseded = {} if self._is_newest else identity
        self._withholds = record.withholds
        allowed = first_start.without_applications(self._local) if record.withholds else self._local.objects
        self._objects = {**self._credentials, **(allowed if self._deploys else {})}
        self._has_new_credentials = self._is_newest and not record.applied
        is_next_round = self._has_new_credentials and plan.target.sequence > 0  # of a key rotation
        self._is_full = self._deploys and (is_next_round or not record.has_deployed(plan.target))
        delays = {name: backoff.remaining(name) for name in record.refused if name in self._objects}
        if self._is_full or self._has_new_credentials:
            delays |= dict.fromkeys(self._objects if self._is_full else self._credentials, 0.0)
        self._due = [name for name in self._objects if delays.get(name) == 0]
        self.delay = min(delays.values(), default=float("inf"))

    def run(self, api: Api, read_plan: Callable[[], Plan], on_refusal: Callable[[str, Json, Exception], str]) -> None:
        """Apply the objects that are due. Stop if the plan changes. Raise AgentError or OSError.

        Args:
            api: A client that may do everything.
            on_refusal: Gets the title, the object and the error. Returns the reason for the record.
        """
        client = ServerSideApply(api)
        # On first use, so that a webhook which refuses undo records delays no credential.
        checkpoint = cache(lambda: Checkpoint.begin(api, self._plan.target) if self._deploys else None)
        # Credentials need no record of objects, so an unreadable record delays them only while a plan runs.
        recorded = RecordedApply(api, self._local, self._plan, checkpoint) if self._deploys else None
        refused = {}
        checked_at = time.monotonic()
        is_complete = False
        try:
            for name in self._due:
                if time.monotonic() - checked_at > _RECHECK_S:
                    if read_plan() != self._plan:
                        return
                    checked_at = time.monotonic()
                try:
                    self._apply(name, client, recorded)
                except Exception as error:  # no error of one object may delay the others
                    if is_unavailable(error):
                        api.ready()  # raises if the API server is the cause, so that no object is blamed
                    refused[name] = on_refusal(name, self._objects[name], error)
            is_complete = self._deploys and read_plan() == self._plan
        finally:
            checkpoint()  # it saves the records that change now
            if recorded:
                recorded.save(is_complete=is_complete)
        while (record := inventory_configmap.get(api)) and record.inventory and read_plan() == self._plan:
            result = self._with_results(record, refused)
            if result == record or inventory_configmap.put(api, result):
                return

    def _apply(self, name: str, client: ServerSideApply, recorded: RecordedApply | None) -> None:
        item = self._objects[name]
        if recorded:
            if name not in self._superseded or not client.find(item):
                recorded.apply(name)
        elif not is_recorded(self._local, name) or ADDON_LABEL in client.find(item).get("labels", {}):
            client.apply_once(item, self._local.revision(name))  # only a plan installs an add-on
        if name == authorities.PUBLISHED and self._is_newest and self._local.authorities:
            authorities.update(client.api, self._local.authorities)

    def _with_results(self, record: InventoryRecord, refused: Mapping[str, str]) -> InventoryRecord:
        """Return the next record. An object that another control plane has applied meanwhile is not refused."""
        if record.withholds != self._withholds:  # the next round has the applications too
            return record
        is_newest = self._is_newest and record.holds(self._local.inventory)
        remaining = {
            name: refused.get(name, reason)
            for name, reason in record.refused.items()
            if name in refused or name not in self._due
        }
        if is_newest and self._has_new_credentials and not record.applied:
            remaining |= refused
            record = replace(record, applied=True)
        if self._is_full:
            if not record.has_deployed(self._plan.target):
                remaining = dict(refused)
                record = replace(record, deployed=self._local.inventory, sequence=self._plan.target.sequence)
            record = replace(record, applied=is_newest)  # otherwise the control plane with the newest inventory follows
        return replace(record, refused=remaining)
