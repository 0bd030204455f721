"""Run a program on a volume's node, from a control plane.

The program runs in a systemd unit. On another machine, the privileged pod of `kubectl nodebake` starts that unit. The
pod names its node and tolerates all taints, so a cordon does not stop it.
"""

from __future__ import annotations

import json
import os
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import IO, cast

from nodebake import kubectl_plugin
from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.rollout import PROBE
from nodebake.protocol.types import Json

from ..host.identity import identity
from ..host.log import printable
from ..host.system import System
from ..kube.as_node import is_ready
from ..kube.client import Api, ApiError, get_object
from ..kube.resources import NAMESPACE, NODES
from .directory import LocalVolume

KUBECTL = (
    str(paths.PROGRAMS / "kubectl"),
    "--kubeconfig=/etc/kubernetes/root.conf",
    "--cache-dir=/run/nodebake-kubectl",
)
SYSTEMD_RUN = ("/usr/bin/systemd-run",)
_RESTORING = ("fill-volume", "replace-volume", "send-set-aside-data")
_ANSWER_S = 120  # for all programs except `replace`


def command(api: Api, volume: LocalVolume, program: str, *options: str) -> AbstractContextManager[list[str]]:
    """Return started() for a program that works on a volume: "inspect", "hold" or "replace"."""
    words = [f"{program}-volume", *options, "--", volume.name, volume.path, str(volume.bound_at)]
    return started(api, volume.node, words)


@contextmanager
def started(api: Api, node_name: str, words: Sequence[str], stop: threading.Event | None = None) -> Iterator[list[str]]:
    """Yield the command that runs a program on a node. For another machine than this one, start a pod first.

    Start the command at once. The pod ends itself when the program has ended, even if this process was killed.

    Args:
        api: A client with all permissions.
        node_name: The node.
        words: The arguments of `nodebake`.
        stop: Ends the wait for the pod.

    Raises:
        AgentError: The node is not Ready, or the pod does not start.
    """
    name = f"nodebake-volume-{os.urandom(5).hex()}"
    unit = [*SYSTEMD_RUN, f"--unit={name}", "--quiet", "--collect", "--pipe"]
    unit += ["--property=MemoryMax=2G", "--property=CPUWeight=50"]
    unit += [paths.NODEBAKE, *(word.replace("$", "$$") for word in words)]  # systemd expands variables
    if node_name == identity(this_machine()).node:
        yield unit
        return
    node = require_ready(api, node_name)
    running = {"labelSelector": f"job-name={name}", "fieldSelector": "status.phase=Running"}
    manifest = kubectl_plugin.job(name, node, pause_image(api), is_restore=words[0] in _RESTORING)
    with job(api, NAMESPACE, manifest):
        pod = wait_for(lambda: next(api.items(f"/api/v1/namespaces/{NAMESPACE}/pods", **running), {}), stop)
        if not pod:
            raise AgentError(f"no pod has started on {node_name}", f"See: kubectl -n {NAMESPACE} events | grep {name}")
        in_pod = [*KUBECTL, f"--namespace={NAMESPACE}", "exec", "--stdin", pod["metadata"]["name"], "--"]
        # With WebSockets, a stall of 61 s ends the connection (measured with 1.37).
        yield ["env", "KUBECTL_REMOTE_COMMAND_WEBSOCKETS=false", *in_pod, *kubectl_plugin.ON_HOST, *unit]


def this_machine() -> System:
    """Return the control plane that runs this process."""
    return System()


def require_ready(api: Api, name: str) -> Json:
    """Return a Node, or raise AgentError unless it is Ready."""
    node = get_object(api, f"{NODES}/{name}")
    if not is_ready(node):
        raise AgentError(f"the volume's node {name} is not Ready", "See: kubectl nodebake status --cluster")
    return node


def run(api: Api, volume: LocalVolume, program: str, *options: str, chunks: Iterable[bytes] = ()) -> Json:
    """Run a program on a volume with `chunks` as its input, and return its result. See command()."""
    with command(api, volume, program, *options) as words:
        return _result(words, volume.node, program, chunks)


def ask(api: Api, node_name: str, program: str, *arguments: str) -> Json:
    """Run a program that needs no volume, and return its result. See started()."""
    with started(api, node_name, [program, "--", *arguments]) as words:
        return _result(words, node_name, program.partition("-")[0], ())


def _result(words: Sequence[str], node_name: str, program: str, chunks: Iterable[bytes]) -> Json:
    pipe = subprocess.PIPE  # they are read only at the end, so a compromised node cannot send more than a pipe holds
    with subprocess.Popen(words, stdin=pipe, stdout=pipe, stderr=pipe) as process:
        try:
            with suppress(BrokenPipeError), cast(IO[bytes], process.stdin) as stdin:  # the program says why it ended
                stdin.writelines(chunks)
        finally:
            try:
                process.wait(None if program == "replace" else _ANSWER_S)  # after an error in `chunks`, it cleans up
            except subprocess.TimeoutExpired:
                process.kill()
                raise AgentError(f"{node_name} has not answered", "Check the disks of its volumes") from None
        with suppress(ValueError):  # kubectl's exit code can be 0 after a broken connection
            return dict(json.load(cast(IO[bytes], process.stdout)))
        lines = cast(IO[bytes], process.stderr).read().decode(errors="replace").splitlines()
    reasons = [line.partition(": ")[2] for line in lines if line.startswith(f"cannot {program} ")] or lines[-1:]
    raise AgentError(f"on {node_name}: {printable(' '.join(reasons) or 'the connection has ended', 500)}")


@contextmanager
def job(api: Api, namespace: str, manifest: Json) -> Iterator[None]:
    """Create a Job, and delete it with its pod afterwards."""
    jobs = f"/apis/batch/v1/namespaces/{namespace}/jobs"
    name = api.call("POST", jobs, manifest)["metadata"]["name"]
    try:
        yield
    finally:
        with suppress(ApiError, OSError):  # the Job also ends itself
            api.call("DELETE", f"{jobs}/{name}", query={"propagationPolicy": "Background"})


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
