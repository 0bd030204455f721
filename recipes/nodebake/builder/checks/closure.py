"""Check that an artifact contains every file, program, unit, image and package it refers to (the closure check).

A machine in the datacenter cannot fetch a missing part, so the build fails instead. A part counts as present if it is
in the artifact or in system.yaml. That file lists what every machine must have, and the paths that it creates at run
time.
"""

import posixpath
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import cache
from itertools import chain
from pathlib import PurePosixPath
from typing import Any

from nodebake.builder.checks.references import Requirement, requirements_of, system_list
from nodebake.builder.model.cluster import Arch, Cluster, Node, Role
from nodebake.builder.model.files import File, Image, folders_of
from nodebake.builder.render.overlays import CURRENT
from nodebake.builder.sources.debian.runtime import PYTHON
from nodebake.builder.util.errors import BakeError, BakeErrors
from nodebake.protocol.images import image_catalog
from nodebake.protocol.images.image_names import containerd_names
from nodebake.protocol.paths import DECLARED_VOLUMES

MACHINES: dict[Arch, int] = {"amd64": 62, "arm64": 183}  # ELF's e_machine

_CREATED_PATH = re.compile(rb"^[dDf]!? +(/\S+)", re.MULTILINE)
_PROGRAMS = (f"{CURRENT}/bin/", f"{CURRENT}/cni/")
_MERGED = {f"/{name}": f"usr/{name}" for name in ("bin", "sbin", "lib")}


@dataclass(frozen=True, slots=True)
class CheckedPayload:
    """The result of checking a payload: its contents, and the requirements that each machine's node files must meet."""

    names: frozenset[str]  # paths of files and directories, and full names of images
    links: Mapping[str, str]  # path -> target
    requirements: tuple[Requirement, ...]  # not satisfied by the payload alone
    owners: Mapping[str, str]  # path -> owner, for files that other users cannot read

    def as_record(self) -> dict[str, Any]:
        """Return the result as JSON-compatible data, which from_record() reads."""
        return {
            "names": sorted(self.names),
            "links": dict(self.links),
            "requirements": [asdict(requirement) for requirement in self.requirements],
            "owners": dict(self.owners),
        }

    @classmethod
    def from_record(cls, record: Mapping[str, Any]) -> CheckedPayload:
        requirements = (
            Requirement(**{**requirement, "any_of": tuple(requirement["any_of"])})
            for requirement in record["requirements"]
        )
        return cls(frozenset(record["names"]), record["links"], tuple(requirements), record["owners"])


def check_payload(
    files: Sequence[File], cluster: Cluster, role: Role, arch: Arch, images: Sequence[Image]
) -> CheckedPayload:
    """Check a payload: the files that all machines of one role and architecture share.

    Args:
        files: All files of the payload.
        cluster: The cluster that the payload is for.
        role: The role of the machines that get the payload.
        arch: The architecture of these machines.
        images: The images of the payload. Each reference must be a name in the payload's catalog.

    Returns:
        The contents of the payload, and the requirements that are left for check_machine().

    Raises:
        BakeErrors: One error for each problem that no machine's node files can solve.
    """
    programs = [file for file in files if file.path.startswith(_PROGRAMS) and file.link is None]
    requirements = [
        *chain.from_iterable(requirements_of(file, cluster) for file in files),
        *chain.from_iterable(_invalid_program(file, arch) for file in programs),
        Requirement(
            f"the agent needs {PYTHON}, which is not in the artifact", "manifest", (f"{CURRENT}/bin/{PYTHON}",)
        ),
    ]
    if role in ("control-plane", "worker"):
        requirements += chain.from_iterable(map(_required_names, images))
    return _check_shared(_contents_of(files), requirements)


def check_settings(payload: CheckedPayload, cluster: Cluster, settings: Sequence[File]) -> CheckedPayload:
    """Check the node files that all machines with this payload share, once for all of these machines.

    Returns:
        The contents of payload and settings together, for check_machine() with the other node files.

    Raises:
        BakeErrors: One error for each problem that no machine's own files can solve.
    """
    added = _contents_of(settings)
    contents = CheckedPayload(
        payload.names | added.names, {**payload.links, **added.links}, (), {**payload.owners, **added.owners}
    )
    return _check_shared(contents, _requirements(payload, cluster, settings))


def check_machine(payload: CheckedPayload, cluster: Cluster, node: Node, node_files: Sequence[File]) -> None:
    """Check one machine: its node files together with its checked payload.

    Raises:
        BakeErrors: One error for each missing part, and for each file that is in both.
    """
    machine = _Machine(payload, node_files)
    _raise(machine.unmet(_requirements(payload, cluster, node_files)), f"{node.name}:")


def _check_shared(contents: CheckedPayload, requirements: Sequence[Requirement]) -> CheckedPayload:
    """Return the contents with the requirements that further files may meet. Raise BakeErrors for all others."""
    machine = _Machine(contents)
    unmet = machine.unmet(requirements)
    _raise([requirement for requirement in unmet if not requirement.any_of or requirement.reader])
    # If the node files contain the file that a user must read, only they tell its owner and mode.
    unmet += [item for item in requirements if item.reader and not machine.has(item.any_of[0])]
    return replace(contents, requirements=tuple(dict.fromkeys(unmet)))


def _requirements(payload: CheckedPayload, cluster: Cluster, node_files: Sequence[File]) -> list[Requirement]:
    """Return the requirements of a payload together with these node files."""
    requirements = [
        *payload.requirements,
        *chain.from_iterable(requirements_of(file, cluster) for file in node_files),
    ]
    requirements += [
        Requirement(
            "this file is also in the payload",
            file.path,
            remedy="remove it from the payload or from the node files",
        )
        for file in node_files
        if file.path in payload.names
    ]
    return requirements


def _raise(unmet: Sequence[Requirement], prefix: str = "") -> None:
    if unmet:
        raise BakeErrors([BakeError(item.problem, where=f"{prefix}{item.where}", remedy=item.remedy) for item in unmet])


def _contents_of(files: Sequence[File]) -> CheckedPayload:
    names: set[str] = set()
    for file in files:
        names.update((file.path, *folders_of(file.path)))
        if file.path.startswith("/etc/tmpfiles.d/"):  # systemd-tmpfiles creates these paths
            names.update(path.decode() for path in _CREATED_PATH.findall(file.data or b""))
        elif file.path == DECLARED_VOLUMES:  # the agent creates these paths
            names.update(re.findall("RequiresMountsFor=(.+)", (file.data or b"").decode()))
        elif file.path == f"{CURRENT}/{image_catalog.FILE}":
            catalog = image_catalog.parse(file.data or b"")
            names.update(catalog.names, catalog.pinned)
    links = {file.path: file.link for file in files if file.link is not None}
    owners = {file.path: file.owner for file in files if not file.mode & 0o004}
    return CheckedPayload(frozenset(names), links, (), owners)


class _Machine:
    """The files, programs and images on a machine after the artifact is installed."""

    def __init__(self, contents: CheckedPayload, node_files: Sequence[File] = ()) -> None:
        added = _contents_of(node_files)
        self._shared_names = contents.names  # too many to copy for each machine
        self._own_names = added.names
        self._links = {**_MERGED, **contents.links, **added.links}
        self._owners = {**contents.owners, **added.owners}

    def unmet(self, requirements: Iterable[Requirement]) -> list[Requirement]:
        """Return the requirements that this machine does not satisfy."""
        return [requirement for requirement in requirements if not self._satisfies(requirement)]

    def _satisfies(self, requirement: Requirement) -> bool:
        names = requirement.any_of
        if requirement.reader is None:
            return any(map(self.has, names))
        return self._owners.get(self.resolve(names[0]), requirement.reader) == requirement.reader

    def has(self, name: str) -> bool:
        if not name.startswith("/"):  # an image
            return self._is_in_artifact(name)
        path = posixpath.normpath(name)
        if path in system_list("paths") or f"{path}/".startswith(_runtime_folders()):
            return True
        location = self._locate(path)
        folder, _, program = location.rpartition("/")
        return (
            # resolve() returns a link only from a loop.
            (self._is_in_artifact(location) and location not in self._links)
            or location in system_list("paths")
            or (folder in ("/usr/bin", "/usr/sbin") and program in system_list("programs"))
        )

    def _is_in_artifact(self, name: str) -> bool:
        return name in self._shared_names or name in self._own_names

    def _locate(self, path: str) -> str:
        """Follow all links in a path. For a pattern, return its directory, because a pattern may match nothing."""
        location = self.resolve(posixpath.normpath(path))
        return self._locate(_folder(location)) if _is_pattern(location) else location

    def resolve(self, path: str) -> str:
        """Follow the artifact's own links and those of Debian's merged /usr, and return the resulting path."""
        for _ in range(40):
            link = next((parent for parent in (*folders_of(path), path) if parent in self._links), None)
            if link is None:
                break
            target = posixpath.join(posixpath.dirname(link), self._links[link])
            path = posixpath.normpath(target + path[len(link) :])
        return path


@cache
def _runtime_folders() -> tuple[str, ...]:
    return tuple(f"{folder}/" for folder in system_list("runtime"))


def _is_pattern(path: str) -> bool:
    return "*" in path or "?" in path


def _folder(pattern: str) -> str:
    return str(PurePosixPath(re.split(r"[^/]*[*?]", pattern)[0]))


# -- errors that the node files of a machine cannot correct ----------------------------------------------------------


def _invalid_program(file: File, arch: Arch) -> Iterator[Requirement]:
    head = _first_bytes(file)
    remedy = "correct the component in recipes/nodebake/builder/sources/components.yaml"
    if head[:4] == b"\x7fELF":
        machine = int.from_bytes(head[18:20], "little" if head[5] == 1 else "big")
        if machine != MACHINES[arch]:
            architectures = {number: name for name, number in MACHINES.items()}
            actual = architectures.get(machine, f"machine type {machine}")
            yield Requirement(f"this program is for {actual}, but the machines are {arch}", file.path, remedy=remedy)
    elif head[:2] != b"#!":
        yield Requirement("this file is not a program: it is neither ELF nor a script", file.path, remedy=remedy)


def _first_bytes(file: File) -> bytes:
    if file.source is None:
        return (file.data or b"")[:20]
    with file.source.open("rb") as stream:
        return stream.read(20)


def _required_names(image: Image) -> Iterator[Requirement]:
    """Yield a requirement for each name by which containerd looks for an image."""
    for name in containerd_names(image.reference):
        problem = f"the artifact lacks the image {name}"
        yield Requirement(problem, f"image {image.name}", (name,), remedy="correct the image's name")
