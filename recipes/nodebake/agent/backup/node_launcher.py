"""Start a program of Nodebake on a volume's node, from a control plane.

The program runs in a systemd unit. On another machine, the privileged pod of `kubectl nodebake` starts that unit. The
pod names its node and tolerates all taints, so a cordon does not stop it.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from nodebake import kubectl_plugin
from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json
from nodebake.protocol.updates import facts
from nodebake.protocol.updates.rollout import PROBE

from ..host import generations
from ..host.identity import identity
from ..host.system import System
from ..kube.as_node import is_ready
from ..kube.client import Api, ApiError, get_object
from ..kube.resources import NAMESPACE, NODES

KUBECTL = (
    str(paths.PROGRAMS / "kubectl"),
    "--kubeconfig=/etc/kubernetes/root.conf",
    "--cache-dir=/run/nodebake-kubectl",
)
SYSTEMD_RUN = ("/usr/bin/systemd-run",)
# The copies of several namespaces share the unit. If the kernel ends the largest one, the others must go on.
_LIMITS = ("--property=MemoryMax=4G", "--property=OOMPolicy=continue", "--property=CPUWeight=50")


@dataclass(frozen=True)
class Launcher:
    """The command that runs a program on a node, and the name of the Job that has its pod, or ""."""

    command: list[str]
    job: str = ""

    def delete(self, api: Api) -> None:
        """Delete the pod."""
        if self.job:
            _delete_job(api, NAMESPACE, self.job)


def prepare(
    api: Api, node_name: str, words: Sequence[str], stop: threading.Event | None, *, is_restore: bool
) -> Launcher:
    """Return the launcher of a program. For another machine than this one, start a pod first.

    Start the command at once. The pod ends itself when the program has ended, even if this process was killed.

    Args:
        api: A client with all permissions.
        node_name: The node.
        words: The arguments of `nodebake`.
        stop: Ends the wait for the pod.
        is_restore: The pod may run for more than a day.

    Raises:
        AgentError: The node is not Ready, or the pod does not start.
    """
    name = f"nodebake-volume-{os.urandom(5).hex()}"
    unit = [*SYSTEMD_RUN, f"--unit={name}", "--quiet", "--collect", "--pipe", *_LIMITS]
    unit += [paths.NODEBAKE, *(word.replace("$", "$$") for word in words)]  # systemd expands variables
    if node_name == identity(this_machine()).node:
        return Launcher(unit)
    node = require_ready(api, node_name)
    running = {"labelSelector": f"job-name={name}", "fieldSelector": "status.phase=Running"}
    api.call("POST", _jobs(NAMESPACE), kubectl_plugin.job(name, node, pause_image(api), is_restore=is_restore))
    try:
        pod = wait_for(lambda: next(api.items(f"/api/v1/namespaces/{NAMESPACE}/pods", **running), {}), stop)
        if not pod:
            raise AgentError(f"no pod has started on {node_name}", f"See: kubectl -n {NAMESPACE} events | grep {name}")
    except BaseException:
        _delete_job(api, NAMESPACE, name)
        raise
    in_pod = [*KUBECTL, f"--namespace={NAMESPACE}", "exec", "--stdin", pod["metadata"]["name"], "--"]
    on_host = kubectl_plugin.on_host(node)
    # With WebSockets, a stall of 61 s ends the connection (measured with 1.37).
    return Launcher(["env", "KUBECTL_REMOTE_COMMAND_WEBSOCKETS=false", *in_pod, *on_host, *unit], name)


def this_machine() -> System:
    """Return the control plane that runs this process."""
    return System()


def require_trusted(name: str) -> None:
    """Raise AgentError for a machine that the cluster's generation denies or has removed. Its Node may look Ready."""
    newest = generations.record(this_machine()).newest
    if newest and (facts.is_denied(newest.facts, name) or name in facts.removed_kubelets(newest.facts)):
        raise AgentError(f"the volume's node {name} is denied, or was removed from the cluster file")


def require_ready(api: Api, name: str) -> Json:
    """Return a Node, or raise AgentError unless it is Ready and trusted."""
    require_trusted(name)
    node = get_object(api, f"{NODES}/{name}")
    if not is_ready(node):
        raise AgentError(f"the volume's node {name} is not Ready", "See: kubectl nodebake status --cluster")
    return node


@contextmanager
def job(api: Api, namespace: str, manifest: Json) -> Iterator[None]:
    """Create a Job, and delete it with its pod afterwards."""
    name = api.call("POST", _jobs(namespace), manifest)["metadata"]["name"]
    try:
        yield
    finally:
        _delete_job(api, namespace, name)


def pause_image(api: Api) -> str:
    """Return the name of the image that every node has."""
    probe = api.call("GET", f"/apis/apps/v1/namespaces/{NAMESPACE}/daemonsets/{PROBE}")
    return str(probe["spec"]["template"]["spec"]["containers"][0]["image"])


def wait_for(find: Callable[[], Json], stop: threading.Event | None = None) -> Json:
    """Return the first object that `find` returns, or {} after the time in which a pod should start."""
    deadline = time.monotonic() + kubectl_plugin.START_S
    while not (item := find()) and time.monotonic() < deadline and not (stop and stop.is_set()):
        time.sleep(0.1)
    return item


def _jobs(namespace: str) -> str:
    return f"/apis/batch/v1/namespaces/{namespace}/jobs"


def _delete_job(api: Api, namespace: str, name: str) -> None:
    with suppress(ApiError, OSError):  # the Job also ends itself
        api.call("DELETE", f"{_jobs(namespace)}/{name}", query={"propagationPolicy": "Background"})
