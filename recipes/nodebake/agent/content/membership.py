"""Decide which machines are current, and which of the stored update bundles each of them may read.

This control plane's node files list the current machines. A bundle that is newer than these files is pending. It may
add machines, which have to take part in its rollout. It may also deny machines, which must get nothing of it, although
this control plane still accepts them.
"""

from __future__ import annotations

import logging
from functools import lru_cache
from threading import Lock
from typing import NamedTuple

from nodebake.protocol.errors import AgentError
from nodebake.protocol.updates import update_round

from ..host import generations
from ..host.system import System
from .index import bundles_for_catch_up
from .node_users import NodeUsers
from .store import Store

log = logging.getLogger(__name__)


class StoredBundle(NamedTuple):
    """The values of a bundle's manifest that decide about access. Digests are SHA-256 in hex.

    Attributes:
        digest: Digest of the manifest.
        number: Number of its generation.
        roles: Name of a machine -> its role. A bundle lists neither removed nor denied machines.
        parts: Digests of the manifest and all its parts.
        shared_parts: Digests of the layers and of the parts for all workers, without images for only some pools.
    """

    digest: str
    number: int
    roles: dict[str, str]
    parts: frozenset[str]
    shared_parts: frozenset[str]

    def has_server(self, name: str) -> bool:
        """Return whether a machine is listed with another role than worker."""
        return self.roles.get(name, "worker") != "worker"


class Membership:
    """The machines in this control plane's node files and in its store. Thread-safe."""

    def __init__(self, store: Store, nodes: NodeUsers) -> None:
        self._store = store
        self._nodes = nodes
        self._parsing = Lock()  # thousands of requests must not parse a large manifest at the same time

    def has_node(self, user: str) -> bool:
        """Return whether a kubelet's user name belongs to a current node."""
        return user in self._nodes

    def has_machine(self, name: str, token_id: str, revision: int) -> bool:
        """Return whether a machine certificate is current. Only a worker's certificate has a token ID."""
        if token_id:
            return self._nodes.worker_with(token_id) == name
        if revision < self._nodes.revision_of(name):  # a higher one is valid: the machine gets it before the others
            return False
        return self._nodes.has_server(name) or any(
            bundle.has_server(name) and _is_pending(bundle) for bundle in self.bundles().values()
        )

    def bundles(self) -> dict[str, StoredBundle]:
        """Return name of the entry -> bundle, for the bundles whose manifests are readable."""
        bundles = {}
        for name, digest in bundles_for_catch_up(self._store.entries).items():
            try:
                with self._parsing:
                    bundles[name] = _read(self._store, digest)
            except (AgentError, OSError, ValueError, LookupError) as error:
                log.debug("cannot read the signed manifest of %s: %s", name, error)
        return bundles


def is_withheld(bundle: StoredBundle, machine: str) -> bool:
    """Return whether a bundle is about to remove or deny a machine."""
    return machine not in bundle.roles and _is_pending(bundle)


def _is_pending(bundle: StoredBundle) -> bool:
    installed = generations.of_credentials(System())
    return installed is None or bundle.number > installed.number


@lru_cache(maxsize=8)
def _read(store: Store, digest: str) -> StoredBundle:
    manifest = update_round.parse(b"".join(store.read(digest)))
    groups = [item.parts if name.startswith("worker-") else item.layers for name, item in manifest.payloads.items()]
    return StoredBundle(
        digest=digest,
        number=manifest.generation.number,
        roles=manifest.roles,
        parts=frozenset({digest, *manifest.digests}),
        shared_parts=frozenset(part.digest for parts in groups for part in parts),
    )
