"""Carry out a confirmed plan. Each step can be repeated. The functions raise AgentError or OSError."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Container, Sequence
from dataclasses import replace
from http import HTTPStatus
from typing import Any

from nodebake.protocol.backups.claims import name_of
from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ...backup import downtime, namespace_restores, restore, set_aside_data
from ...backup.hold_owner import Hold, Owner
from ...backup_store import series
from ...controller.charts import saved_releases
from ...controller.inventory import title
from ...controller.objects.server_side_apply import ServerSideApply
from ...host.log import printable, short_reason
from ...kube.as_node import is_ready
from ...kube.client import MERGE, Api, get_object, try_call
from ...kube.resources import NODES, VOLUMES
from . import data, kinds, pods, postgres, writer
from .kinds import Stage
from .plan import Plan

log = logging.getLogger(__name__)

_RETRY_S = 20  # definitions, quotas and deletions take effect a moment after their requests
_END_S = 300  # for pods to shut down
_READY_S = 600
_POLL_S = 0.5
_PROGRESS_S = 15


def wait(find: Callable[[], Sequence[str]], seconds: float) -> Sequence[str]:
    """Repeat a function until it returns no obstacle, and log the first one. Return those that remain at the end."""
    deadline = time.monotonic() + seconds
    next_report = time.monotonic() + 2
    while (obstacles := find()) and time.monotonic() < deadline:
        if time.monotonic() > next_report:
            log.info("waiting for %s", printable(obstacles[0], 500))
            next_report = time.monotonic() + _PROGRESS_S
        time.sleep(_POLL_S)
    return obstacles


def held_claims(api: Api, namespace: str) -> list[str]:
    """Return the claims whose pods wait for the restore of a namespace."""
    holds = downtime.unfinished(api).items()
    return [name for name, hold in holds if hold.owner == Owner.NAMESPACE and name.partition("/")[0] == namespace]


def _bind(api: Api, claim: Json, step: data.Step) -> Json:
    """Give a claim a volume on its earlier node, which may be the only one where its pods can run."""
    node = next((source.node for source in step.sources if not isinstance(source, str)), "")
    if node and is_ready(get_object(api, f"{NODES}/{node}")):
        set_aside_data.attract(api, claim, node)
    return restore.bind(api, claim, node)


class Work:
    """One attempt at a restore. It prints what it has done.

    Args:
        api: A client with all permissions, whose user may write Nodebake's ConfigMaps.
        plan: The plan.
    """

    def __init__(self, api: Api, plan: Plan) -> None:
        self._api = api
        self._plan = plan
        self._namespace = plan.saved.point.namespace
        self._command = namespace_restores.command(self._namespace)
        self._hold = Hold(Owner.NAMESPACE, self._command)
        self._progress = plan.progress
        self._pending: dict[str, Json] = {}  # the objects that have not been accepted yet
        self._reasons: dict[str, str] = {}

    def restore(self) -> None:
        """Bring back the objects and the data, and let the pods start."""
        changes = self._plan.changes
        had_data = self._progress.has_data or not self._plan.is_resumed
        self._note(has_data=had_data and not any(step.is_held or step.is_deleting for step in self._plan.steps))
        steps = self._after_deletions()
        downtime.begin(self._api, [step.name for step in steps if step.is_held], self._hold)
        log.info("restoring the objects that pods need")
        urgent = {f"Namespace {self._namespace}", *kinds.needed_by(changes.items)}
        urgent |= {title(item) for item in changes.items if kinds.kind_of(item) in kinds.WORKLOADS}
        self._write(changes.of_stage(Stage.FOUNDATION), urgent)
        self._write(changes.of_stage(Stage.SETTINGS), urgent)
        for step in steps:
            self._fill(step)
        log.info("restoring the workloads")
        for item in changes.removed:
            path = ServerSideApply(self._api).path(item)
            try_call(self._api, "DELETE", path, {"propagationPolicy": "Foreground"}, tolerated=(HTTPStatus.NOT_FOUND,))
        client = ServerSideApply(self._api)
        webhooks = [writer.unable_to_block(client, item) for item in filter(kinds.has_webhooks, changes.items)]
        self._write([*webhooks, *changes.of_stage(Stage.WORKLOADS)], urgent)  # some operators need their webhooks
        for line in saved_releases.adopt(self._api, self._namespace, self._plan.saved.items.values()):
            print(line)
        self._start_pods()
        self._note(has_data=True, stale=[])

    def finish(self) -> None:
        """Wait for the workloads, and write the objects that need them, such as the resources that a webhook checks."""
        items = self._plan.changes.items
        extensions = self._plan.changes.of_stage(Stage.EXTENSIONS)
        omitted = {step.item["metadata"]["name"] for step in self._plan.steps if step.is_omitted}
        states = [(item, self._plan.saved.state_of(item)) for item in items]
        resources = [(item, sorted(set(state.claims) - omitted)) for item, state in states if state.has_pods]
        log.info("waiting up to %d minutes until the workloads are ready", _READY_S // 60)

        def unready() -> list[str]:
            self._try_pending()  # an operator may need its resources to start a pod that another workload waits for
            client = ServerSideApply(self._api)
            if resources:  # a saved object may be the link between a resource and its pods
                writer.reconnect(client, self._plan.changes.of_stage(Stage.WORKLOADS))
            lines = pods.unready(client, items) + pods.unready_resources(client, self._namespace, resources)
            claims = [title(step.item) for step in self._plan.steps if step.name not in self._progress.without]
            return lines or pods.unready_with_data(self._api, self._namespace, claims)

        problems = wait(unready, _READY_S)
        try:
            if not problems:  # a webhook without its pods could block other applications
                self._write(list(map(self._in_force, extensions)), set(map(title, items)))
        finally:
            writer.reconnect(ServerSideApply(self._api), [*items, *(step.item for step in self._plan.steps)])
        if problems:
            remedy = f"The data is back. Remove the cause, and then run again: {self._command}"
            if not self._pending and not extensions:
                namespace_restores.write(self._api, self._namespace, None)  # a repetition would undo the repair
                remedy = f"All objects and the data are back. See: kubectl -n {self._namespace} get pods"
            raise AgentError("not all workloads are ready", "\n  ".join([remedy, *problems]))
        namespace_restores.write(self._api, self._namespace, None)

    def _in_force(self, item: Json) -> Json:
        was_written = kinds.has_webhooks(item) and title(item) not in self._pending
        return writer.with_present_authorities(ServerSideApply(self._api), item) if was_written else item

    def _after_deletions(self) -> Sequence[data.Step]:
        """End the pods that delay the deletion of claims. Return the plan for the claims as they are afterwards."""
        plan = self._plan
        deleting = [step for step in plan.steps if step.is_deleting]
        if not deleting:
            return plan.steps

        def remaining() -> list[str]:
            live = [(step, get_object(self._api, restore.claim_path(step.name))) for step in deleting]
            titles = [title(step.item) for step, claim in live if "deletionTimestamp" in claim.get("metadata", {})]
            for pod in pods.using(self._api, self._namespace, titles):
                if pod["spec"].get("nodeName"):  # no other pod delays a deletion
                    pods.delete(self._api, pod)
            return [f"the deletion of {name}" for name in titles]

        self._require(remaining)
        steps = data.plan(self._api, plan.saved, plan.copies, self._progress, plan.changes.created)
        for confirmed, step in zip(plan.steps, steps, strict=True):
            if step.copy not in (None, confirmed.copy):
                problem = f"no node reports the data of the deleted claim {step.name}"
                raise AgentError(problem, f"To see the new plan, run again: {self._command}")
        return steps

    def _fill(self, step: data.Step) -> None:
        api = self._api
        if step.is_omitted:
            return
        if step.volume:
            volume = api.call("GET", f"{VOLUMES}/{step.volume}")
            present = get_object(api, restore.claim_path(step.name)).get("metadata", {}).get("uid")
            if volume["spec"].get("claimRef", {}).get("uid") not in (None, present):
                # The claim's name stays, so no other claim gets the volume.
                unbound = {"spec": {"claimRef": {"uid": None, "resourceVersion": None}}}
                version = {"metadata": {"resourceVersion": volume["metadata"]["resourceVersion"]}}
                api.call("PATCH", f"{VOLUMES}/{step.volume}", unbound | version, kind=MERGE)
        self._write([step.item], [] if step.name in self._progress.without else [title(step.item)])
        if not step.sources and not step.series:
            return
        claim = get_object(api, restore.claim_path(step.name))
        if not restore.is_bound(claim):
            claim = _bind(api, claim, step)
        if step.series:
            series.record(api, claim, step.series)
        if step.deleted:
            self._note(taken={**self._progress.taken, step.name: restore.label_of(step.deleted)})
        if step.is_held:
            log.info("restoring the data of %s", step.name)
            downtime.begin(api, [step.name], self._hold)
        for source in step.sources:
            for line in restore.replace(api, claim, source):
                print(line)
        if step.needs_clone:
            self._clone(step, claim)
        kept = [*self._progress.kept, step.name] if step.is_kept else self._progress.kept
        self._note(filled={**self._progress.filled, step.name: claim["metadata"]["uid"]}, kept=kept)

    def _clone(self, step: data.Step, claim: Json) -> None:
        try:
            print(*restore.clone(self._api, claim), sep="\n")
        except AgentError as error:
            remedy = (
                f"The claim has that data. Remove the cause, and run again: {self._command}\n"
                f"  To let its pods start on the only copy of that data, add: --without {step.name}"
            )
            raise AgentError(f"cannot clone the newest data of {step.name}: {error}", remedy) from error

    def _put(self, client: ServerSideApply, item: Json) -> None:
        """Write an object, and tell its operator what was done already. That operator then adopts no claims."""
        if title(item) not in self._progress.statuses:
            writer.put(client, item)
            return
        saved = self._plan.saved
        status = saved.state_of(item).status
        owned = list(map(name_of, saved.claims_of(item)))
        if owned and all(step.is_omitted for step in self._plan.steps if step.name in owned):
            status = {}  # the operator has to begin again
        elif kinds.kind_of(item) == postgres.CLUSTER:
            status = status | postgres.appoint_primary(self._api, owned)
        writer.put(client, item)
        if status:
            writer.put_status(client, item, status)
        if status and owned:
            writer.reconnect(client, [item, *saved.claims_of(item)])
        self._note(statuses=[name for name in self._progress.statuses if name != title(item)])

    def _start_pods(self) -> None:
        """Release all held claims, also those of an earlier attempt with another plan."""
        changes = self._plan.changes
        held = held_claims(self._api, self._namespace)
        client = ServerSideApply(self._api)
        if held:
            self._require(lambda: [f"the deletion of {title(item)}" for item in changes.removed if client.find(item)])
            self._require(
                lambda: [f"the end of the old pods of {name}" for name in pods.remove_outdated(client, changes.items)]
            )
        pods.restart(self._api, self._namespace, self._progress.stale)
        downtime.end(self._api, held)

    def _write(self, items: Sequence[Json], urgent: Container[str]) -> None:
        """Write objects. Raise AgentError if one with an urgent title is refused. The others are tried again later."""
        self._pending |= {title(item): item for item in items}

        def refused() -> list[str]:
            self._try_pending()
            return [f"{name}: {self._reasons[name]}" for name in self._pending if name in urgent]

        if lines := wait(refused, _RETRY_S):
            options = " ".join(
                f"--without {kinds.option_for(item)}" for name, item in self._pending.items() if name in urgent
            )
            remedy = (
                f"Remove the cause, and run again: {self._command}\n  To leave the refused objects out, add: {options}"
            )
            raise AgentError("the API server refuses objects", "\n  ".join([remedy, *lines]))

    def _try_pending(self) -> None:
        client = ServerSideApply(self._api)  # a new one, which knows the kinds of new definitions
        for name, item in list(self._pending.items()):
            try:
                self._put(client, item)
            except (AgentError, TimeoutError) as error:
                self._reasons[name] = short_reason(error)
            else:
                del self._pending[name]

    def _require(self, find: Callable[[], Sequence[str]]) -> None:
        if obstacles := wait(find, _END_S):
            remedy = f"See `kubectl -n {self._namespace} get pods`. To finish the restore, run again: {self._command}"
            raise AgentError(f"{obstacles[0]} takes more than {_END_S // 60} minutes", remedy)

    def _note(self, **fields: Any) -> None:
        self._progress = replace(self._progress, **fields)
        namespace_restores.write(self._api, self._namespace, self._progress)
