"""Ask the control planes for the update bundles with which this machine can catch up.

The machine may have an ISO from years ago, with expired certificates of retired CAs. So it cannot verify the control
planes, and relies on keys that no rotation replaces: its machine certificate identifies it, the cluster's key has
signed the manifest, and only this machine's key opens its node files.

A worker has no such key, and presents its kubelet's credentials. So only a worker verifies the control planes.
"""

from __future__ import annotations

import json
import logging
import ssl
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from enum import Enum, auto
from typing import NamedTuple

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.updates.target import TARGET, ClusterTarget
from nodebake.protocol.updates.update_round import UpdateRound

from ...content.client import Client, client_context
from ...content.index import BUNDLES, PREVIOUS
from ...helpers import wait_for_api
from ...host.crypto import decrypt, verify_manifest
from ...host.identity import Machine
from ...host.system import System
from ...kube import api_servers
from ...kube.client import loopback_context as unverified_context
from . import prepare

log = logging.getLogger(__name__)


class Offer(NamedTuple):
    """A bundle that lists this machine.

    Attributes:
        entry: The bundle's entry in the content store.
        manifest: The verified manifest.
        source: The control plane that has the entry.
        digest: Digest of the manifest.
        target: That control plane's copy of the target. It is not signed, so no machine goes back because of it.
    """

    entry: str
    manifest: UpdateRound
    source: Client
    digest: str = ""
    target: ClusterTarget | None = None


class _Failure(Enum):
    UNREACHABLE = auto()
    REFUSED = auto()  # for example, the control plane has too many downloads, or its API server is down


def control_planes(system: System, machine: Machine, context: ssl.SSLContext | None = None) -> list[Client]:
    """Return clients for the other control planes. One that restores the site has the bundles itself."""
    token = ""
    if machine.role == "worker":  # the kubelet's certificate survives a reinstallation if it is on a data disk
        certificate = [paths.KUBELET_CERTIFICATE] if wait_for_api.has_valid_kubelet_certificate() else []
        context = client_context(*certificate)
        token = wait_for_api.read_kubeconfig(paths.BOOTSTRAP_KUBECONFIG)["token"]
    elif context is None:
        context = unverified_context()
        context.load_cert_chain(system.path(paths.MACHINE_CERTIFICATE))
    servers = api_servers.listed(system.path(paths.API_SERVERS).read_text())
    left_out = "" if system.exists(paths.SITE_RESTORE) else machine.node
    return [Client(server.host, context, 30, token) for server in servers if server.name != left_out]


def find(system: System, machine: Machine) -> list[Offer] | None:
    """Return the offers of all control planes that answer, or None if the machine has to ask again."""
    path = "/update/finished" if machine.role == "worker" else "/update/bundles"
    with ThreadPoolExecutor(16) as pool:
        answers = list(pool.map(lambda source: _ask(system, source, path), control_planes(system, machine)))
    found = [offer for answer in answers if isinstance(answer, list) for offer in answer]
    # A reinstalled control plane has no bundles at first. That proves nothing while another one withholds its own.
    is_withheld = _Failure.REFUSED in answers and not found
    if is_withheld or all(answer == _Failure.UNREACHABLE for answer in answers):
        return None
    return [offer for offer in found if machine.node in offer.manifest.machines]


def node_files(system: System, machine: Machine, offer: Offer) -> bytes:
    """Return the machine's packed node files, which are not verified yet. Raise AgentError or OSError."""
    if machine.role == "worker":
        query = f"?bundle={offer.digest}" if offer.entry == PREVIOUS else ""
        return offer.source.send("GET", f"/update/finished/{machine.node}{query}")
    entry = offer.manifest.machines[machine.node]
    encrypted = _download(offer.manifest.node_files.digest, control_planes(system, machine))
    return decrypt(encrypted[entry.offset : entry.offset + entry.size], system.path(paths.UPDATE_KEY))


def _ask(system: System, source: Client, path: str) -> list[Offer] | _Failure:
    try:
        entries = json.loads(source.send("GET", path))
        digests = {entry: entries[entry] for entry in BUNDLES if entry in entries}
        manifests = {digest: verify_manifest(system, _download(digest, [source])) for digest in set(digests.values())}
        target = TARGET.parse(entries["target"]) if "target" in entries else None
    except (AgentError, ValueError, TypeError) as error:
        log.debug("cannot list the update bundles of the control plane %s: %s", source.address, error)
        return _Failure.UNREACHABLE if isinstance(error.__cause__, OSError) else _Failure.REFUSED
    return [Offer(entry, manifests[digest], source, digest, target) for entry, digest in digests.items()]


def _download(digest: str, peers: Sequence[Client]) -> bytes:
    return prepare.download(peers, f"/payloads/{digest}", digest)
