"""Apply the cluster's objects, each object once for each of its revisions.

The control plane with the newest artifact first writes the inventory record (inventory_configmap.py), so that the
denial of a machine takes effect immediately. Then it applies the objects with credentials.

All other objects are those of the target, and change only at the installation and while a confirmed plan runs. They are
applied one by one, with server-side apply. Roles and bindings come first, so that machines can join meanwhile.
A rollback needs no files, because it carries out the cluster's undo records (checkpoint.py).

An annotation on each object has the revision that was applied (DesiredState.revision). So neither a restart nor another
control plane applies the object again, and an administrator's changes persist until the next revision.

If the API server refuses an object, the record lists the object with the reason. The controller then retries only the
refused objects, after pauses that grow up to ten minutes, for as long as the plan runs.

A new API server accepts its first bindings only from the group system:masters, and the objects may need any permission.
So the controller issues a certificate for this group before each round, and deletes the certificate afterwards.
"""

from __future__ import annotations

import json
import logging
import threading
import time
from collections.abc import Callable
from dataclasses import asdict, replace
from functools import partial
from typing import NoReturn

from nodebake.protocol.errors import AgentError
from nodebake.protocol.typed_json import UnreadableRecord
from nodebake.protocol.types import Json

from ...host.files import write_atomic
from ...host.log import short_reason
from ...kube.backoff import KeyedBackoff, RetryLoop
from ...kube.client import Api, ApiError, get_object
from ...kube.client_certificates import Identity
from ...kube.events import warn
from ...kube.resources import CONFIG_MAPS
from .. import deployment, inventory_configmap, object_rollback
from ..charts import hooks
from ..config import ControllerConfig
from ..deployment import Deployment, Plan
from ..inventory import DesiredState, Inventory, file_stamps, read_artifact
from ..inventory_configmap import InventoryRecord
from ..objects import credential_objects, object_record
from ..objects.data_objects import describe_obstacle
from ..objects.server_side_apply import ServerSideApply
from . import pending_removals
from .apply_report import ApplyReport, compare, describe_refusal
from .apply_round import ApplyRound
from .first_start import FirstStart

log = logging.getLogger(__name__)

CONTROLLER_USER = "nodebake:controller"  # also the name of the roles and bindings that the controller needs
_UPDATE_USER = "nodebake:update"  # without its roles and bindings, nobody could confirm a plan
_POLL_S = 1.0  # between two checks of the artifact's files
_RESYNC_S = 300.0  # between two checks of the record, even if nothing has changed
_ADOPTION_S = 10.0  # between two checks of an artifact that was built with after=
_PENDING_S = 10.0  # between two checks while removals are pending
_PLAN_S = 5.0  # between two checks of the rollout while a plan has objects left
_LOOK_S = 1.0  # between two checks of the Nodes while a new cluster looks for an earlier installation
_TIMEOUT_S = 60.0  # for an answer; admission webhooks may take half of this time
_PERMISSION_CHECKS = 40  # new permissions take effect a moment after they were applied
_EVENT_AFTER_S = 4.0  # no Event for a shorter pause, because the object may only be waiting for its definition


class Applier:
    """Publishes the inventory of this machine's artifact, and applies the objects of the target.

    Args:
        config: Addresses and files on this machine.
        identity: The controller's regular client certificate, which has few permissions.
        on_new_artifact: Called after another artifact or target was read.

    Attributes:
        authorized: Set as soon as the regular certificate has its permissions.
    """

    def __init__(self, config: ControllerConfig, identity: Identity, on_new_artifact: Callable[[], None]) -> None:
        self.authorized = threading.Event()
        self._config = config
        self._on_new_artifact = on_new_artifact
        self._api = Api(config.server, config.authority.certificate, identity)
        self._masters = config.masters_identity("apply.pem")
        self._wake = threading.Event()
        self._desired: DesiredState | None = None
        self._plan: Plan | None = None
        self._loaded_stamps: object = None
        self._backoff = _new_backoff()
        self._last_report: ApplyReport | None = None
        self._first_start = FirstStart(config.artifact)

    def desired_state(self) -> DesiredState | None:
        """Return the content of this machine's artifact, or None until the artifact was read."""
        return self._desired

    def deployment(self, record: InventoryRecord) -> Deployment | None:
        """Return the target of the last plan if the record shows that its objects were applied."""
        plan = self._plan
        local = self._desired
        if not (plan and local and record.deployed and record.has_deployed(plan.target)) or record.withholds:
            return None
        if local.inventory.is_of(plan.target.build):
            return Deployment(plan.target, local.inventory, self._config.artifact)
        return Deployment(plan.target, record.deployed, None)

    def wake(self) -> None:
        """Check the record now, because the record has changed."""
        self._wake.set()

    def stop(self) -> None:
        """Delete the system:masters certificate before the program ends."""
        self._masters.remove()

    def run(self) -> NoReturn:
        retry = RetryLoop("apply the cluster's Kubernetes objects", maximum=60)
        while True:
            self._wake.clear()
            try:
                delay = self._reconcile()
                retry.succeeded()
            except Exception as error:
                delay = retry.failed(error)
            self._wait_for_change(delay)

    def _wait_for_change(self, timeout_s: float) -> None:
        """Wait until the record, the artifact or the target changes, or until the timeout."""
        deadline = time.monotonic() + timeout_s
        previous_stamps = self._loaded_stamps
        while True:
            remaining = deadline - time.monotonic()
            if remaining <= 0 or self._wake.wait(min(_POLL_S, remaining)):
                return
            stamps = self._stamps()
            if stamps != self._loaded_stamps and stamps == previous_stamps:
                return  # the files have changed, and are complete because they did not change since the last check
            previous_stamps = stamps

    def _stamps(self) -> object:
        return file_stamps(self._config.artifact, self._config.target)

    def _reconcile(self) -> float:
        """Apply the objects that are due. Return the seconds until the next check."""
        try:
            desired = self._load_artifact()
        except (OSError, ApiError, AgentError):
            self._read_record()  # sets `authorized`: the cluster's inventory is enough to approve CSRs
            raise
        is_authorized, record = self._read_record()
        if is_authorized and record is not None and record.prevails_over(desired.inventory):
            return self._follow_plan(desired, record)
        if delay := self._backoff.remaining(inventory_configmap.NAME):  # somebody may keep changing the record
            return delay
        self._backoff.extend(inventory_configmap.NAME)
        with self._config.connect(self._masters, _TIMEOUT_S) as api:
            # An administrator may have deleted the record of a running cluster, which has the roles and other records.
            is_new = not (is_authorized or _has_objects(api) or inventory_configmap.get(api))
            if is_new:
                self._first_start.close_gate(api)
            withholds = is_new and self._first_start.must_look(desired)
            record = self._publish_inventory(api, desired.inventory, withholds=withholds)
            if not is_authorized:
                self._grant_permissions(api, desired)
            self._apply_due(api, api, desired, record)
        return 1.0

    def _follow_plan(self, local: DesiredState, record: InventoryRecord) -> float:
        with self._config.connect(self._masters, _TIMEOUT_S) as masters:
            plan, delay = self._apply_due(self._api, masters, local, record)
            if not delay:
                return 1.0
            reviewed, waiting = self._first_start.review(masters, local.inventory, record)
            if reviewed != record:
                inventory_configmap.put(masters, reviewed)
                return 0.0
        pending = self._pending_removals(record)
        self._report(replace(compare(local.inventory, record, plan), waiting=waiting), pending)
        if waiting and not record.earlier:
            delay = min(delay, _LOOK_S)
        if plan.target.sequence and not plan.target.is_finished:
            delay = min(delay, _PLAN_S)
        # The confirmation of an adoption may reach this machine's disk after the artifact.
        if local.inventory.lineage.adopted and not record.holds(local.inventory):
            delay = min(delay, _ADOPTION_S)
        return min(delay, _PENDING_S if pending else _RESYNC_S)

    def _apply_due(self, api: Api, masters: Api, local: DesiredState, record: InventoryRecord) -> tuple[Plan, float]:
        """Return the plan, and the seconds until an object is due, or 0 after objects were applied."""
        config = self._config
        read_plan = partial(deployment.read_plan, api, config.target, local.inventory, record)
        plan = read_plan()
        if plan != self._plan:
            self._plan = plan
            self._backoff = _new_backoff()
            self._on_new_artifact()
        delay = float("inf")
        if plan.undoes(record):
            delay = self._roll_back(masters, plan, read_plan, local, record)
            if not delay:
                return plan, delay
        work = ApplyRound(record, plan, local, self._backoff)
        if not work.delay:
            log.debug("applying the Kubernetes objects of generation %d that are due", plan.target.build.number)
            work.run(masters, read_plan, partial(self._postpone, record))
        return plan, min(delay, work.delay)

    def _roll_back(
        self, masters: Api, plan: Plan, read_plan: Callable[[], Plan], local: DesiredState, record: InventoryRecord
    ) -> float:
        """Carry out the undo records. Return the seconds until one is due, or 0 after objects were restored."""
        refused = record.refused.keys() - credential_objects.maintained(local).keys()
        delay = min(map(self._backoff.remaining, refused), default=float("inf"))
        if delay and record.has_deployed(plan.target):
            return delay
        # An object may be the database that a hook of the update is migrating.
        obstacles = [describe_obstacle(hook.title, "this hook is still running") for hook in hooks.running(masters)]
        obstacle = next(iter(obstacles), "")
        if record.has_deployed(plan.target):
            if any(reason in obstacles for reason in record.refused.values()):
                return _POLL_S
            obstacle = ""  # a rollback's own hook may need the objects
        postpone = partial(self._postpone, record)
        object_rollback.run(
            masters, plan, read_plan, lambda name: not self._backoff.remaining(name), postpone, obstacle
        )
        return 0

    def _pending_removals(self, record: InventoryRecord) -> list[str]:
        if record.deployed is None or record.withholds:
            return []
        try:
            with self._config.connect(self._masters, _TIMEOUT_S) as masters:
                return pending_removals.describe(self._api, masters, record.deployed)
        except (ApiError, TimeoutError, UnreadableRecord) as error:  # the objects must be applied nevertheless
            return [f"cannot list the pending removals: {short_reason(error)}"]

    def _load_artifact(self) -> DesiredState:
        """Return the content of the artifact. Read the files again only if they have changed."""
        folder = self._config.artifact
        stamps = self._stamps()
        if self._desired is None or stamps != self._loaded_stamps:
            try:
                self._desired = read_artifact(folder)
            except (ValueError, LookupError, TypeError) as error:
                # The message of the error might quote a secret.
                raise AgentError(
                    f"the files inventory.json and objects/ in {folder} are damaged, or are being replaced"
                    f" ({type(error).__name__})"
                ) from error
            self._loaded_stamps = stamps
            self._backoff = _new_backoff()
            log.info(
                "loaded generation %d (the build number) of the inventory and the Kubernetes objects from"
                " this machine's disk",
                self._desired.inventory.generation,
            )
            self._on_new_artifact()
        return self._desired

    def _read_record(self) -> tuple[bool, InventoryRecord | None]:
        """Read the record with the regular certificate.

        Returns:
            Whether the certificate has the permission to read the record, and the record if there is one.
        """
        try:
            record = inventory_configmap.get(self._api)
        except ApiError as error:
            if error.status != 403:
                raise
            return False, None
        self.authorized.set()
        return True, record

    def _publish_inventory(self, api: Api, inventory: Inventory, *, withholds: bool) -> InventoryRecord:
        """Write this machine's inventory into the record, if it is newer than the cluster's. Return the record.

        Args:
            withholds: InventoryRecord.withholds, if this is the first record.
        """
        while True:
            record = inventory_configmap.get(api)
            if record is not None and record.holds(inventory):
                return record
            if record is not None and record.prevails_over(inventory):
                raise AgentError(
                    f"the cluster already uses a different build, which has generation {record.generation}"
                )
            if record is not None and record.inventory is None:
                deployment.check_replacement(api, self._config.target, inventory, record)
                log.warning(
                    "replacing the ConfigMap %s, because its content is damaged",
                    inventory_configmap.NAME,
                )
            record = record or InventoryRecord(None, withholds=withholds)
            inventory_configmap.put(api, replace(record, inventory=inventory, applied=False))

    def _grant_permissions(self, api: Api, desired: DesiredState) -> None:
        """Apply the controller's roles and bindings, even if somebody changed them. Wait until they take effect."""
        client = ServerSideApply(api)
        for title, item in desired.objects.items():
            if item["metadata"]["name"] in (CONTROLLER_USER, _UPDATE_USER):
                client.apply(item, desired.revision(title))
        for _ in range(_PERMISSION_CHECKS):
            is_authorized, _ = self._read_record()
            if is_authorized:
                return
            time.sleep(0.05)

    def _postpone(self, record: InventoryRecord, title: str, item: Json, error: Exception) -> str:
        """Delay the next attempt for a refused object, report the refusal, and return its reason."""
        reason = short_reason(error)
        pause = self._backoff.extend(title)
        if record.refused.get(title) != reason:
            log.warning("%s; trying again", describe_refusal(title, reason))
        if pause > _EVENT_AFTER_S:
            warn(self._api, _object_reference(item), "ObjectRefused", describe_refusal(title, reason))
        return reason

    def _report(self, report: ApplyReport, pending: list[str]) -> None:
        """Report how this machine's artifact relates to the record: in the log, as an Event, and in a file."""
        report = replace(report, warnings=(*report.warnings, *pending))
        for problem in report.problems:
            warn(
                self._api,
                _object_reference(inventory_configmap.REFERENCE),
                "ArtifactIgnored",
                f"{self._config.node}: {problem}",
            )
        if report == self._last_report:
            return
        if self._last_report is None or report.state != self._last_report.state:
            if report.problems:
                log.error("%s", "; ".join(report.problems))
            else:
                log.log(logging.WARNING if report.warnings else logging.INFO, "%s", report.state)
        write_atomic(self._config.runtime / "status.json", json.dumps(asdict(report)), mode=0o600)
        self._last_report = report


def _has_objects(api: Api) -> bool:
    return bool(get_object(api, f"{CONFIG_MAPS}/{object_record.NAME}"))


def _new_backoff() -> KeyedBackoff:
    return KeyedBackoff(maximum=600.0, reset_after=3600.0)


def _object_reference(item: Json) -> Json:
    """Return the fields that identify an object in an Event."""
    metadata = item["metadata"]
    names = {key: metadata[key] for key in ("namespace", "name") if metadata.get(key)}
    return {"apiVersion": item["apiVersion"], "kind": item["kind"], **names}
