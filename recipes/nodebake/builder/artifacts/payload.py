"""Build the payload of a role: a read-only image that all machines of one role and architecture share.

A payload holds no secret and no setting: the cluster file only chooses its programs and images. In the image, `files/`
has the files that the machine copies to their places. Everything else is used from where the image is mounted.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath
from types import MappingProxyType
from typing import Any

from nodebake.builder.formats import squashfs
from nodebake.builder.formats.targz import Entry
from nodebake.builder.model.cluster import Arch, Cluster, Role
from nodebake.builder.model.files import Fetched, File, Image, Origin
from nodebake.builder.render import overlays
from nodebake.builder.render.overlays import CURRENT
from nodebake.builder.sources.components import components_of, load_components
from nodebake.builder.util import atomic
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import sha256_of
from nodebake.builder.util.progress import Progress
from nodebake.builder.util.workers import CORES
from nodebake.protocol import paths as agent_paths
from nodebake.protocol import restarts
from nodebake.protocol import versions as agent_versions
from nodebake.protocol.image_names import containerd_names

INSTALL_FOLDER = "/opt/nodebake"
UNITS = "/etc/systemd/system"

_KUBELET = ("containerd", "containerd-shim-runc-v2", "crictl", "ctr", "kubelet", "runc")
_DEBIAN = Origin("runtime", "", "debian")
_CONTROL_PLANE = ("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl")


@dataclass(frozen=True, slots=True)
class BuiltPayload:
    """A payload on the build host. Later tasks read the record beside it, see record_beside().

    Attributes:
        size: Bytes of the image.
        sha256: SHA-256 (hex) of the image.
        release: Name of the folder below /opt/nodebake where machines mount the image.
    """

    path: Path
    size: int
    sha256: str
    release: str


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
    return {name: components[name].version for name in agent_versions.COMPONENTS} | {
        "networking.podSubnet": str(cluster.pod_subnet),
        "networking.serviceSubnet": str(cluster.service_subnet),
        "networking.dnsDomain": cluster.dns_domain,
        "networking.nodeCIDRMaskSize": str(cluster.node_cidr_mask),
        "networking.podNetwork": cluster.pod_network,
        "networking.flannelBackend": cluster.flannel_backend,
    }


def files(
    cluster: Cluster,
    role: Role,
    arch: Arch,
    binaries: Mapping[str, Sequence[Fetched]],
    images: Sequence[Image],
    runtime: Mapping[str, Path],
) -> list[File]:
    """Return all files of the payload except its bill of materials, sorted by their paths on the machine.

    Args:
        binaries: Component -> its files for this architecture.
        runtime: Path below /opt/nodebake/current -> file, for Debian's programs and their libraries.

    Raises:
        BakeError: If `binaries` lacks a program that the role needs.
    """
    runs_kubelet = role in ("control-plane", "worker")
    component_files = _component_files(cluster, role, arch, binaries, images if runs_kubelet else ())
    copied = overlays.payload(cluster, role)
    contents = [*component_files, *copied, *runbook(), *map(_runtime_file, runtime.items())]
    contents.append(_program_digests(component_files, copied))
    if runs_kubelet:
        contents.append(_image_list(images))
    return sorted([*contents, *wanted_links(contents)], key=lambda file: file.path)


def release_of(contents: Sequence[File]) -> str:
    """Return the name of the folder below /opt/nodebake where machines mount a payload with these files."""
    sources = [file.source for file in contents if file.source]
    with ThreadPoolExecutor(CORES) as pool:
        digests = dict(zip(sources, pool.map(sha256_of, sources), strict=True))
    digest = hashlib.sha256()
    for file in contents:
        content = file.link or (digests[file.source] if file.source else hashlib.sha256(file.data or b"").hexdigest())
        digest.update(f"{file.path}\0{file.mode:o}\0{file.owner}\0{content}\n".encode())
    return digest.hexdigest()[:16]


def write(
    contents: Sequence[File],
    target: Path,
    tools: Path,
    *,
    release: str,
    title: str,
    mtime: int,
    progress: Progress,
    record_extras: Mapping[str, Any] = MappingProxyType({}),
) -> BuiltPayload:
    """Write the image, and a JSON record beside it that lists its files.

    Args:
        contents: From files().
        target: Path of the image, <role>-<arch>.img.
        tools: See squashfs.write().
        release: From release_of(), before any program was changed for its place on the machine.
        mtime: Seconds since 1970.
        record_extras: Additional keys of the record.
    """
    total = sum(_size(file) for file in contents)
    with progress.step(f"pack the payload {title}", total, "bytes") as advance:
        entries = squashfs.write(map(_in_image, contents), target, tools, mtime=mtime, advance=advance)
        sha256 = sha256_of(target)
    document = {
        "release": release,
        "sha256": sha256,
        "files": [_described(entry) for entry in entries],
        **record_extras,
    }
    atomic.write(record_beside(target), json.dumps(document, indent=1, sort_keys=True).encode() + b"\n")
    return BuiltPayload(target, target.stat().st_size, sha256, release)


def record_beside(target: Path) -> Path:
    """Return the path of the JSON record that write() puts beside a payload."""
    return target.with_suffix(".json")


def read_record(target: Path, *keys: str) -> list[Any]:
    """Return the values of these keys from the record beside a payload.

    Raises:
        BakeError: If the record is missing or damaged, or lacks a key.
    """
    record = record_beside(target)
    try:
        document = json.loads(record.read_text())
        return [document[key] for key in keys]
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise BakeError(
            "cannot read the payload's record: it is missing or damaged",
            where=record,
            remedy="remove the file if it exists, then run doit again",
        ) from error


def title(cluster: Cluster, role: Role, arch: Arch) -> str:
    """Return the title of a payload, such as "ha/worker-amd64"."""
    return f"{cluster.name}/{role}-{arch}"


def runbook() -> list[File]:
    """Return the pages of the runbook, for machines that have no network."""
    pages = sorted(overlays.RUNBOOK.glob("*.md"))
    return [File(f"{INSTALL_FOLDER}/runbook/{page.name}", data=page.read_bytes()) for page in pages]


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


def _component_files(
    cluster: Cluster, role: Role, arch: Arch, binaries: Mapping[str, Sequence[Fetched]], images: Sequence[Image]
) -> list[File]:
    """Return the components' programs and the image archives.

    Raises:
        BakeError: If a program is missing.
    """
    components = load_components()
    by_name = {
        file.name: file for name, files in binaries.items() if components[name].install == "bin" for file in files
    }
    missing = [name for name in programs(cluster, role) if name not in by_name]
    placed = [(f"bin/{name}", 0o755, by_name[name]) for name in programs(cluster, role) if name in by_name]
    if role in ("control-plane", "worker"):
        plugins = [file for name, files in binaries.items() if components[name].install == "cni" for file in files]
        if not plugins:
            missing.append("CNI plugins")
        placed += [(f"cni/{fetched.name}", 0o755, fetched) for fetched in plugins]
    if missing:
        raise BakeError(
            f"cannot build the payload {role} {arch}: no component provides {', '.join(missing)}",
            where="components.yaml",
            remedy="add these files to a component",
        )
    placed += [(f"images/{name}", 0o644, fetched) for name, fetched in _archives(images).items()]
    return [
        File(f"{CURRENT}/{path}", source=fetched.path, mode=mode, sha256=fetched.sha256, origin=fetched.origin)
        for path, mode, fetched in placed
    ]


def _program_digests(component_files: Iterable[File], copied: Iterable[File]) -> File:
    """Return the digests of the components' programs and of the agent, by which machines decide what restarts.

    Debian's programs are not listed. They load libraries from their own payload, so they restart with each payload.
    """
    digests = {file.path: file.sha256 for file in component_files if file.mode & 0o100}
    digests[restarts.AGENT] = release_of([file for file in copied if file.path.startswith(f"{restarts.AGENT}/")])
    return File(agent_paths.PROGRAM_DIGESTS, data=json.dumps(digests, indent=1, sort_keys=True).encode() + b"\n")


def _runtime_file(item: tuple[str, Path]) -> File:
    name, path = item
    is_program = bool(path.stat().st_mode & 0o100)
    return File(f"{CURRENT}/{name}", source=path, mode=0o755 if is_program else 0o644, origin=_DEBIAN)


def _in_image(file: File) -> File:
    """Return the file with its path in the image."""
    is_used_there = file.path.startswith(f"{CURRENT}/")
    return replace(file, path=file.path.removeprefix(CURRENT) if is_used_there else f"/files{file.path}")


def _described(entry: Entry) -> dict[str, Any]:
    origin = entry.origin or Origin("configuration", "", "baked")
    source = {"component": origin.component, "version": origin.version, "source": origin.source}
    return {"path": entry.path, "size": entry.size, **source}


def _image_list(images: Sequence[Image]) -> File:
    """Return the list of images that import-images keeps in containerd's store.

    Each line has the SHA-256 of the archive, its file name, and one reference.
    """
    archives = {fetched.sha256: name for name, fetched in _archives(images).items()}
    lines = [
        f"{image.archive.sha256} {archives[image.archive.sha256]} {reference}\n"
        for image in images
        for reference in containerd_names(image.reference)
    ]
    return File(agent_paths.IMAGE_LIST, data="".join(sorted(set(lines))).encode())


def _archives(images: Sequence[Image]) -> dict[str, Fetched]:
    """Return the image archives by file name, in the order of the images.

    An archive that holds several images appears once.
    """
    archives: dict[str, Fetched] = {}
    for image in images:
        if image.archive.sha256 in {fetched.sha256 for fetched in archives.values()}:
            continue
        name = re.sub(r"[^A-Za-z0-9._-]", "_", image.archive.name).removesuffix(".tar").lstrip(".")
        if f"{name}.tar" in archives:
            name += f"-{image.archive.sha256[:12]}"
        archives[f"{name}.tar"] = image.archive
    return archives


def _size(file: File) -> int:
    return len(file.data or b"") if file.source is None else file.source.stat().st_size
