"""Name the pods and the data that a rollout takes out of service, on the Nodes that it drains or has to refuse."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence

from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json
from nodebake.protocol.updates.facts import natural_order, ranges
from nodebake.protocol.updates.rollout import MachineReport

from ...controller.objects import object_record
from ...host.log import abbreviate, short_reason
from ...host.system import System
from ...kube import masters
from ...kube.client import METADATA_LIST, Api
from ...kube.resources import NODES, VOLUMES
from ..coordinator import drain, evicted_pods
from ..coordinator.scheduler import is_drained

_POD_SEARCH_S = 30  # for the pods of all drained Nodes, and again for those of all removed Nodes
_MAX_PODS = 50  # names in one line


def describe(
    system: System, roles: Mapping[str, str], reports: Mapping[str, MachineReport], removed: Collection[str] = ()
) -> list[str]:
    """Return the lines of the plan. An error becomes a warning, because it must not stop a rollback.

    Args:
        roles: Machine name -> role, for the machines of the rollout.
        reports: Machine name -> report, after the machines have prepared the rollout.
        removed: The kubelets that this or an earlier generation has removed.
    """
    drained = [name for name, report in reports.items() if is_drained(report, roles)]
    if not (drained or removed):
        return []
    lines: list[str] = []
    try:
        with masters.connect(system) as api:
            if removed:
                lines += _removed_machines(api, removed)
            if drained:
                lines += _lost_pods(api, drained, "drained", object_record.get(api))
    except (AgentError, OSError) as error:
        lines.append(f"WARNING: cannot list the pods and claims of drained or removed machines: {short_reason(error)}")
    return lines


def _removed_machines(api: Api, removed: Collection[str]) -> Iterator[str]:
    """Describe the removed machines that still have a Node or a claim."""
    nodes = [node["metadata"]["name"] for node in api.items(NODES, accept=METADATA_LIST)]
    nodes = [name for name in nodes if name in removed]
    claims = _claims_by_machine(api, removed)
    names = sorted({*nodes, *claims}, key=natural_order)
    if not names:
        return
    yield f"REMOVED, so the cluster refuses these machines and gives them no pods: {', '.join(ranges(names))}"
    for name in filter(claims.__contains__, names):
        yield f"  data that stays on {name}, where no pod and no backup can reach it: {', '.join(sorted(claims[name]))}"
    yield from (f"  {line}" for line in _lost_pods(api, nodes, "removed", object_record.ObjectRecord()))
    yield "  To get a machine back with its volumes, add it to the cluster file again. A rollback does not do that"


def _claims_by_machine(api: Api, machines: Collection[str]) -> dict[str, set[str]]:
    """Return machine -> NAMESPACE/NAME of the claims whose volumes no other machine can mount."""
    claims = defaultdict(set)
    for volume in api.items(VOLUMES):
        spec = volume["spec"]
        if volume["status"].get("phase") != "Bound":
            continue
        terms = spec.get("nodeAffinity", {}).get("required", {}).get("nodeSelectorTerms", ())
        holders = [_selected(term, machines) for term in terms]
        if all(holders):
            for name in set().union(*holders):
                claims[name].add(f"{spec['claimRef']['namespace']}/{spec['claimRef']['name']}")
    return claims


def _selected(term: Json, machines: Collection[str]) -> set[str]:
    """Return the names in a node selector term, if all are among `machines`. CSI drivers use their own label keys."""
    rules = [*term.get("matchExpressions", ()), *term.get("matchFields", ())]
    lists = [rule["values"] for rule in rules if rule["operator"] == "In"]
    return {name for names in lists if all(name in machines for name in names) for name in names}


def _lost_pods(api: Api, nodes: Sequence[str], kind: str, returning: object_record.ObjectRecord) -> Iterator[str]:
    """Describe what the pods of some Nodes lose.

    Args:
        kind: The adjective for these Nodes.
        returning: The objects that are created again after their eviction.
    """
    bare = []
    with_data = []
    unchecked: Sequence[str] = ()
    deadline = time.monotonic() + _POD_SEARCH_S
    version = drain.pods_version(api)
    for position, node in enumerate(nodes):
        if time.monotonic() > deadline:
            unchecked = nodes[position:]
            break
        for pod in drain.tenant_pods(api, node, version):
            metadata = pod["metadata"]
            if "deletionTimestamp" in metadata:
                continue
            name = f"{metadata['namespace']}/{metadata['name']}"
            if not (drain.has_controller(pod) or evicted_pods.entry_of(returning, metadata)):
                bare.append(name)
            if any("emptyDir" in volume or "ephemeral" in volume for volume in pod["spec"].get("volumes", ())):
                with_data.append(name)
    if bare:
        more = f" and {len(bare) - _MAX_PODS} more" if len(bare) > _MAX_PODS else ""
        names = ", ".join(sorted(bare)[:_MAX_PODS])
        yield f"WARNING: pods on {kind} Nodes that are deleted, and that nothing creates again: {names}{more}"
    if with_data:
        names = abbreviate(sorted(with_data))
        yield f"pods on {kind} Nodes that lose their emptyDir or ephemeral volumes: {len(with_data)} ({names})"
    if unchecked:
        yield f"WARNING: more pods may be affected. Not checked within {_POD_SEARCH_S} s: {abbreviate(unchecked)}"
