"""Build the payload of a role: the layers and images that all machines of one role and architecture share.

A payload holds no secret and no setting: the cluster file only chooses its programs and images. Its blobs stay in the
download cache, and a record in the build folder lists them.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

from nodebake.builder.artifacts import layers, manual, program_digests
from nodebake.builder.formats.archive import Blob
from nodebake.builder.model.cluster import Arch, Cluster, Role
from nodebake.builder.model.files import Fetched, File
from nodebake.builder.render import overlays
from nodebake.builder.render.overlays import CURRENT
from nodebake.builder.sources.cache import Cache
from nodebake.builder.sources.components import components_of, load_components
from nodebake.builder.sources.debian import runtime
from nodebake.builder.util import atomic
from nodebake.builder.util.errors import BakeError, record_errors
from nodebake.protocol import paths as agent_paths
from nodebake.protocol import versions as agent_versions
from nodebake.protocol.artifacts.manifest import Part
from nodebake.protocol.artifacts.payload import Payload, mount_point
from nodebake.protocol.typed_json import Reader

UNITS = "/etc/systemd/system"

_CONTAINERD = ("containerd", "containerd-shim-runc-v2", "crictl", "ctr")
_KUBELET = (*_CONTAINERD, "kubelet", "runc")
_CONTROL_PLANE = ("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl")
# Layer -> its programs. Programs share a layer if they change together, and if the same roles need them.
_PROGRAM_LAYERS = {
    "runc": ("runc",),
    "containerd": _CONTAINERD,
    "network": ("flanneld", "netpol"),
    "etcd": ("etcd", "etcdctl", "etcdutl"),
    "kubelet": ("kube-proxy", "kubelet"),
    "control-plane": _CONTROL_PLANE,
    "helm": ("helm",),
}
_LAYER_OF = {f"{CURRENT}/bin/{name}": layer for layer, names in _PROGRAM_LAYERS.items() for name in names}


@dataclass(frozen=True)
class BuiltPayload:
    """A payload on the build host.

    Attributes:
        blobs: The content of its parts, in their order. Rendering node files needs none.
    """

    payload: Payload
    blobs: Sequence[Blob] = ()

    @classmethod
    def of(cls, blobs: Sequence[Blob], entry: str) -> BuiltPayload:
        """Return the payload that consists of these blobs."""
        return cls(Payload(tuple(blob.part for blob in blobs), entry), blobs)

    @cached_property
    def release(self) -> str:
        """Payload.release, computed once for thousands of machines."""
        return self.payload.release

    @cached_property
    def size(self) -> int:
        """Bytes of all parts."""
        return sum(part.size for part in self.payload.parts)


NOT_BUILT = BuiltPayload.of((), "")  # to render node files before a build


def programs(cluster: Cluster, role: Role) -> tuple[str, ...]:
    """Return the names of the components' programs for a role, sorted, without CNI plugins and Debian's programs."""
    needed: set[str] = set()
    if role in ("control-plane", "worker"):
        needed.update(_KUBELET)
        if cluster.kube_proxy:
            needed.add("kube-proxy")
        if cluster.pod_network == "flannel":
            needed.add("flanneld")
        if cluster.network_policy:
            needed.add("netpol")
    if role == "control-plane":
        needed.update(_CONTROL_PLANE)
        if cluster.has_helm:
            needed.add("helm")
    if role == "etcd" or (role == "control-plane" and cluster.etcd == "stacked"):
        needed.add("etcd")
    if role in ("control-plane", "etcd"):
        needed.update(("etcdctl", "etcdutl"))  # for backups
    return tuple(sorted(needed))


def versions(cluster: Cluster) -> dict[str, str]:
    """Return the versions and fixed settings that machines compare before an update."""
    components = components_of(cluster)
    return {name: components[name].version for name in agent_versions.COMPONENTS} | cluster.fixed_networking


def files(
    cluster: Cluster, role: Role, arch: Arch, binaries: Mapping[str, Sequence[Fetched]], debian_id: str
) -> list[File]:
    """Return the components' programs, the agent and the overlays' files, sorted by their paths on the machine.

    Args:
        binaries: Component -> its files for this architecture.
        debian_id: The ID of the layer with Debian's programs.

    Raises:
        BakeError: If `binaries` lacks a program that the role needs.
    """
    contents = [*_component_files(cluster, role, arch, binaries), *overlays.payload(cluster, role), *manual.files()]
    agent_id = layers.id_of(by_layer(contents)["agent"])
    contents.append(program_digests.file(contents, agent=agent_id, debian=debian_id))
    return sorted([*contents, *wanted_links(contents)], key=lambda file: file.path)


def by_layer(contents: Iterable[File]) -> dict[str, list[File]]:
    """Return name -> files for the layers that follow Debian's, in their order."""
    grouped: dict[str, list[File]] = {name: [] for name in ("agent", *_PROGRAM_LAYERS, "role")}
    for file in sorted(contents, key=lambda file: file.path):
        if file.path.startswith((f"{CURRENT}/nodebake/", f"{agent_paths.RUNBOOK}/")):
            grouped["agent"].append(file)
        elif file.path.startswith(f"{CURRENT}/cni/"):
            grouped["network"].append(file)
        else:
            grouped[_LAYER_OF.get(file.path, "role")].append(file)
    return {name: members for name, members in grouped.items() if members}


def entry(debian: Part, agent: Part) -> str:
    """Return the command that starts the agent from these two layers."""
    return f"{mount_point(debian)}/bin/{runtime.PYTHON} -BI {mount_point(agent)}/nodebake/agent"


def write_record(record: Path, built: BuiltPayload, cache: Cache, **details: object) -> None:
    """Write the JSON record of a payload, with `details` as further keys. Add blobs from memory to the cache."""
    blobs = []
    for part, source, _ in built.blobs:
        if isinstance(source, bytes) and cache.find(part.digest) is None:
            cache.store([source])
        blobs.append({"part": part, "file": source.name if isinstance(source, Path) else part.digest})
    document = {"release": built.release, "entry": built.payload.entry, "blobs": blobs, **details}
    atomic.write(record, json.dumps(document, indent=1, sort_keys=True).encode() + b"\n")


class _ListedBlob(NamedTuple):
    part: Part
    file: str  # its name in the cache


class _Record(NamedTuple):
    blobs: list[_ListedBlob]
    entry: str


_RECORD = Reader(_Record, "the payload's record", "remove the file, then run doit again")


def read(record: Path, cache: Cache) -> BuiltPayload:
    """Return the payload in a record, without checking its files. The errors are those of read_record()."""
    listed, command = read_record(record, "blobs", "entry")
    with record_errors(record):
        stored = _RECORD.convert({"blobs": listed, "entry": command})
    return BuiltPayload.of([Blob(blob.part, cache.path(blob.file)) for blob in stored.blobs], stored.entry)


def read_record(record: Path, *keys: str) -> list[Any]:
    """Return the values of these keys from the record of a payload.

    Raises:
        BakeError: If the record is missing or damaged, or lacks a key.
    """
    try:
        document = json.loads(record.read_text())
        return [document[key] for key in keys]
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise BakeError(
            "cannot read the payload's record: it is missing or damaged",
            where=record,
            remedy="remove the file if it exists, then run doit again",
        ) from error


def wanted_links(contents: Iterable[File]) -> list[File]:
    """Return the links that `systemctl enable` would create for these units.

    Each WantedBy=, RequiredBy= and Alias= gives a link. Links that are already in `contents` are left out.
    """
    files = list(contents)
    existing_paths = {file.path for file in files}
    links: dict[str, str] = {}
    for file in files:
        path = PurePosixPath(file.path)
        if str(path.parent) != UNITS or file.data is None or path.stem.endswith("@"):
            continue
        install = install_section(file.data.decode())
        for key, ending in (("WantedBy", "wants"), ("RequiredBy", "requires")):
            links |= {f"{UNITS}/{target}.{ending}/{path.name}": f"../{path.name}" for target in install.get(key, ())}
        links |= {f"{UNITS}/{alias}": path.name for alias in install.get("Alias", ())}
    return [File(path, link=target) for path, target in sorted(links.items()) if path not in existing_paths]


def install_section(text: str) -> dict[str, tuple[str, ...]]:
    """Return the settings in a unit's [Install] section, such as {"WantedBy": ("multi-user.target",)}."""
    section = ""
    settings = dict[str, tuple[str, ...]]()
    for line in text.splitlines():
        line = line.strip()
        if line.startswith("["):
            section = line
        elif section == "[Install]" and "=" in line and not line.startswith(("#", ";")):
            key, _, value = line.partition("=")
            settings[key.strip()] = (*settings.get(key.strip(), ()), *value.split())
    return settings


def _component_files(cluster: Cluster, role: Role, arch: Arch, binaries: Mapping[str, Sequence[Fetched]]) -> list[File]:
    """Return the components' programs.

    Raises:
        BakeError: If a program is missing.
    """
    components = load_components()
    by_name = {
        file.name: file for name, files in binaries.items() if components[name].install == "bin" for file in files
    }
    missing = [name for name in programs(cluster, role) if name not in by_name]
    placed = [(f"bin/{name}", by_name[name]) for name in programs(cluster, role) if name in by_name]
    if role in ("control-plane", "worker"):
        plugins = [file for name, files in binaries.items() if components[name].install == "cni" for file in files]
        if not plugins:
            missing.append("CNI plugins")
        placed += [(f"cni/{fetched.name}", fetched) for fetched in plugins]
    if missing:
        raise BakeError(
            f"cannot build the payload {role} {arch}: no component provides {', '.join(missing)}",
            where="components.yaml",
            remedy="add these files to a component",
        )
    return [
        File(f"{CURRENT}/{path}", source=fetched.path, mode=0o755, sha256=fetched.sha256, origin=fetched.origin)
        for path, fetched in placed
    ]
