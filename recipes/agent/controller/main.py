"""Start the controller's threads, and report to systemd when it is ready."""

from __future__ import annotations

import logging
import os
import signal
import socket
import threading
import time
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import FrameType
from typing import NoReturn

from ..kube.backoff import RetryLoop
from ..kube.client import METADATA, METADATA_LIST, Api, ApiError
from ..kube.client_certificates import Authority, Identity
from ..kube.informer import Informer
from ..kube.resources import CONFIG_MAPS, NODES
from . import inventory_configmap, labels, tokens
from .applier import COMMON_NAME, Applier, Place
from .csr_approver import REQUESTS, Approver, Stored, keep
from .inventory import Inventory
from .inventory_configmap import NAME, InventoryRecord
from .labels import Labeller, Seen
from .quota import POD_REQUESTS, Quota, keep_pod_request
from .tokens import SECRETS, TYPE, Token, Tokens

log = logging.getLogger(__name__)


def main(
    *,
    server: str,
    authority: Path,
    authority_key: Path,
    seal_key: Path,
    artifact: Path,
    runtime: Path,
    node: str,
    forfeit_after: float,
    retire_after: float,
) -> NoReturn:
    """Run the controller. `nodebake controller --help` explains the parameters."""
    runtime.mkdir(mode=0o700, parents=True, exist_ok=True)
    for leftover in runtime.glob("*.pem"):  # from an earlier process that was killed
        leftover.unlink()
    place = Place(
        server=server,
        authority=Authority(authority, authority_key),
        seal_key=seal_key,
        artifact=artifact,
        runtime=runtime,
        node=node,
    )
    controller = Controller(place, retire_after, forfeit_after)

    def end(number: int, frame: FrameType | None) -> None:
        controller.applier.stop()
        os._exit(0)

    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, end)
    controller.run()


class Controller:
    """The controller's threads and the objects that they share."""

    def __init__(self, place: Place, retire_after: float, forfeit_after: float) -> None:
        self._place = place
        self._own = Identity(place.authority, place.runtime / "controller.pem", COMMON_NAME)
        self.applier = Applier(place, self._own, self._look_at_everything)
        self.tokens = Tokens(self._api(), self._inventory, self.applier, retire_after=retire_after)
        self.approver = Approver(self._api(), self._inventory, self.tokens.held_for, forfeit_after=forfeit_after)
        self.labeller = Labeller(self._api(), self._inventory)
        self.quota = Quota(self._api())
        self._record: Informer[InventoryRecord] = Informer(
            "inventory",
            self._api(),
            CONFIG_MAPS,
            partial(inventory_configmap.read, seal=self.applier.seal),
            self._record_changed,
            self._look_at_everything,
            query={"fieldSelector": f"metadata.name={NAME}"},
        )
        self.nodes: Informer[Seen] = Informer(
            "nodes", self._api(), NODES, labels.keep, self._node_changed, self._look_at_everything
        )
        self.secrets: Informer[Token] = Informer(
            "tokens",
            self._api(),
            SECRETS,
            tokens.keep,
            self.tokens.secret_changed,
            self._look_at_everything,
            query=TYPE,
            accept=(METADATA_LIST, METADATA),
        )
        self.requests: Informer[Stored] = Informer(
            "certificates", self._api(), REQUESTS, keep, self._request_changed, self.quota.changed, page=20
        )
        self.pod_requests: Informer[Stored] = Informer(
            "certificates of pods",
            self._api(),
            POD_REQUESTS,
            keep_pod_request,
            lambda name, before, after: self.quota.changed(),
            self.quota.changed,
        )
        self._last: Inventory | None = None

    def run(self) -> NoReturn:
        self._wait_for_server()
        _start("objects", self.applier.run)
        self.applier.allowed.wait()  # on a new API server, the controller has no permissions before its first objects
        loops: dict[str, Callable[[], object]] = {
            "inventory": self._record.run,
            "nodes": self.nodes.run,
            "secrets": self.secrets.run,
            "requests": self.requests.run,
            "pod requests": self.pod_requests.run,
            "approve": partial(self.approver.work.run, partial(self.approver.look, self.requests)),
            "tokens": partial(self.tokens.work.run, partial(self.tokens.look, self.nodes, self.secrets)),
            "labels": partial(self.labeller.work.run, partial(self.labeller.look, self.nodes)),
            "quota": partial(self.quota.work.run, lambda _: self.quota.reconcile(self.requests, self.pod_requests)),
        }
        for name, loop in loops.items():
            _start(name, loop)
        while True:
            signal.pause()

    def _api(self) -> Api:
        return Api(self._place.server, self._place.authority.certificate, self._own)

    def _inventory(self) -> Inventory | None:
        """Return the newer inventory: the cluster's or this machine's. Returns None until the record was read."""
        artifact = self.applier.artifact()
        inventories = [item for item in (self._last, artifact.inventory if artifact else None) if item is not None]
        return (
            max(inventories, key=lambda item: item.generation, default=None) if self._record.synced.is_set() else None
        )

    def _record_changed(self, name: str, before: InventoryRecord | None, after: InventoryRecord | None) -> None:
        if after is not None and after.inventory is not None and after.inventory != self._last:
            self._last = after.inventory
            log.info(f"inventory: the cluster has generation {after.generation}")
            self._look_at_everything()
        self.applier.wake()

    def _node_changed(self, name: str, before: Seen | None, after: Seen | None) -> None:
        self.tokens.node_changed(name, before, after)
        self.labeller.node_changed(name, before, after)

    def _request_changed(self, name: str, before: Stored | None, after: Stored | None) -> None:
        self.approver.changed(name, before, after)
        self.quota.changed()

    def _look_at_everything(self) -> None:
        """Queue all objects again. Called after a complete list, and for a new inventory or artifact."""
        inventory = self._inventory()
        if inventory is not None:
            self.tokens.work.add_all(inventory.kubelets)
            self.labeller.work.add_all(self.nodes.names())
            self.approver.work.add_all(self.requests.names())

    def _wait_for_server(self) -> None:
        """Wait until the API server answers, even if it is not ready yet.

        A new API server becomes ready a second later, when it has created its own roles. Until then it already accepts
        requests from system:masters, with which the controller applies the first objects.
        """
        retry = RetryLoop(f"the API server {self._place.server}", maximum=1)
        api = self._api()
        while True:
            try:
                api.ready()
                break
            except ApiError:
                break
            except OSError as error:
                time.sleep(retry.failed(error))
        api.close()
        _notify(f"READY=1\nSTATUS=connected to {self._place.server}")
        log.info(f"the API server {self._place.server} answers")


def _start(name: str, loop: Callable[[], object]) -> None:
    """Run an endless loop in its own thread. If the loop fails, exit, so that systemd restarts the program."""

    def guarded() -> None:
        try:
            loop()
        finally:
            traceback.print_exc()
            os._exit(1)

    threading.Thread(target=guarded, name=name, daemon=True).start()


def _notify(text: str) -> None:
    """Send a notification to systemd, as sd_notify(3) does."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
        channel.connect(f"\0{address[1:]}" if address.startswith("@") else address)
        channel.sendall(text.encode())
