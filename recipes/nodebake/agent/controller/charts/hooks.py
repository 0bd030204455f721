"""Keep Helm from killing or repeating a hook's Job or pod unless an operator has asked for that.

Each run of Helm deletes all hooks, and creates them again. Before Helm creates a hook, it stores the start time in the
revision's record (Helm 4, pkg/action/hooks.go). So any control plane can see which hooks an unfinished run has started.
The functions raise AgentError or OSError.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Sequence
from contextlib import suppress
from enum import StrEnum
from typing import NamedTuple

from nodebake.protocol.errors import AgentError
from nodebake.protocol.kubernetes.workloads import condition, container_statuses, seconds
from nodebake.protocol.types import Json
from nodebake.protocol.updates.rollout import Rollout

from ...host.log import printable
from ...kube.client import Api, get_object
from . import managed_releases
from .helm import without_values
from .managed_releases import HookRun
from .records import HelmError, ReleaseRecords, has_succeeded
from .stored_release import Revision, named_objects

_COLLECTIONS = {"Job": "/apis/batch/v1/namespaces/{}/jobs", "Pod": "/api/v1/namespaces/{}/pods"}
_LOG_LINES = 5
_SHORTEST_SECRET = 6  # characters. Shorter values are ordinary words and numbers


class State(StrEnum):
    """The state of a hook. Each text follows the hook's name."""

    WAITING = "has no running container yet"
    RUNNING = "is still running"
    SUCCEEDED = "has succeeded"
    FAILED = "has failed"
    UNKNOWN = "was deleted with an unknown result"


class Hook(NamedTuple):
    """A Job or pod that Helm has started.

    Attributes:
        title: KIND NAMESPACE/NAME.
        started: Helm's timestamp, which identifies this run of the hook.
        pods: The pods that still exist, oldest first.
        values: The secret values of the hook's revision, as JSON with one scalar in each line.
    """

    title: str
    started: str
    state: State
    pods: Sequence[Json]
    values: str = ""


def of_unfinished_run(api: Api, release: str) -> list[Hook]:
    """Return the started hooks of the release NAMESPACE/NAME in their order, unless its last operation succeeded."""
    records = ReleaseRecords(api, *release.split("/"))
    revisions = records.trusted()
    if not revisions or has_succeeded(revisions[-1]):
        return []
    try:
        content = Revision.read(records, revisions[-1]["name"]).content
    except HelmError:  # Helm.install() refuses this record, and names the remedy
        return []
    # A rollback and an uninstallation inherit the timestamps of earlier operations.
    begun = max(seconds(content["info"].get(key)) for key in ("last_deployed", "deleted"))
    entries = [entry for entry in content.get("hooks") or () if entry.get("kind") in _COLLECTIONS]
    started = [entry for entry in entries if seconds(entry.get("last_run", {}).get("started_at")) >= begun]
    values = json.dumps(content.get("config"), indent=0, ensure_ascii=False)
    hooks = [_observe(api, records.namespace, entry)._replace(values=values) for entry in started]
    return sorted(hooks, key=lambda hook: seconds(hook.started))


def repeated(api: Api) -> list[Hook]:
    """Return the hooks that have started, and that Helm will run again when it retries the unfinished releases."""
    unfinished = [release for release, outcome in managed_releases.get(api).releases.items() if not outcome.digest]
    return [hook for release in unfinished for hook in of_unfinished_run(api, release)]


def running(api: Api) -> list[Hook]:
    """Return the hooks of all releases that have a running container."""
    return [hook for hook in repeated(api) if hook.state == State.RUNNING]


def follow(api: Api, hooks: Sequence[Hook], run: HookRun, values: str) -> HookRun:
    """Return a release's entry in ManagedReleases with the progress of these hooks. `values` are hidden in the log."""
    if not hooks:
        return run
    last = hooks[-1]
    log = run.log if run.hook == last.title else ""  # Helm may delete a failed hook with its log
    with suppress(AgentError, OSError):
        log = _last_log_lines(api, last, values or last.values) or log
    started = len(hooks) if hooks[0].started != run.confirmed else 0
    return run._replace(started=started, hook=last.title, state=last.state, log=log)


def judge(hooks: Sequence[Hook], run: HookRun, rollout: Rollout | None) -> HookRun:
    """Return a release's entry in ManagedReleases before Helm runs, or after Helm has failed. No I/O.

    A new plan or `resume` confirms the hooks that have started so far. The first installation needs no confirmation.
    """
    first = hooks[0].started if hooks else ""
    if rollout is None or run.attempt != rollout.deployment_id:
        run = HookRun(rollout.deployment_id if rollout else "", confirmed=first)
    is_skipped = rollout is not None and rollout.skips_objects
    return run._replace(is_stopped=bool(hooks) and (is_skipped or first != run.confirmed))


def must_wait(hooks: Sequence[Hook], rollout: Rollout | None) -> bool:
    """Return whether Helm would kill a hook. A new plan may replace a hook that cannot start, as without its image."""
    states = {hook.state for hook in hooks}
    is_new_plan = rollout is not None and rollout.attempt == 0
    return State.RUNNING in states or (State.WAITING in states and not is_new_plan)


def _observe(api: Api, namespace: str, entry: Json) -> Hook:
    kind = entry["kind"]
    live: Json = {}
    for item in named_objects(entry["manifest"], namespace):
        namespace = item["metadata"]["namespace"]
        live = get_object(api, f"{_COLLECTIONS[kind].format(namespace)}/{item['metadata']['name']}")
    pods = [live] if live else []
    if live and kind == "Job":
        selector = f"batch.kubernetes.io/controller-uid={live['metadata']['uid']}"
        pods = list(api.items(_COLLECTIONS["Pod"].format(namespace), labelSelector=selector))
        pods.sort(key=lambda pod: pod["metadata"]["creationTimestamp"])
    phase = live["status"].get("phase") if live else entry["last_run"]["phase"]  # Helm uses the names of pod phases
    if phase == "Succeeded" or condition(live, "Complete"):
        state = State.SUCCEEDED
    elif any("running" in container["state"] for pod in pods for container in container_statuses(pod)):
        state = State.RUNNING
    elif phase == "Failed" or condition(live, "Failed"):
        state = State.FAILED
    else:
        state = State.WAITING if live else State.UNKNOWN
    return Hook(f"{kind} {namespace}/{entry['name']}", entry["last_run"]["started_at"], state, pods)


def _last_log_lines(api: Api, hook: Hook, values: str) -> str:
    """Return the end of the log of the last container that runs or has failed, without the namespace's Secrets."""
    for pod in reversed(hook.pods):
        path = f"/api/v1/namespaces/{pod['metadata']['namespace']}"
        for container in reversed(container_statuses(pod)):
            ended = container["state"].get("terminated") or container.get("lastState", {}).get("terminated") or {}
            if "running" not in container["state"] and not ended.get("exitCode"):
                continue
            query = f"container={container['name']}&tailLines={_LOG_LINES}&limitBytes=65536"
            text = api.text(f"{path}/pods/{pod['metadata']['name']}/log?{query}")
            for secret in api.items(f"{path}/secrets", labelSelector="owner!=helm"):
                for encoded in secret.get("data", {}).values():
                    for line in base64.b64decode(encoded).decode(errors="replace").splitlines():
                        text = text.replace(line, "...") if len(line) >= _SHORTEST_SECRET else text
            text = re.sub(r"(://[^\s/:]*:)\S+@", r"\1...@", without_values(text, values))
            return " | ".join(printable(" ".join(line.split())) for line in text.splitlines() if line.strip())
    return ""
