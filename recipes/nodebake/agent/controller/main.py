"""Start the controller's threads, and report to systemd when the controller is ready."""

from __future__ import annotations

import logging
import os
import signal
import socket
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import FrameType
from typing import NoReturn

from nodebake.protocol.exit_codes import ExitCode

from ..kube.backoff import RetryLoop
from ..kube.client import METADATA, METADATA_LIST, Api, ApiError
from ..kube.client_certificates import Authority, Identity
from ..kube.informer import Informer
from ..kube.resources import CONFIG_MAPS, NODES
from . import claim_resizer, inventory_configmap
from .apply.applier import CONTROLLER_USER, Applier
from .apply.revocations import Revocations
from .charts.installer import ChartInstaller
from .config import ControllerConfig
from .deployment import Deployment
from .inventory import Inventory, Kubelet
from .inventory_configmap import InventoryRecord
from .nodes import quotas
from .nodes.bootstrap_tokens import SECRETS, TOKEN_SELECTOR, CachedToken, TokenManager, cache_token
from .nodes.csr_approver import CSRS, CachedCsr, CsrApprover, cache_csr
from .nodes.node_labels import CachedNode, NodeLabeller, cache_node
from .objects import credential_objects

log = logging.getLogger(__name__)


def main(
    *,
    server: str,
    authority: Path,
    authority_key: Path,
    artifact: Path,
    target: Path,
    runtime: Path,
    node: str,
    helm: Path,
    forfeit_after: float,
    retire_after: float,
) -> NoReturn:
    """Run the controller. `nodebake controller --help` explains the parameters."""
    runtime.mkdir(mode=0o700, parents=True, exist_ok=True)
    for leftover in runtime.glob("*.pem"):  # from an earlier process that was killed
        leftover.unlink()
    config = ControllerConfig(
        server=server,
        authority=Authority(authority, authority_key),
        artifact=artifact,
        runtime=runtime,
        node=node,
        target=target,
    )
    controller = Controller(config, helm, retire_after, forfeit_after)

    def shut_down(number: int, frame: FrameType | None) -> None:
        controller.stop()
        os._exit(ExitCode.OK)

    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, shut_down)
    controller.run()


class Controller:
    """The controller's informers and reconcilers. Each of them runs in its own thread.

    Args:
        config: Addresses and files on this machine.
        helm: Path of Helm, which only clusters with helmCharts have.
        retire_after: Seconds after which the bootstrap token of a Ready Node is deleted.
        forfeit_after: Seconds after which another key may use a bootstrap token if no Node has joined.
    """

    def __init__(self, config: ControllerConfig, helm: Path, retire_after: float, forfeit_after: float) -> None:
        self._config = config
        self._identity = Identity(config.authority, config.runtime / "controller.pem", CONTROLLER_USER)
        self._cluster_inventory: Inventory | None = None
        self._latest_record: InventoryRecord | None = None
        self._applier = Applier(config, self._identity, self._queue_all)
        self._charts = ChartInstaller(config, helm, self._new_api(), self._deployed)
        self._revocations = Revocations(config)
        self._tokens = TokenManager(
            self._new_api(), self._inventory, self._applier, self._revocations.has, retire_after=retire_after
        )
        self._approver = CsrApprover(
            self._new_api(), self._approved, self._tokens.binding_age, forfeit_after=forfeit_after
        )
        self._labeller = NodeLabeller(self._new_api(), self._labelled, self._is_removed)
        self._request_quota = quotas.Quota(self._new_api(), quotas.REQUEST_QUOTA)
        self._event_quota = quotas.Quota(self._new_api(), quotas.EVENT_QUOTA)
        self._resizer = claim_resizer.ClaimResizer(self._new_api(), self._new_api())
        self._record: Informer[InventoryRecord] = Informer(
            "inventory ConfigMaps",
            self._new_api(),
            CONFIG_MAPS,
            inventory_configmap.read,
            self._record_changed,
            self._queue_all,
            query={"fieldSelector": f"metadata.name={inventory_configmap.NAME}"},
        )
        self._nodes: Informer[CachedNode] = Informer(
            "Nodes", self._new_api(), NODES, cache_node, self._node_changed, self._queue_all
        )
        self._secrets: Informer[CachedToken] = Informer(
            "bootstrap token Secrets",
            self._new_api(),
            SECRETS,
            cache_token,
            self._tokens.secret_changed,
            self._queue_all,
            query=TOKEN_SELECTOR,
            accept=(METADATA_LIST, METADATA),
        )
        self._csrs: Informer[CachedCsr] = Informer(
            "CertificateSigningRequests",
            self._new_api(),
            CSRS,
            cache_csr,
            self._csr_changed,
            self._request_quota.schedule,
            page=20,
        )
        self._pod_requests: Informer[quotas.Owner] = Informer(
            "PodCertificateRequests",
            self._new_api(),
            quotas.POD_REQUESTS,
            quotas.cache_pod_request,
            lambda name, before, after: self._request_quota.schedule(),
            self._request_quota.schedule,
            is_optional=True,  # the API v1 exists since Kubernetes 1.37
        )
        self._events: Informer[quotas.Owner] = Informer(
            "Events of machines",
            self._new_api(),
            quotas.EVENTS,
            quotas.cache_event,
            lambda name, before, after: self._event_quota.schedule(),
            self._event_quota.schedule,
            query={"labelSelector": quotas.WRITER_LABEL},
            accept=(METADATA_LIST, METADATA),
        )

    def run(self) -> NoReturn:
        self._wait_for_api_server()
        _start_thread("object applier", self._applier.run)
        # On a new API server, the controller has no permissions until its first objects are applied.
        # Never wait without a limit here: only this thread runs signal handlers, but any thread may receive a signal.
        while not self._applier.authorized.wait(1):
            pass
        _start_thread("inventory informer", self._record.run)
        _start_thread("revocations", partial(self._revocations.run, lambda: self._latest_record, self._queue_all))
        _start_thread("Node informer", self._nodes.run)
        _start_thread("Secret informer", self._secrets.run)
        _start_thread("CSR informer", self._csrs.run)
        _start_thread("PodCertificateRequest informer", self._pod_requests.run)
        _start_thread("Event informer", self._events.run)
        _start_thread("CSR approver", partial(self._approver.run, self._csrs))
        _start_thread("token manager", partial(self._tokens.run, self._nodes, self._secrets))
        _start_thread("Node labeller", partial(self._labeller.run, self._nodes))
        _start_thread("CSR quota", partial(self._request_quota.run, [self._csrs, self._pod_requests]))
        _start_thread("Event quota", partial(self._event_quota.run, [self._events]))
        _start_thread("claim informer", self._resizer.claims.run)
        _start_thread("claim resizer", self._resizer.run)
        _start_thread("chart installer", self._charts.run)
        while True:
            time.sleep(1)

    def stop(self) -> None:
        """Clean up before the program ends."""
        self._applier.stop()

    def _new_api(self) -> Api:
        return Api(self._config.server, self._config.authority.certificate, self._identity)

    def _inventory(self) -> Inventory | None:
        """Return the newer inventory: the cluster's or this machine's. Return None until the record was read."""
        if not self._record.synced.is_set():
            return None
        cluster = self._cluster_inventory
        desired = self._applier.desired_state()
        if desired is not None and (cluster is None or desired.inventory.replaces(cluster)):
            return desired.inventory
        return cluster

    def _approved(self) -> Inventory | None:
        """Return the inventory that decides about CSRs."""
        inventory = self._inventory()
        record = self._latest_record
        if inventory and record and record.deployed:
            return credential_objects.with_stricter_approval(inventory, record.deployed)
        return inventory

    def _labelled(self, name: str) -> Kubelet | None:
        """Return a member with the labels and taints of the target. A machine that the target lacks has its own."""
        inventory = self._inventory()
        record = self._latest_record
        member = inventory.kubelets.get(name) if inventory else None
        planned = record.deployed.kubelets.get(name) if record and record.deployed else None
        return planned if planned and member and planned.role == member.role else member

    def _is_removed(self, name: str) -> bool:
        """Wait for the inventory too. All control planes share it, so none of them undoes another's taint."""
        inventory = self._inventory()
        return inventory is not None and name not in inventory.kubelets and self._revocations.is_removed(name)

    def _deployed(self) -> Deployment | None:
        """Return the target if the objects of the last plan were applied."""
        record = self._latest_record
        return self._applier.deployment(record) if record else None

    def _record_changed(self, name: str, before: InventoryRecord | None, after: InventoryRecord | None) -> None:
        self._latest_record = after
        self._charts.wake()
        if after is not None and after.inventory is not None and after.inventory != self._cluster_inventory:
            self._cluster_inventory = after.inventory
            log.info(
                "the cluster's inventory of machines now has generation %d (the number of its build)", after.generation
            )
            self._queue_all()
        elif before and after and before.deployed != after.deployed:
            self._queue_all()
        self._applier.wake()

    def _node_changed(self, name: str, before: CachedNode | None, after: CachedNode | None) -> None:
        self._tokens.node_changed(name, before, after)
        self._labeller.node_changed(name, before, after)

    def _csr_changed(self, name: str, before: CachedCsr | None, after: CachedCsr | None) -> None:
        self._approver.csr_changed(name, before, after)
        self._request_quota.schedule()

    def _queue_all(self) -> None:
        """Queue all objects again. Called after a complete list, and for a new inventory or artifact."""
        self._charts.wake()
        inventory = self._inventory()
        if inventory is not None:
            self._tokens.queue.add_all({*inventory.kubelets, *self._tokens.owners()})
            self._labeller.queue.add_all(self._nodes.names())
            self._approver.queue.add_all(self._csrs.names())

    def _wait_for_api_server(self) -> None:
        """Wait until the API server answers, even if it is not ready yet.

        A new API server becomes ready a second later, when it has created its own roles. Until then it already accepts
        requests from system:masters, with which the controller applies the first objects.
        """
        retry = RetryLoop(f"connect to the API server {self._config.server}", maximum=1)
        api = self._new_api()
        while True:
            try:
                api.ready()
                break
            except ApiError:
                break
            except OSError as error:
                time.sleep(retry.failed(error))
        api.close()
        _notify_systemd(f"READY=1\nSTATUS=connected to the API server {self._config.server}")
        log.info("connected to the API server %s", self._config.server)


def _start_thread(name: str, loop: Callable[[], object]) -> None:
    """Run an endless loop in its own thread. If the loop fails, exit, so that systemd restarts the program."""

    def run_or_exit() -> None:
        try:
            loop()
        finally:
            log.exception('internal error in the thread "%s"; exiting, so that systemd restarts the controller', name)
            os._exit(ExitCode.FAILURE)

    threading.Thread(target=run_or_exit, name=name, daemon=True).start()


def _notify_systemd(text: str) -> None:
    """Send a notification to systemd, as sd_notify(3) does."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
        channel.connect(f"\0{address[1:]}" if address.startswith("@") else address)
        channel.sendall(text.encode())
