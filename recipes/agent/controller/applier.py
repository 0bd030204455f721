"""Apply the cluster's objects, each object once for each generation.

The control plane with the newest artifact first writes its inventory into the record (record.py), so that the denial of
a machine takes effect immediately. Then it applies the objects one by one, with server-side apply. Roles and bindings
come first, so that machines can join while the other objects are still being applied.

An annotation on each object says which artifact the object came from. So neither a restart nor another control plane
applies the object again, and an administrator's changes persist until the next generation.

If the API server refuses an object, the record lists the object with the reason. The controller then retries only the
refused objects, after pauses that grow up to ten minutes.

A new API server accepts its first bindings only from the group system:masters, and the objects may need any permission.
So the controller issues a certificate for this group before each round, and deletes it afterwards.
"""

from __future__ import annotations

import hashlib
import json
import logging
import re
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, NoReturn
from urllib.parse import quote

from ..host.crypto import compute_hmac
from ..host.files import write_atomic
from ..host.log import printable
from ..kube.backoff import KeyedBackoff, RetryLoop
from ..kube.client import APPLY, METADATA, Api, ApiError, is_unavailable
from ..kube.client_certificates import Authority, Identity
from ..kube.events import warn
from ..protocol.errors import AgentError
from ..protocol.types import Json
from . import inventory_configmap
from .inventory import DesiredState, Inventory, read_artifact, signature
from .inventory_configmap import InventoryRecord
from .prune import ORIGIN, prune

log = logging.getLogger(__name__)

COMMON_NAME = "nodebake:controller"  # the daemon's user name, and the name of the roles and bindings that it needs
_PRUNING = "the removal of add-ons"  # is retried and reported like an object
_POLL = 5.0  # seconds between two checks of the artifact's files
_AGAIN = 300.0  # seconds between two checks of the record, even if nothing has changed
_ANSWERED = 60.0  # seconds to wait for an answer; admission webhooks may take half of this time
_TRIES = 40  # checks of the daemon's new permissions, which take effect a moment after they were applied
_LASTING = 4.0  # seconds; no Event for a shorter pause, because the object may only be waiting for its definition
_SHOWN = 20  # maximum number of refused objects that `nodebake status` lists
_MANAGER = "nodebake"  # field manager for server-side apply


@dataclass(frozen=True, slots=True)
class Place:
    """Locations on this machine.

    server: URL of the API server
    authority: the cluster's CA
    seal_key: see compute_hmac()
    artifact: folder of the installed artifact, /etc/nodebake
    runtime: folder in memory, for certificates and for the report to `nodebake status`
    node: name of this machine
    """

    server: str
    authority: Authority
    seal_key: Path
    artifact: Path
    runtime: Path
    node: str


class Applier:
    def __init__(self, place: Place, identity: Identity, changed: Callable[[], None]) -> None:
        """Prepare the applier.

        identity: the daemon's regular client certificate, with few permissions
        changed: called after another artifact was read
        """
        self.seal: inventory_configmap.Seal = partial(compute_hmac, place.seal_key)
        self.allowed = threading.Event()  # set once the daemon's regular certificate has its permissions
        self._place = place
        self._changed = changed
        self._api = Api(place.server, place.authority.certificate, identity)
        self._masters = Identity(place.authority, place.runtime / "apply.pem", "nodebake:apply", "system:masters")
        self._wake = threading.Event()
        self._artifact: DesiredState | None = None
        self._read: object = None
        self._pauses = KeyedBackoff(maximum=600.0, reset_after=3600.0)
        self._reported: Json = {}

    def artifact(self) -> DesiredState | None:
        """Return this machine's artifact. Returns None until it was read."""
        return self._artifact

    def wake(self) -> None:
        """Check the record now, because it has changed."""
        self._wake.set()

    def stop(self) -> None:
        """Delete the system:masters certificate before the program ends."""
        self._masters.remove()

    def run(self) -> NoReturn:
        retry = RetryLoop("cluster objects", maximum=60)
        while True:
            self._wake.clear()
            try:
                seconds = self._reconcile()
                retry.succeeded()
            except Exception as error:
                seconds = retry.failed(error)
            self._rest(seconds)

    def _rest(self, seconds: float) -> None:
        """Wait until the record or the artifact changes, but at most the given number of seconds."""
        until = time.monotonic() + seconds
        before = self._read
        while (left := until - time.monotonic()) > 0 and not self._wake.wait(min(_POLL, left)):
            now = signature(self._place.artifact)
            if now != self._read and now == before:
                return  # the files have changed, and are complete because they did not change since the last check
            before = now

    def _reconcile(self) -> float:
        """Apply the objects that are due. Returns the seconds until the next check."""
        try:
            artifact = self._refresh()
        except (OSError, ApiError, AgentError):
            self._look()  # sets `allowed`: CSRs can be approved by the cluster's inventory, without an artifact
            raise
        allowed, held = self._look()
        inventory = artifact.inventory
        if allowed and held is not None and held.inventory is not None and not _is_newer(inventory, held.inventory):
            self._report(inventory, held)
            if held.inventory.document != inventory.document or (held.applied and not held.refused):
                return _AGAIN
            if held.applied and (left := min(map(self._pauses.remaining, held.refused))) > 0:
                return left
        elif (left := self._pauses.remaining(inventory_configmap.NAME)) > 0:  # somebody keeps changing the record
            return left
        else:
            self._pauses.extend(inventory_configmap.NAME)
        api = Api(self._place.server, self._place.authority.certificate, self._masters, _ANSWERED)
        try:
            held = self._publish(api, inventory)
            if not allowed:
                self._grant(api, artifact)
            self._apply(api, artifact, held)
        finally:
            api.close()
            self._masters.remove()
        return 1.0

    def _refresh(self) -> DesiredState:
        latest = signature(self._place.artifact)
        if self._artifact is None or latest != self._read:
            try:
                self._artifact = read_artifact(self._place.artifact)
            except (ValueError, LookupError, TypeError) as error:
                raise AgentError(
                    f"cannot read the artifact in {self._place.artifact}: {type(error).__name__}"
                ) from error
            self._read = latest
            self._pauses = KeyedBackoff(maximum=600.0, reset_after=3600.0)
            log.info(
                f"cluster objects: the artifact on this machine has generation {self._artifact.inventory.generation}"
            )
            self._changed()
        return self._artifact

    def _look(self) -> tuple[bool, InventoryRecord | None]:
        """Read the record with the daemon's regular certificate.

        Returns whether the certificate has the permission to do so, and the record if there is one.
        """
        try:
            held = inventory_configmap.get(self._api, self.seal)
        except ApiError as refused:
            if refused.status != 403:
                raise
            return False, None
        self.allowed.set()
        return True, held

    def _publish(self, api: Api, inventory: Inventory) -> InventoryRecord:
        """Write this machine's inventory into the record, if it is newer than the cluster's. Returns the record."""
        while True:
            held = inventory_configmap.get(api, self.seal)
            if held is not None and held.inventory is not None and not _is_newer(inventory, held.inventory):
                if held.inventory.document != inventory.document:
                    raise AgentError(f"the cluster already has another artifact of generation {held.generation}")
                return held
            if held is not None and held.inventory is None:
                log.info(
                    f"inventory: replacing the ConfigMap {inventory_configmap.NAME}, because its seal is not valid."
                    " Somebody changed"
                    " it, or an old version of Nodebake wrote it"
                )
            inventory_configmap.put(
                api, InventoryRecord(inventory, version=held.version if held is not None else None), self.seal
            )

    def _grant(self, api: Api, artifact: DesiredState) -> None:
        """Apply the daemon's own roles and bindings, even if somebody changed them, and wait until they take effect."""
        kinds: dict[str, Json] = {}
        for item in artifact.objects.values():
            if item["metadata"]["name"] == COMMON_NAME:
                _patch(api, _path(api, item, kinds), item, _origin(artifact))
        for _ in range(_TRIES):
            if self._look()[0]:
                return
            time.sleep(0.05)

    def _apply(self, api: Api, artifact: DesiredState, held: InventoryRecord) -> None:
        """Apply the objects that are due, and record the refused ones."""
        done: set[str] = set()
        refused: dict[str, str] = {}
        kinds: dict[str, Json] = {}
        for title, item in (*artifact.objects.items(), (_PRUNING, None)):
            if held.applied and (title not in held.refused or self._pauses.remaining(title) > 0):
                continue
            try:
                if item is None:
                    prune(api, artifact)
                else:
                    _apply_once(api, _path(api, item, kinds), item, _origin(artifact))
                done.add(title)
            except Exception as error:  # no error of one object may delay the others
                if is_unavailable(error):
                    api.ready()  # raises if the API server is the cause, so that no object is blamed
                refused[title] = reason = _reason(error)
                pause = self._pauses.extend(title)
                if held.refused.get(title) != reason:
                    log.info(f"cluster objects: {title} was refused: {reason}; trying again")
                if pause > _LASTING and item is not None:
                    metadata = item["metadata"]
                    about = {key: item[key] for key in ("apiVersion", "kind")}
                    about |= {key: metadata[key] for key in ("namespace", "name") if metadata.get(key)}
                    warn(self._api, about, "ObjectRefused", f"{title}: {reason}")
        self._write_down(api, artifact.inventory, done, refused)

    def _write_down(self, api: Api, inventory: Inventory, done: set[str], refused: Mapping[str, str]) -> None:
        while True:
            held = inventory_configmap.get(api, self.seal)
            if held is None or held.inventory is None or held.inventory.document != inventory.document:
                return  # another artifact has replaced the record, and all of its objects are due
            before = held.refused if held.applied else refused
            left = {title: refused.get(title, reason) for title, reason in before.items() if title not in done}
            if held.applied and left == held.refused:
                return
            if inventory_configmap.put(api, replace(held, applied=True, refused=left), self.seal):
                return

    def _report(self, inventory: Inventory, held: InventoryRecord) -> None:
        """Compare this machine's artifact with the cluster's record, for the journal and `nodebake status`."""
        problems: list[str] = []
        warnings: list[str] = []
        if inventory.generation < held.generation:
            state = (
                f"this machine's artifact has generation {inventory.generation}, and the cluster has {held.generation}."
                " To update this machine, run nodebake apply with its latest artifact"
            )
            warnings.append(state)
        elif held.inventory is not None and held.inventory.document != inventory.document:
            state = f"the cluster already has another artifact of generation {inventory.generation}"
            problems.append(
                f"this machine's artifact is ignored: {state}. They differ in {_difference(inventory, held.inventory)}."
                " To use this one, run nodebake apply with it on every control plane, and then:"
                f" kubectl -n kube-system delete configmap {inventory_configmap.NAME}"
            )
            about = {
                "apiVersion": "v1",
                "kind": "ConfigMap",
                "namespace": "kube-system",
                "name": inventory_configmap.NAME,
            }
            warn(self._api, about, "ArtifactIgnored", f"{self._place.node}: {problems[0]}")
        elif not held.applied:
            state = f"generation {inventory.generation} is being applied"
        elif not held.refused:
            state = f"generation {inventory.generation} is applied"
        else:
            state = (
                f"generation {inventory.generation} is applied, except {len(held.refused)} objects that were refused"
            )
            warnings += [f"{title} was refused: {reason}" for title, reason in held.refused.items()][:_SHOWN]
        report: dict[str, Any] = {"state": state, "problems": problems, "warnings": warnings}
        report["artifact"] = hashlib.sha256(inventory.document).hexdigest()
        if report != self._reported:
            if state != self._reported.get("state"):
                log.info(f"cluster objects: {'; '.join(problems) or state}")
            write_atomic(self._place.runtime / "status.json", json.dumps(report).encode(), mode=0o600)
            self._reported = report


def _is_newer(inventory: Inventory, other: Inventory) -> bool:
    return inventory.generation > other.generation


def _difference(inventory: Inventory, other: Inventory) -> str:
    """Return the names of the machines that differ between two inventories."""
    names = sorted(
        name
        for name in {*inventory.kubelets, *other.kubelets}
        if inventory.kubelets.get(name) != other.kubelets.get(name)
    )
    return printable(", ".join(names), 200) if names else "their objects"


def _origin(artifact: DesiredState) -> str:
    """Return the annotation's value for an artifact: its generation, and the beginning of its digest."""
    inventory = artifact.inventory
    return f"{inventory.generation}-{hashlib.sha256(inventory.document).hexdigest()[:12]}"


def _reason(error: Exception) -> str:
    """Return why an object was refused, without long values. The API server may quote a pod with all its secrets."""
    return printable(re.sub(r"(Invalid value: ).{80,}(: )", r"\1...\2", str(error).partition("\n")[0]), 300)


def _path(api: Api, item: Json, kinds: dict[str, Json]) -> str:
    """Return the URL path of an object.

    kinds: cache, URL path of a group and version -> kind -> resource
    """
    version = item["apiVersion"]
    kind = item["kind"]
    metadata = item["metadata"]
    root = f"/apis/{version}" if "/" in version else f"/api/{version}"
    if root not in kinds:
        try:
            listed = api.call("GET", root)["resources"]
        except ApiError as refused:
            if refused.status != 404:
                raise
            listed = []
        kinds[root] = {entry["kind"]: entry for entry in listed if "/" not in entry["name"]}
    if kind not in kinds[root]:
        raise AgentError(f"the API server has no kind {kind} in {version}. Its CustomResourceDefinition may be missing")
    resource = kinds[root][kind]
    folder = f"/namespaces/{metadata.get('namespace') or 'default'}" if resource["namespaced"] else ""
    return quote(f"{root}{folder}/{resource['name']}/{metadata['name']}")


def _apply_once(api: Api, path: str, item: Json, origin: str) -> None:
    """Apply an object, unless its annotation says that this artifact's version was applied already."""
    try:
        metadata = api.call("GET", path, accept=METADATA)["metadata"]
        if metadata.get("annotations", {}).get(ORIGIN) == origin:
            return
    except ApiError as refused:
        if refused.status != 404:
            raise
    _patch(api, path, item, origin)


def _patch(api: Api, path: str, item: Json, origin: str) -> None:
    metadata = item["metadata"]
    marked = {**item, "metadata": {**metadata, "annotations": {**(metadata.get("annotations") or {}), ORIGIN: origin}}}
    query = {"fieldManager": _MANAGER, "force": "true", "fieldValidation": "Strict"}
    api.call("PATCH", path, marked, query=query, kind=APPLY)
