"""Find the cluster's generation in etcd and on the machines' disks, and keep these copies in step.

If copies have forked, etcd decides, and without etcd the other control planes do.
"""

from __future__ import annotations

import logging
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

from nodebake.protocol import paths
from nodebake.protocol.descent import Head, combine

from ..content.client import Client, client_context
from ..etcd import client as etcd
from ..etcd import finished
from ..host import generations, identity
from ..host.system import System
from ..kube import api_servers

log = logging.getLogger(__name__)

_TIMEOUT_S = 5


def ask_etcd(system: System) -> tuple[etcd.Etcd, finished.Finished | None]:
    """Return a client for a member that this machine uses, and the last finished generation.

    Raises:
        EtcdError: No member answers with a majority.
        OSError: The client certificate cannot be read, as on a worker.
    """
    urls = identity.environment(system).get("APISERVER_ETCD_SERVERS")
    *others, last = [etcd.Etcd(etcd.API_SERVER, url) for url in urls.split(",")] if urls else [etcd.Etcd(etcd.CLIENT)]
    for member in others:
        try:
            return member, finished.read(member)
        except etcd.EtcdError as error:
            log.debug("trying the next etcd member: %s", error)
    return last, finished.read(last)


def find(system: System, *new_node_files: System) -> Head | None:
    """Return the cluster's generation, as far as this machine and those that answer know it. Change nothing.

    Args:
        system: The machine.
        new_node_files: The files of an artifact. A new machine knows the control planes only from these files.
    """
    recorded = None
    with suppress(etcd.EtcdError, OSError):
        recorded, _ = finished.read_head(ask_etcd(system)[0])
    answers = next(filter(None, map(_ask_control_planes, (system, *new_node_files))), [])
    return combine([recorded, *answers, generations.of_cluster(system)])


def synchronize(system: System, member: etcd.Etcd) -> Head | None:
    """Raise etcd's copy and this machine's copy to the cluster's generation, and return that generation.

    This machine's own generation counts unless the cluster refuses it. Only control planes and etcd machines call this.

    Raises:
        EtcdError: etcd has no majority.
    """
    highest = generations.highest(system)
    while True:
        recorded, revision = finished.read_head(member)
        is_known = recorded is not None and (highest is None or recorded.includes(highest.lineage))
        answers = [] if is_known else _ask_control_planes(system)  # etcd may have come from an old backup
        head = combine([recorded, *answers, generations.of_cluster(system)])
        head = head.advance(highest) if head else highest
        if head is None:
            return None
        try:
            if head != recorded and not finished.swap_head(member, head, revision):
                continue
            generations.remember_cluster(system, head)
        except (etcd.EtcdError, OSError) as error:  # a full database or disk must not keep the API server down
            log.warning("cannot record the cluster's %s: %s", head.generation, error)
        return head


def _ask_control_planes(node_files: System) -> list[Head]:
    """Return the answers of the other control planes."""
    servers = api_servers.listed(node_files.text(paths.API_SERVERS) or "")
    name = identity.environment(node_files).get("NODE_NAME")
    hosts = [server.host for server in servers if server.name != name]
    with ThreadPoolExecutor(16) as pool:
        return list(filter(None, pool.map(partial(_ask, node_files), hosts)))


def _ask(node_files: System, host: str) -> Head | None:
    certificate = filter(node_files.exists, (paths.CONTENT_CERTIFICATE, paths.CONTENT_KEY))
    try:
        context = client_context(*map(node_files.path, certificate), authority=node_files.path(paths.CONTENT_CA))
        return Head.parse(Client(host, context, _TIMEOUT_S).send("GET", "/update/generation"))
    except OSError as error:
        log.debug("cannot ask the control plane %s for the cluster's generation: %s", host, error)
        return None
