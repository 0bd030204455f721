"""Keep the generation record (protocol/updates/generation_record.py) in etcd and on the machines' disks in step.

A control plane reads the record before its API server starts, so the record cannot be a Kubernetes object.
If copies have forked, etcd decides, and without etcd the other control planes do.
"""

from __future__ import annotations

import base64
import logging
import zlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from nodebake.protocol import paths, versions
from nodebake.protocol.typed_json import UnreadableRecord, parse_cached
from nodebake.protocol.updates.ancestry import Head, combine
from nodebake.protocol.updates.generation import Generation
from nodebake.protocol.updates.generation_record import RECORD_FILE, GenerationRecord
from nodebake.protocol.updates.target import Build, ClusterTarget

from ..content.client import Client, client_context
from ..etcd import client as etcd
from ..etcd import database
from ..host import generations, identity
from ..host.system import System
from ..kube import api_servers

log = logging.getLogger(__name__)

_KEY = "/nodebake/record"  # compressed, because the facts of 5,000 machines approach etcd's limit for a value
_IN_ETCD = RECORD_FILE.at(
    f"the key {_KEY} in etcd",
    "If other control planes can read it, reinstall this machine from a newer ISO. Otherwise power on all"
    f" control planes, so that their copies return, and run as root on an etcd member: etcdctl del {_KEY}",
)
_ETCD_TIMEOUT_S = 3.0
_TIMEOUT_S = 5


class Answer(NamedTuple):
    """etcd's copy of the record.

    Attributes:
        member: A client for the member that has answered.
        revision: etcd's revision of the last change of the record.
        etcd_cluster: ID of the etcd cluster.
    """

    member: etcd.Etcd
    record: GenerationRecord
    revision: str
    etcd_cluster: str


def ask_etcd(system: System) -> Answer:
    """Read the record from the first of this machine's etcd members that answers.

    Raises:
        EtcdError: No member answers with a majority, or the record is damaged.
        OSError: The client certificate cannot be read, as on a worker.
    """
    urls = identity.environment(system).get("APISERVER_ETCD_SERVERS")
    *others, last = [etcd.Etcd(etcd.API_SERVER, url) for url in urls.split(",")] if urls else [etcd.Etcd(etcd.CLIENT)]
    for member in others:
        try:
            return _read(member)
        except etcd.EtcdError as error:
            log.debug("trying the next etcd member: %s", error)
    return _read(last)


def in_snapshot(snapshot: Path) -> GenerationRecord:
    """Return the record in an intact snapshot of etcd. A missing record is empty.

    Raises:
        EtcdError: The record is unreadable.
    """
    value = database.value_of(snapshot, _KEY.encode())
    return _decode(value) if value else GenerationRecord()


def find_newest(system: System, *new_node_files: System) -> Head | None:
    """Return the cluster's generation, as far as this machine and those that answer know it. Change nothing.

    Args:
        system: The machine.
        new_node_files: The files of an artifact. A new machine knows the control planes only from these files.
    """
    recorded = None
    with suppress(etcd.EtcdError, OSError):
        recorded = ask_etcd(system).record.newest
    answers = next(filter(None, map(_ask_control_planes, (system, *new_node_files))), [])
    return combine([recorded, *answers, generations.record(system).newest])


def synchronize(
    system: System,
    confirmed: ClusterTarget | None = None,
    change: Callable[[GenerationRecord], GenerationRecord] = lambda record: record,
) -> GenerationRecord:
    """Raise etcd's copy and this machine's copy to what both know, and return that record.

    Only control planes and etcd machines call this. A control plane's result always has a target.

    Args:
        confirmed: The target of the stored rollout, which no copy may have yet.
        change: Returns the record with a change that etcd has to store. Called again if another machine was faster.

    Raises:
        EtcdError: etcd has no majority, has a damaged record, or has refused the change.
        OSError: The client certificate cannot be read.
    """
    while True:
        answer = ask_etcd(system)
        merged = _merge_copies(system, answer, confirmed)
        record = change(merged)
        try:
            if record != answer.record and not _swap(answer, record):
                continue
            _remember(system, record)
        except (etcd.EtcdError, OSError) as error:  # a full database must not keep the API server down
            if record != merged:
                raise
            log.warning("cannot record the cluster's generations in etcd: %s", error)
            is_restored = record.target and record.target.is_restored  # the controller has to know that in any case
            _remember(system, replace(answer.record, target=record.target) if is_restored else answer.record)
        return record


def _merge_copies(system: System, answer: Answer, confirmed: ClusterTarget | None) -> GenerationRecord:
    """Add what this machine knows to etcd's copy. The machine's own generation counts unless the cluster refuses it."""
    record = answer.record
    highest = generations.highest(system)
    if record.newest is None or (highest and not record.newest.includes(highest.lineage)):
        # etcd may have come from an old backup.
        record = replace(record, newest=combine([record.newest, *_ask_control_planes(system)]))
    record = record.merge(_shared_parts(system, generations.record(system))).merge(GenerationRecord(target=confirmed))
    record = replace(record, newest=record.newest.advance(highest) if record.newest else highest)
    if _is_etcd_machine(system):
        return record
    return replace(record, target=(record.target or _first_target(system)).found_in(answer.etcd_cluster))


def _first_target(system: System) -> ClusterTarget:
    """Return the target of a new cluster, which is this control plane's generation."""
    kubernetes = versions.installed(system.path(paths.VERSIONS))["kubernetes"]
    return ClusterTarget.first(Build(generations.running(system) or Generation(0), kubernetes=kubernetes))


def _is_etcd_machine(system: System) -> bool:
    return identity.identity(system).role == "etcd"


def _shared_parts(system: System, record: GenerationRecord) -> GenerationRecord:
    """Return the parts that pass between etcd and this machine's disk.

    An etcd machine has its target from the content services, which must not be able to set the target in etcd.
    """
    if _is_etcd_machine(system):
        return GenerationRecord(record.newest)
    return GenerationRecord(record.newest, record.target, record.finished)


def _remember(system: System, record: GenerationRecord) -> None:
    if record.finished and record.finished.generation != generations.of_credentials(system):
        record = replace(record, finished=None)  # after a restore, no surviving disk may have that generation's files
    try:
        generations.remember(system, _shared_parts(system, record))
    except OSError as error:  # a full disk must not keep the API server down
        log.warning("cannot record the cluster's generations on this machine: %s", error)


def _read(member: etcd.Etcd) -> Answer:
    """Read linearizably, so that a member that is cut off cannot give an old answer."""
    response = member.call("kv/range", {"key": etcd.encode(_KEY)}, seconds=_ETCD_TIMEOUT_S)
    [entry] = response.get("kvs", [{}])
    record = _decode(base64.b64decode(entry.get("value", ""))) if entry else GenerationRecord()
    return Answer(member, record, entry.get("mod_revision", "0"), response["header"]["cluster_id"])


def _decode(value: bytes) -> GenerationRecord:
    """Raise EtcdError for an unreadable record, which a control plane from an old ISO would otherwise replace."""
    try:
        return parse_cached(_IN_ETCD, zlib.decompress(value))
    except zlib.error:
        error = _IN_ETCD.error("its compression is damaged")
    except UnreadableRecord as unreadable:
        error = unreadable
    raise etcd.EtcdError(error.problem, error.remedy)


def _swap(answer: Answer, record: GenerationRecord) -> bool:
    """Store the record. Return False if another machine has written since the answer."""
    value = base64.b64encode(zlib.compress(record.to_json().encode())).decode()
    unchanged = {"key": etcd.encode(_KEY), "target": "MOD", "mod_revision": answer.revision}
    put = {"request_put": {"key": etcd.encode(_KEY), "value": value}}
    return bool(answer.member.call("kv/txn", {"compare": [unchanged], "success": [put]}).get("succeeded"))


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
        return Head.parse(Client(host, context, _TIMEOUT_S).send("GET", "/update/generation?format=2"))
    except OSError as error:
        log.debug("cannot ask the control plane %s for the cluster's generation: %s", host, error)
    except UnreadableRecord as error:  # one control plane must not keep the other machines from booting
        log.warning("ignoring the control plane %s: %s", host, error)
    return None
