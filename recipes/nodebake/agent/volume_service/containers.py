"""Find the containers on this node that can write to a directory, and the pause that their pods survive."""

from __future__ import annotations

import json
import math
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ..host.system import System
from ..kube.as_node import connect_as_node

BUNDLES = "/run/containerd/io.containerd.runtime.v2.task/k8s.io"  # a directory for each running container
_CGROUPS = "/sys/fs/cgroup"
_POD = ("io.kubernetes.cri.sandbox-namespace", "io.kubernetes.cri.sandbox-name")  # containerd's annotations
_API_S = 10
_SAFETY = 0.8  # of the time that a pod's probes allow


@dataclass(frozen=True)
class Container:
    """A running container, with the namespace and the name of its pod, and the directory of its control group."""

    namespace: str
    pod: str
    cgroup: Path


class _Mount(NamedTuple):
    """A line of proc_pid_mountinfo(5). `root` is the mounted directory, relative to the top of its file system."""

    device: str
    root: PurePosixPath
    point: PurePosixPath
    is_writable: bool


def writing_to(system: System, directories: Iterable[Path]) -> list[Container]:
    """Return the containers that mount one of these directories, or a part of one, for writing.

    The kernel's list of mounts also shows a subPath, a hostPath, and a second volume with the same directory.
    Containers that mount a parent directory, or that have entered the machine's own mount namespace, are left out.
    They are the cluster's tools, such as this program's pod.
    """
    own_mounts = list(_mounts("self"))
    places = [_place(directory, own_mounts) for directory in directories]
    found = []
    for bundle in system.path(BUNDLES).glob("*"):
        with suppress(OSError, ValueError, LookupError):  # the container is just starting or ending
            pid = str(int((bundle / "init.pid").read_text()))
            if Path(f"/proc/{pid}/ns/mnt").samefile("/proc/self/ns/mnt"):
                continue
            mounts = [mount for mount in _mounts(pid) if mount.is_writable]
            if any(
                item.device == device and item.root.is_relative_to(root) for item in mounts for device, root in places
            ):
                annotations = json.loads((bundle / "config.json").read_bytes())["annotations"]
                namespace, pod = (annotations[name] for name in _POD)
                found.append(Container(namespace, pod, _cgroup(system, pid, bundle.name)))
    return found


def pods_of(system: System, containers: Iterable[Container]) -> list[Json]:
    """Return the pods of these containers, unless they have been deleted. Raise AgentError."""
    pods = []
    try:
        for namespace, name in sorted({(container.namespace, container.pod) for container in containers}):
            with connect_as_node(system, _API_S) as connection:
                response = connection.exchange("GET", f"/api/v1/namespaces/{namespace}/pods/{name}", limit=None)
            if response.status not in (403, 404):  # a node may not even ask for a pod that it no longer has
                pods.append(json.loads(response.checked()))
    except (AgentError, OSError, ValueError) as error:
        raise AgentError(f"the node cannot read the probes of its pods ({error})") from error
    return pods


def tolerated_s(pod: Json) -> float:
    """Return the longest pause after which the kubelet restarts none of a pod's containers."""
    return _SAFETY * min(map(_fails_after_s, _restarting_probes(pod)), default=math.inf)


def recovery_s(pod: Json) -> float:
    """Return the time after a pause in which each probe succeeds once, and so forgets its failures."""
    return float(
        max((probe["periodSeconds"] + probe["timeoutSeconds"] for probe in _restarting_probes(pod)), default=0)
    )


def _restarting_probes(pod: Json) -> list[Json]:
    """Return the probes that can restart a container.

    All containers count, because one may answer its probes only while another one runs. A readiness probe restarts
    nothing, and a paused pod is not ready in any case.
    """
    containers = [*pod["spec"]["containers"], *pod["spec"].get("initContainers", ())]
    status = pod.get("status", {})
    states = [*status.get("containerStatuses", ()), *status.get("initContainerStatuses", ())]
    started = {state["name"] for state in states if state.get("started")}
    probes = [container.get("livenessProbe") for container in containers]
    probes += [container.get("startupProbe") for container in containers if container["name"] not in started]
    return [probe for probe in probes if probe]


def _fails_after_s(probe: Json) -> float:
    """Return the shortest time until the last failure. In a paused container, a command fails at once."""
    last_attempt_s = 0 if "exec" in probe else probe["timeoutSeconds"]
    return float((probe["failureThreshold"] - 1) * probe["periodSeconds"] + last_attempt_s)


def _place(directory: Path, mounts: Sequence[_Mount]) -> tuple[str, PurePosixPath]:
    """Return a directory's device, and its path on that file system."""
    above = [mount for mount in reversed(mounts) if directory.is_relative_to(mount.point)]
    mount = max(above, key=lambda mount: len(mount.point.parts))
    return mount.device, mount.root / directory.relative_to(mount.point)


def _mounts(pid: str) -> Iterator[_Mount]:
    for line in os.fsdecode(Path(f"/proc/{pid}/mountinfo").read_bytes()).split("\n")[:-1]:
        _, _, device, root, point, options, _ = line.split(" ", 6)
        yield _Mount(device, _unescaped(root), _unescaped(point), options.startswith("rw"))


def _unescaped(path: str) -> PurePosixPath:
    return PurePosixPath(re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), path))


def _cgroup(system: System, pid: str, container_id: str) -> Path:
    """Return a container's control group. Its first process may have moved to a group below that one."""
    groups = Path(f"/proc/{pid}/cgroup").read_text()
    match = re.search(rf"(?m)^0::(/.*?{re.escape(container_id)}[^/\n]*)", groups)
    if not match:
        raise LookupError(container_id)
    return system.path(f"{_CGROUPS}{match[1]}")
