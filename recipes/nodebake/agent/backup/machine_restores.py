"""Record what `restore machine` still has to do, and tell status which machines need that command.

The ConfigMap kube-system/nodebake-machine-restores has one key for each machine. Only control planes may write it, and
it outlives the machine's Node. All functions raise AgentError or OSError.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field

from nodebake.protocol.kubernetes.workloads import is_offline
from nodebake.protocol.typed_json import Reader
from nodebake.protocol.types import Json

from ..host.log import abbreviate
from ..kube.as_node import is_ready
from ..kube.client import MERGE, Api, get_object, try_call
from ..kube.resources import CONFIG_MAPS, NODES, VOLUMES, command_to_delete
from ..volumes.directory import LocalVolume
from . import restore

_NAME = "nodebake-machine-restores"
_PATH = f"{CONFIG_MAPS}/{_NAME}"


@dataclass
class Progress:
    """The unfinished work for one machine.

    Attributes:
        boot_id: The boot ID with which the machine was taken out of service, or None while it is in service.
        volumes: The new manifests of the PersistentVolumes whose data is complete on another node.
        places: The directories that may have data although their PersistentVolume names another node.
        held: The claims NAMESPACE/CLAIM that are being restored in place.
        run: A random name of the run that has written this record.
    """

    boot_id: str | None = None
    volumes: list[Json] = field(default_factory=list)
    places: list[LocalVolume] = field(default_factory=list)
    held: list[str] = field(default_factory=list)
    run: str = ""


_PROGRESS = Reader(
    Progress,
    f"the ConfigMap {_NAME}",
    f"Save it, because it may have PersistentVolumes. Then: {command_to_delete(_NAME)}",
)


def command(machine: str) -> str:
    """Return the command that restores a machine, or finishes its restore."""
    return f"kubectl nodebake restore machine {machine}"


def read(api: Api) -> dict[str, Progress]:
    """Return machine -> progress."""
    return {machine: _PROGRESS.parse(text) for machine, text in get_object(api, _PATH).get("data", {}).items()}


def write(api: Api, machine: str, progress: Progress) -> Progress:
    """Store the progress, or delete the record if no work remains. Return what a reader gets from now on."""
    try_call(api, "POST", CONFIG_MAPS, {"metadata": {"name": _NAME}})
    text = None if progress == Progress(run=progress.run) else json.dumps(asdict(progress))
    api.call("PATCH", _PATH, {"data": {machine: text}}, kind=MERGE)
    return _PROGRESS.parse(text or "{}")


def advice(api: Api, pods_with_claims: list[Json]) -> Iterator[tuple[str, str]]:
    """Yield each machine that needs the command, with a sentence for status."""
    nodes = {node["metadata"]["name"]: node for node in api.items(NODES)}
    records = read(api)
    needed = defaultdict(set)
    for manifest in api.items(VOLUMES):
        if restore.is_bound(manifest) and (volume := LocalVolume.of(manifest)):
            needed[volume.node].add(manifest["spec"]["claimRef"]["namespace"])
    for pod in pods_with_claims:
        if pod["spec"].get("nodeName") in nodes.keys() - records.keys():
            needed[pod["spec"]["nodeName"]].add(pod["metadata"]["namespace"])
    for name in sorted(needed.keys() | records.keys()):
        progress = records.get(name, Progress())
        node = nodes.get(name, {})
        has_leftovers = progress.boot_id is None and any(is_ready(nodes.get(old.node, {})) for old in progress.places)
        if progress.volumes or (is_ready(node) and (progress.held or has_leftovers)):
            yield name, f"the restore of the machine {name} is not finished. To finish it: {command(name)}"
        elif progress.boot_id is not None and is_ready(node):
            yield name, f"{name} is back. To set its old data aside, and to let it run pods again: {command(name)}"
        elif needed[name] and (not node or is_offline(node)):
            problem = f"{name} is offline, and has claims of {abbreviate(sorted(needed[name]))}"
            yield name, f"{problem}. If it will not return soon, power it off, and run: {command(name)}"
