"""Order copies and clones of claims from their nodes, on a control plane. volume_to_target.py is the node's side."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from urllib.parse import quote

from nodebake import kubectl_plugin
from nodebake.protocol.backups import claims
from nodebake.protocol.errors import AgentError

from ..backup_store.bound_claims import Claim
from ..backup_store.repository import Repository, Taken, file_name
from ..backup_store.write_limit import Allowance
from ..host.log import printable
from ..kube.client import Api
from ..volumes.calls import Access, Answer, CloneResult, Command, CopyAtBarrier, CopyVolumes, Task
from ..volumes.directory import LocalVolume
from . import node_client, restic_gateway
from .call_channel import Vote
from .restic_gateway import Gateway

_MAX_FINGERPRINT = 64  # characters, which the index keeps for each copy


@dataclass(frozen=True)
class Order:
    """A request to copy one claim.

    Attributes:
        claim: The claim.
        repository: The claim's own repository, which must exist.
        tags: The tags of the snapshot, name -> value.
        parent: The last copy in this repository, or None to read everything.
        limit: The largest size of the copy in bytes, if the namespace has one.
        siblings: The names of the namespace's other repositories, also those of deleted claims.
    """

    claim: Claim
    repository: Repository
    tags: dict[str, str]
    parent: Taken | None
    limit: int | None
    siblings: tuple[str, ...] = ()


@dataclass(frozen=True)
class CloneOrder:
    """The clones that stay on the nodes for a rollback.

    Attributes:
        rollback_generation: The number of the generation to which the rollback would return.
        names: NAMESPACE/CLAIM of the claims that get a clone.
        results: NAMESPACE/CLAIM -> the node's word, for each claim whose node has tried to keep a clone.
    """

    rollback_generation: int = 0
    names: Collection[str] = ()
    results: dict[str, CloneResult] = field(default_factory=dict)


def take(
    api: Api,
    orders: Sequence[Order],
    pause_s: float,
    stop: threading.Event,
    clone_order: CloneOrder | None = None,
    vote: Vote | None = None,
) -> list[Taken | AgentError]:
    """Let one node copy claims that share a pause, and return a result for each order.

    Args:
        api: A client with all permissions, which no other thread uses.
        orders: The claims.
        pause_s: The longest pause of their pods.
        stop: Ends the copies within seconds.
        clone_order: Names the claims whose clones stay, and gets their results.
        vote: The barrier that the node shares with others.

    Returns:
        The copy, or a RepositoryError if the control plane has seen the target fail, or another AgentError. A volume
        that has not changed gets the snapshot of its parent.

    Raises:
        AgentError, OSError: There is a barrier, and the node has failed. Without the barrier, it may still succeed.
    """
    clone_order = clone_order or CloneOrder()
    gates: dict[str, Gateway] = {}
    deadline = time.monotonic() + kubectl_plugin.JOB_S

    def check() -> int:
        if stop.is_set():
            raise AgentError("the backup was interrupted")
        if time.monotonic() > deadline:
            raise AgentError(f"{node_name} has not finished within a day")
        if all(gate.fault for gate in gates.values()):
            raise AgentError("no copy can succeed")
        return sum(gate.moved for gate in gates.values())

    try:
        node_name = _node_of(orders[0].claim)
        with ExitStack() as cleanup:
            tasks = []
            for order in orders:
                allowance = Allowance(order.repository, order.limit, order.siblings)
                opened = restic_gateway.opened(order.repository, node_name, allowance.admit)
                gates[order.claim.name], access = cleanup.enter_context(opened)
                tasks.append(_task(order, access, keeps_clone=order.claim.name in clone_order.names))
            request = CopyVolumes(tasks, pause_s, clone_order.rollback_generation)
            answers = _call(api, node_name, request, clone_order, vote, check, stop)
    except (AgentError, OSError) as error:
        faults = {name: gate.fault for name, gate in gates.items() if gate.fault}
        if vote and len(faults) < len(orders):
            raise
        return [faults.get(order.claim.name) or AgentError(str(error)) for order in orders]
    return [_result(order, answers.get(order.claim.name, Answer()), gates[order.claim.name]) for order in orders]


def clone(api: Api, group: Sequence[Claim], pause_s: float, clone_order: CloneOrder, vote: Vote | None = None) -> None:
    """Let one node keep clones of local claims that share a pause, without a copy. Raise AgentError or OSError."""
    node_name = ""
    tasks = []
    for claim in group:
        source = None
        with suppress(AgentError):  # if the command's container does not run, the files are cloned
            source = _command(claim)
        if volume := LocalVolume.of(claim.volume):
            node_name = volume.node
            tasks.append(Task(claim.name, None, [], volume, source, "", False, None, keeps_clone=True))
    _call(api, node_name, CopyVolumes(tasks, pause_s, clone_order.rollback_generation), clone_order, vote)


def _call(
    api: Api,
    node_name: str,
    request: CopyVolumes,
    clone_order: CloneOrder,
    vote: Vote | None,
    check: Callable[[], int] = int,
    stop: threading.Event | None = None,
) -> dict[str, Answer]:
    answers = node_client.call(api, node_name, CopyAtBarrier(request) if vote else request, check, stop, vote or bool)
    for task in request.tasks:
        if task.keeps_clone and (result := answers.get(task.claim, Answer()).clone):
            clone_order.results[task.claim] = result
    return answers


def _node_of(claim: Claim) -> str:
    if claim.coverage.command:
        return _container_of(claim, claim.coverage.command)[0]
    if volume := LocalVolume.of(claim.volume):
        return volume.node
    raise AgentError(claim.coverage.reason)


def _container_of(claim: Claim, command: claims.Command) -> tuple[str, str]:
    """Return the node and the ID of the container that runs a backup command."""
    for pod in (pod for pod in claim.pods if pod["metadata"]["name"] == command.pod):
        for status in pod.get("status", {}).get("containerStatuses", ()):
            if status["name"] == command.container and "running" in status.get("state", {}):
                return pod["spec"]["nodeName"], status["containerID"]
    raise AgentError(f"the container {command.container} of the pod {command.pod} does not run")


def _command(claim: Claim) -> Command | None:
    source = claim.coverage.command
    if source is None:
        return None
    return Command(_container_of(claim, source)[1], list(source.words), file_name(claim.name), source.directory)


def _task(order: Order, access: Access, *, keeps_clone: bool) -> Task:
    claim = order.claim
    parent = order.parent
    # On a slow link, fewer uploads at a time finish sooner, so an interrupted copy loses less.
    options = ["--option=rest.connections=3", "--host=nodebake"]
    options += [f"--tag={name}={quote(value)}" for name, value in order.tags.items()]
    command = _command(claim)
    if parent and parent.kind == claims.Kind.APPLICATION:
        parent = None
    # restic would choose a parent itself, which a compromised node may have forged.
    options.append(f"--parent={parent.snapshot}" if parent and not command else "--force")
    was_inconsistent = parent is not None and parent.kind == claims.Kind.LIVE_FILES
    fingerprint = parent.fingerprint if parent and not was_inconsistent else ""
    volume = LocalVolume.of(claim.volume)
    return Task(claim.name, access, options, volume, command, fingerprint, was_inconsistent, order.limit, keeps_clone)


def _result(order: Order, answer: Answer, gate: Gateway) -> Taken | AgentError:
    """Check the node's answer against what the gateway has seen."""
    reading = answer.reading
    if reading is None:
        return gate.fault or AgentError(printable(answer.error, 1000) or "the node has not copied the claim")
    command = order.claim.coverage.command
    if not reading.result and order.parent and reading.fingerprint and reading.fingerprint == order.parent.fingerprint:
        snapshot = order.parent.snapshot
    elif reading.result in gate.snapshots:
        snapshot = reading.result
    else:
        return AgentError("the node names a copy that it has not written")
    is_plausible = bool(command) == (reading.kind == claims.Kind.APPLICATION) and 0 <= reading.size < 1 << 60
    if not is_plausible or len(reading.fingerprint) > _MAX_FINGERPRINT:
        return AgentError("the node's description of the copy is invalid")
    return Taken(
        snapshot=snapshot,
        kind=reading.kind,
        size=reading.size,
        is_empty=reading.is_empty,
        directory=command.directory if command else "",
        fingerprint=reading.fingerprint,
        doubt=printable(reading.doubt, 1000),
    )
