"""Decide whether and how the backup covers a PersistentVolumeClaim. No I/O.

Objects are the API server's, or those that the build has rendered. A pod may also be a pod template. Tenants write the
annotations of claims and pods, so no value may raise an error.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from enum import StrEnum
from pathlib import PurePosixPath

from ..kubernetes.quantities import to_bytes
from ..kubernetes.workloads import controller_of
from ..types import Json
from . import intervals

COMMAND = "nodebake.local/backup-command"  # on a pod: the command that writes a tar archive to standard output
PATH = "nodebake.local/backup-path"  # on a pod: the container's directory that the archive stands for
ENABLED = "nodebake.local/backup"  # on a claim: "false" leaves it out
INTERVAL = "nodebake.local/backup-interval"  # on a namespace: the time between its copies, such as 30m
LIMIT = "nodebake.local/backup-limit"  # on a namespace: the largest copy of each claim, as a quantity
PAUSE = "nodebake.local/backup-pause"  # on a namespace: the longest pause of its containers for a copy, such as 20s

DEFAULT_PAUSE_S = 5
MAX_PAUSE_S = 300

_MAX_DIRECTORY = 255  # characters
_MAX_COMMAND = 4096  # characters; shlex needs seconds for the longest annotation
_MAX_PATH = 512  # characters; pathlib's time also grows with the square of the length


class Method(StrEnum):
    """The ways in which a claim is copied, or not."""

    COMMAND = "command"
    FILES = "files"
    OPTED_OUT = "opted out"
    NONE = "none"


class Kind(StrEnum):
    """The sources of a copy. All but LIVE_FILES are consistent."""

    APPLICATION = "application"  # the output of a backup command
    IDLE_FILES = "idle-files"  # no file has changed during the copy
    PAUSED_FILES = "paused-files"  # a clone that was made while the containers were paused
    LIVE_FILES = "live-files"


@dataclass(frozen=True)
class Command:
    """An application's own command for a copy.

    Attributes:
        pod: Name of the pod, or "" for a template.
        container: Name of the container that runs the command.
        words: The program and its arguments.
        directory: The place of the archive's contents, relative to the top of the volume. "" is the top.
    """

    pod: str
    container: str
    words: tuple[str, ...]
    directory: str


@dataclass(frozen=True)
class Coverage:
    """The way in which a claim is copied.

    Attributes:
        method: The method.
        reason: Why some or all of its data is not copied, or "".
        command: The command of Method.COMMAND.
        ignored: A sentence about an unusable backup command of one of its pods, or "".
    """

    method: Method
    reason: str = ""
    command: Command | None = None
    ignored: str = ""


def name_of(claim: Json) -> str:
    """Return NAMESPACE/NAME."""
    return f"{claim['metadata'].get('namespace', 'default')}/{claim['metadata']['name']}"


def annotations_of(item: Json) -> Mapping[str, str]:
    """Return the annotations of an object."""
    return (item.get("metadata") or {}).get("annotations") or {}


def interval(namespace: Json, default: timedelta) -> timedelta:
    """Return the time between the copies of a namespace, or raise ValueError."""
    annotations = annotations_of(namespace)
    try:
        return intervals.parse(str(annotations[INTERVAL])) if INTERVAL in annotations else default
    except ValueError:
        raise ValueError(f"the annotation {INTERVAL} of its namespace is not {intervals.ALLOWED}") from None


def limit(namespace: Json) -> int | None:
    """Return the bytes that each copy of a namespace's claims may have, if there is a limit, or raise ValueError."""
    quantity = annotations_of(namespace).get(LIMIT)
    if quantity is None:
        return None
    with suppress(ValueError):
        if 0 < (size := to_bytes(str(quantity))) < 1 << 56:
            return int(size)
    raise ValueError(f"the annotation {LIMIT} of its namespace is not a size such as 200Gi")


def pause_s(namespace: Json) -> float:
    """Return the seconds for which a copy may pause a namespace's containers, or raise ValueError."""
    text = str(annotations_of(namespace).get(PAUSE, f"{DEFAULT_PAUSE_S}s"))
    if not re.fullmatch(r"[0-9]{1,3}s", text) or int(text[:-1]) > MAX_PAUSE_S:
        raise ValueError(f"the annotation {PAUSE} of its namespace is not a time between 0s and {MAX_PAUSE_S}s")
    return int(text[:-1])


def owning_pod(claim: Json) -> str:
    """Return the name of the pod that controls a claim, or ""."""
    owner = controller_of(claim)
    return str(owner.get("name", "")) if owner.get("kind") == "Pod" else ""


def is_ephemeral(claim: Json, pods: Iterable[Json]) -> bool:
    """Return whether a claim is a pod's `ephemeral` volume, whose claim Kubernetes names POD-VOLUME.

    The owner alone proves nothing: a StatefulSet or an operator can give any claim to a pod. If `pods` lack the owner,
    the claim is being deleted with it, and the name decides.
    """
    owner = owning_pod(claim)
    name = claim["metadata"]["name"]
    if not owner or not name.startswith(f"{owner}-"):
        return False
    pod = next((pod for pod in pods if pod["metadata"].get("name") == owner), None)
    return pod is None or any(
        "ephemeral" in volume and f"{owner}-{volume['name']}" == name for volume in pod["spec"].get("volumes") or ()
    )


def coverage(claim: Json, pods: Collection[Json], *, is_local: bool, has_target: bool) -> Coverage:
    """Return how a claim is copied.

    Args:
        claim: The claim.
        pods: At least the pods that use the claim, and the pod that owns it.
        is_local: Its volume has the type `local`, and is a file system.
        has_target: The cluster has a backup target.
    """
    if is_ephemeral(claim, pods) or annotations_of(claim).get(ENABLED) == "false":
        return Coverage(Method.OPTED_OUT)
    if not has_target:
        return Coverage(Method.NONE, "the cluster has no backup target")
    # The command of a pod that is still starting fails. That is better than a newer copy that is not consistent.
    running_first = sorted(filter(is_active, pods), key=lambda pod: _phase(pod) != "Running")
    ignored = ""
    for pod in running_first:
        try:
            command = _commands(pod).get(claim["metadata"]["name"])
        except ValueError as error:
            ignored = ignored or f"the backup command of the pod {pod['metadata'].get('name', '')} is ignored: {error}"
            continue
        if command:
            return Coverage(Method.COMMAND, _left_out(claim, running_first, command.directory), command)
    if not is_local:
        reason = "the volume is not a local file system, and no pod has a backup command"
        return Coverage(Method.NONE, reason, ignored=ignored)
    return Coverage(Method.FILES, ignored=ignored)


def command_fault(pod: Json) -> str:
    """Return why a pod's backup command cannot be used, or "" if the command is usable or the pod has none."""
    try:
        _commands(pod)
    except ValueError as error:
        return str(error)
    return ""


def writers(claim: Json, pods: Iterable[Json]) -> list[Json]:
    """Return the pods that mount a claim for writing, including those that have ended."""
    return [pod for pod in pods if any(_writable_mounts(claim, pod))]


def is_active(pod: Json) -> bool:
    """Return whether a pod has not ended."""
    return _phase(pod) not in ("Succeeded", "Failed")


def _phase(pod: Json) -> str:
    return str((pod.get("status") or {}).get("phase", ""))


def _volumes(claim: Json, pod: Json) -> dict[str, Json]:
    """Return name -> source for the pod's volumes that use the claim."""
    sources = {volume["name"]: volume.get("persistentVolumeClaim") or {} for volume in pod["spec"].get("volumes") or ()}
    return {name: source for name, source in sources.items() if source.get("claimName") == claim["metadata"]["name"]}


def _writable_mounts(claim: Json, pod: Json) -> Iterator[Json]:
    writable = {name for name, source in _volumes(claim, pod).items() if not source.get("readOnly")}
    for key in ("containers", "initContainers", "ephemeralContainers"):
        for container in pod["spec"].get(key) or ():
            mounts = container.get("volumeMounts") or ()
            yield from (mount for mount in mounts if mount["name"] in writable and not mount.get("readOnly"))


def _left_out(claim: Json, pods: Iterable[Json], directory: str) -> str:
    """Return a reason if a pod writes to a directory of the claim that is neither inside nor above `directory`."""
    copied = directory.split("/") if directory else []
    for mount in (mount for pod in pods for mount in _writable_mounts(claim, pod)):
        written = [part for part in str(mount.get("subPath") or "").split("/") if part not in ("", ".")]
        if written[: len(copied)] != copied[: len(written)]:
            return "the backup command leaves out a subPath that a pod writes to, so give that subPath its own claim"
    return ""


def _commands(pod: Json) -> dict[str, Command]:
    """Return the name of a claim -> the pod's command for that claim. Raise ValueError if the command is unusable."""
    annotations = annotations_of(pod)
    if PATH in annotations and COMMAND not in annotations:
        raise ValueError(f"the pod has the annotation {PATH}, but not {COMMAND}")
    if not annotations.get(COMMAND):
        return {}
    words = _words(str(annotations[COMMAND]))
    text = str(annotations.get(PATH, ""))
    if not text.startswith("/") or len(text) > _MAX_PATH:
        raise ValueError(f"the annotation {PATH} is missing, or is not an absolute path")
    path = PurePosixPath(text)
    sources = {volume["name"]: volume.get("persistentVolumeClaim") for volume in pod["spec"].get("volumes") or ()}
    ancestors = {path, *path.parents}
    commands: dict[str, Command] = {}
    fault = f"no container mounts a claim at {PATH}, or above it"
    for container in pod["spec"].get("containers") or ():
        all_mounts = container.get("volumeMounts") or ()
        mounts = [mount for mount in all_mounts if PurePosixPath(mount["mountPath"]) in ancestors]
        mount = max(mounts, key=lambda mount: len(mount["mountPath"]), default=None)
        if mount is None or not (source := sources.get(mount["name"])) or source["claimName"] in commands:
            continue
        below_mount = path.parts[len(PurePosixPath(mount["mountPath"]).parts) :]
        parts = (*PurePosixPath(mount.get("subPath") or "").parts, *below_mount)
        directory = "/".join(parts)
        if mount.get("subPathExpr"):
            fault = f"the claim at {PATH} is mounted with subPathExpr instead of subPath"
        elif ".." in parts or not directory.isprintable() or len(directory) > _MAX_DIRECTORY:
            fault = f"{PATH} has '..', a control character, or more than {_MAX_DIRECTORY} characters in the claim"
        else:
            name = pod["metadata"].get("name", "")
            commands[source["claimName"]] = Command(name, container["name"], words, directory)
    if not commands:
        raise ValueError(fault)
    return commands


def _words(command: str) -> tuple[str, ...]:
    if len(command) > _MAX_COMMAND:
        raise ValueError(f"the command has more than {_MAX_COMMAND} characters")
    try:
        words = shlex.split(command)
    except ValueError:
        raise ValueError("the command has an unclosed quote, or ends with a backslash") from None
    if not words or "\0" in command:
        raise ValueError("the command is blank, or has a null character")
    return tuple(words)
