"""Tell before an update that a pod's data is gone or held. The functions raise AgentError or OSError."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from ....backup import downtime, namespace_restores
from ....host.log import abbreviate
from ....kube.client import Api
from ...coordinator import waiting_pods


def unfinished_restore(api: Api) -> str:
    """Return the problem and its remedy, or "". An update would change objects and run hooks beside incomplete data."""
    unfinished = {name: namespace_restores.command(name) for name in namespace_restores.read(api)}
    unfinished |= {name: hold.command for name, hold in downtime.unfinished(api).items()}
    if not unfinished:
        return ""
    commands = "; ".join(dict.fromkeys(unfinished.values()))
    return f"the restore of {abbreviate(list(unfinished))} has not finished. Finish it first: {commands}"


def warnings(api: Api) -> Iterator[str]:
    """Yield a line for each machine that reports a problem, and on which pods with claims wait.

    This is no reason to refuse the update, which may bring the missing disk or revoke a credential.
    """
    problems = waiting_pods.machine_problems()
    waiting = defaultdict(list)
    for pod in api.items("/api/v1/pods", fieldSelector="status.phase=Pending") if problems else ():
        has_claim = any("persistentVolumeClaim" in volume for volume in pod["spec"].get("volumes", ()))
        if has_claim and (reason := waiting_pods.explain([pod], problems)):
            waiting[reason].append("{namespace}/{name}".format(**pod["metadata"]))
    for reason, names in waiting.items():
        yield f"WARNING: the update may wait in vain for the pods {abbreviate(names)}. {reason}"
