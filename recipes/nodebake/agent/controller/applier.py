"""Apply the cluster's objects, each object once for each of its revisions.

The control plane with the newest artifact first writes its inventory into the record (inventory_configmap.py), so that
the denial of a machine takes effect immediately. Then it applies the objects one by one, with server-side apply. Roles
and bindings come first, so that machines can join while the other objects are still being applied.

An annotation on each object has the revision that was applied (DesiredState.revision). So neither a restart nor another
control plane applies the object again, and an administrator's changes persist until the next revision.

If the API server refuses an object, the record lists the object with the reason. The controller then retries only the
refused objects, after pauses that grow up to ten minutes.

A new API server accepts its first bindings only from the group system:masters, and the objects may need any permission.
So the controller issues a certificate for this group before each round, and deletes the certificate afterwards.
"""

from __future__ import annotations

import json
import logging
import re
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import NoReturn

from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ..host.files import write_atomic
from ..host.log import printable
from ..kube.backoff import KeyedBackoff, RetryLoop
from ..kube.client import Api, ApiError, is_unavailable
from ..kube.client_certificates import Authority, Identity
from ..kube.events import warn
from ..kube.resources import NAMESPACE
from . import inventory_configmap, pending_removals
from .apply_report import ApplyReport, compare, describe_refusal
from .inventory import DesiredState, Inventory, file_stamps, read_artifact
from .inventory_configmap import InventoryRecord
from .recorded_apply import RecordedApply
from .server_side_apply import ServerSideApply

log = logging.getLogger(__name__)

CONTROLLER_USER = "nodebake:controller"  # also the name of the roles and bindings that the controller needs
_POLL_S = 1.0  # between two checks of the artifact's files
_RESYNC_S = 300.0  # between two checks of the record, even if nothing has changed
_ADOPTION_S = 10.0  # between two checks of an artifact that was built with after=
_PENDING_S = 10.0  # between two checks while removals are pending
_TIMEOUT_S = 60.0  # for an answer; admission webhooks may take half of this time
_PERMISSION_CHECKS = 40  # new permissions take effect a moment after they were applied
_EVENT_AFTER_S = 4.0  # no Event for a shorter pause, because the object may only be waiting for its definition
_RECORD_REFERENCE = {"apiVersion": "v1", "kind": "ConfigMap", "namespace": NAMESPACE, "name": inventory_configmap.NAME}


@dataclass(frozen=True, slots=True)
class ControllerConfig:
    """Addresses and files on this machine.

    Attributes:
        server: URL of the API server.
        authority: The cluster's CA.
        artifact: Folder of the installed artifact.
        runtime: Folder in memory, for certificates and for the report to `nodebake status`.
        node: Name of this machine.
    """

    server: str
    authority: Authority
    artifact: Path
    runtime: Path
    node: str


class Applier:
    """Applies the objects of this machine's artifact, unless the cluster has a newer generation.

    Args:
        config: Addresses and files on this machine.
        identity: The controller's regular client certificate, which has few permissions.
        on_new_artifact: Called after another artifact was read.

    Attributes:
        authorized: Set as soon as the regular certificate has its permissions.
    """

    def __init__(self, config: ControllerConfig, identity: Identity, on_new_artifact: Callable[[], None]) -> None:
        self.authorized = threading.Event()
        self._config = config
        self._on_new_artifact = on_new_artifact
        self._api = Api(config.server, config.authority.certificate, identity)
        self._masters = Identity(config.authority, config.runtime / "apply.pem", "nodebake:apply", "system:masters")
        self._wake = threading.Event()
        self._desired: DesiredState | None = None
        self._loaded_stamps: object = None
        self._backoff = _new_backoff()
        self._last_report: ApplyReport | None = None

    def desired_state(self) -> DesiredState | None:
        """Return the content of this machine's artifact, or None until the artifact was read."""
        return self._desired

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
        """Wait until the record or the artifact changes, or until the timeout."""
        deadline = time.monotonic() + timeout_s
        previous_stamps = self._loaded_stamps
        while True:
            remaining = deadline - time.monotonic()
            if remaining <= 0 or self._wake.wait(min(_POLL_S, remaining)):
                return
            stamps = file_stamps(self._config.artifact)
            if stamps != self._loaded_stamps and stamps == previous_stamps:
                return  # the files have changed, and are complete because they did not change since the last check
            previous_stamps = stamps

    def _reconcile(self) -> float:
        """Apply the objects that are due. Return the seconds until the next check."""
        try:
            desired = self._load_artifact()
        except (OSError, ApiError, AgentError):
            self._read_record()  # sets `authorized`: the cluster's inventory is enough to approve CSRs
            raise
        is_authorized, record = self._read_record()
        if is_authorized and record is not None and record.prevails_over(desired.inventory):
            pending = self._pending_removals(record)
            self._report(desired.inventory, record, pending)
            delay = self._delay_until_retry(desired.inventory, record)
            if pending:
                delay = min(delay, _PENDING_S)
        else:
            delay = self._backoff.remaining(inventory_configmap.NAME)  # somebody may keep changing the record
            if not delay:
                self._backoff.extend(inventory_configmap.NAME)
        if delay:
            return delay
        self._apply_as_masters(desired, needs_permissions=not is_authorized)
        return 1.0

    def _pending_removals(self, record: InventoryRecord) -> list[str]:
        if record.inventory is None or not record.applied:
            return []
        try:
            with self._as_masters() as masters:
                return pending_removals.describe(self._api, masters, record.inventory)
        except (ApiError, TimeoutError) as error:  # the objects must be applied nevertheless
            return [f"cannot list the pending removals: {_short_reason(error)}"]

    def _delay_until_retry(self, inventory: Inventory, record: InventoryRecord) -> float:
        """Return the seconds until an object of this inventory's artifact is due, or 0 if an object is due now."""
        if not record.holds(inventory):
            # The confirmation of an adoption may reach this machine's disk after the artifact.
            return _ADOPTION_S if inventory.lineage.adopted else _RESYNC_S
        if not record.applied:
            return 0.0
        return min(map(self._backoff.remaining, record.refused), default=_RESYNC_S)

    def _load_artifact(self) -> DesiredState:
        """Return the content of the artifact. Read the files again only if they have changed."""
        folder = self._config.artifact
        stamps = file_stamps(folder)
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

    def _apply_as_masters(self, desired: DesiredState, *, needs_permissions: bool) -> None:
        log.debug("applying the Kubernetes objects of generation %d that are due", desired.inventory.generation)
        with self._as_masters() as api:
            record = self._publish_inventory(api, desired.inventory)
            if needs_permissions:
                self._grant_permissions(api, desired)
            self._apply_objects(api, desired, record)

    @contextmanager
    def _as_masters(self) -> Iterator[Api]:
        """Yield a client whose first request issues the certificate."""
        api = Api(self._config.server, self._config.authority.certificate, self._masters, _TIMEOUT_S)
        try:
            yield api
        finally:
            api.close()
            self._masters.remove()

    def _publish_inventory(self, api: Api, inventory: Inventory) -> InventoryRecord:
        """Write this machine's inventory into the record, if it is newer than the cluster's. Return the record."""
        while True:
            record = inventory_configmap.get(api)
            if record is not None and record.holds(inventory):
                return record
            if record is not None and record.prevails_over(inventory):
                raise AgentError(
                    f"the cluster already uses a different build, which has generation {record.generation}"
                )
            if record is not None and record.inventory is None:
                log.warning(
                    "replacing the ConfigMap %s, because its content is damaged",
                    inventory_configmap.NAME,
                )
            version = record.version if record is not None else None
            inventory_configmap.put(api, InventoryRecord(inventory, version=version))

    def _grant_permissions(self, api: Api, desired: DesiredState) -> None:
        """Apply the controller's roles and bindings, even if somebody changed them. Wait until they take effect."""
        client = ServerSideApply(api)
        for title, item in desired.objects.items():
            if item["metadata"]["name"] == CONTROLLER_USER:
                client.apply(item, desired.revision(title))
        for _ in range(_PERMISSION_CHECKS):
            is_authorized, _ = self._read_record()
            if is_authorized:
                return
            time.sleep(0.05)

    def _apply_objects(self, api: Api, desired: DesiredState, record: InventoryRecord) -> None:
        """Apply the objects that are due, and store the refused objects in the record."""
        applied: set[str] = set()
        refused: dict[str, str] = {}
        client = RecordedApply(api, desired)
        for title, item in desired.objects.items():
            if record.applied and (title not in record.refused or self._backoff.remaining(title) > 0):
                continue
            try:
                client.apply(title)
                applied.add(title)
            except Exception as error:  # no error of one object may delay the others
                if is_unavailable(error):
                    api.ready()  # raises if the API server is the cause, so that no object is blamed
                refused[title] = _short_reason(error)
                self._postpone(title, item, refused[title], record)
        client.save()
        self._store_results(api, desired.inventory, applied, refused)

    def _postpone(self, title: str, item: Json, reason: str, record: InventoryRecord) -> None:
        """Delay the next attempt for a refused object, and report the refusal."""
        pause = self._backoff.extend(title)
        if record.refused.get(title) != reason:
            log.warning("%s; trying again", describe_refusal(title, reason))
        if pause > _EVENT_AFTER_S:
            warn(self._api, _object_reference(item), "ObjectRefused", describe_refusal(title, reason))

    def _store_results(self, api: Api, inventory: Inventory, applied: set[str], refused: Mapping[str, str]) -> None:
        """Mark the generation as applied in the record, and update the record's list of refused objects."""
        while True:
            record = inventory_configmap.get(api)
            if record is None or not record.holds(inventory):
                return  # another artifact has replaced the record, and all of its objects are due
            candidates = record.refused if record.applied else refused
            still_refused = {
                title: refused.get(title, reason) for title, reason in candidates.items() if title not in applied
            }
            if record.applied and still_refused == record.refused:
                return
            if inventory_configmap.put(api, replace(record, applied=True, refused=still_refused)):
                return

    def _report(self, inventory: Inventory, record: InventoryRecord, pending: list[str]) -> None:
        """Report how this machine's artifact relates to the record: in the log, as an Event, and in a file."""
        report = compare(inventory, record)
        report = replace(report, warnings=(*report.warnings, *pending))
        for problem in report.problems:
            warn(self._api, _RECORD_REFERENCE, "ArtifactIgnored", f"{self._config.node}: {problem}")
        if report == self._last_report:
            return
        if self._last_report is None or report.state != self._last_report.state:
            if report.problems:
                log.error("%s", "; ".join(report.problems))
            else:
                log.log(logging.WARNING if report.warnings else logging.INFO, "%s", report.state)
        write_atomic(self._config.runtime / "status.json", json.dumps(asdict(report)), mode=0o600)
        self._last_report = report


def _new_backoff() -> KeyedBackoff:
    return KeyedBackoff(maximum=600.0, reset_after=3600.0)


def _object_reference(item: Json) -> Json:
    """Return the fields that identify an object in an Event."""
    metadata = item["metadata"]
    names = {key: metadata[key] for key in ("namespace", "name") if metadata.get(key)}
    return {"apiVersion": item["apiVersion"], "kind": item["kind"], **names}


def _short_reason(error: Exception) -> str:
    """Return why an object was refused, without long values. The API server may quote a pod with all its secrets."""
    first_line = str(error).partition("\n")[0]
    return printable(re.sub(r"(Invalid value: ).{80,}(: )", r"\1...\2", first_line), 300)
