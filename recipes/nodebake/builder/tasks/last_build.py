"""Keep a copy of what the last build gave to each machine, so that `doit diff` needs no build folder.

The copy has the node files, which are secret. So it is a file of the secret store, and is encrypted with the store. It
has no payloads, only their outlines. The node files stay compressed as they are in the tarballs: unpacking those of
5,000 machines would slow down each build.
"""

from __future__ import annotations

import base64
import hashlib
import io
import json
import tarfile
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from nodebake.builder.artifacts import payload
from nodebake.builder.credentials import store
from nodebake.builder.formats import signed_tarball
from nodebake.builder.model.cluster import Arch, Node, Role
from nodebake.builder.model.files import File
from nodebake.builder.sources import definitions, records
from nodebake.builder.tasks.context import Build
from nodebake.builder.tasks.outline import Listing, os_outline
from nodebake.builder.util.compact_json import Object

_NOTES = "last build"  # a section of Build.record_digests
_GZIP = 16 + zlib.MAX_WBITS  # makes zlib read one member of a gzip file


@dataclass
class LastBuild:
    """The last build of each machine. All values are JSON.

    Attributes:
        machines: Name -> "release" of its payload, SHA-256 (hex) of its "settings", and its "own" files.
        settings: SHA-256 (hex) -> the node files that all machines of a role share.
        outlines: Release -> what the payload is made of.
        payloads: "ROLE-ARCH" -> size in bytes, SHA-256 (hex) and release of the newest payload.
        images: Name -> reference of the images in the payloads.
        definitions: Component -> its CustomResourceDefinitions.
        systems: Architecture -> what the operating system image is made of.

    Settings and own files are gzip members in base64. One after the other, they are the machine's node-files.tar.gz.
    """

    machines: dict[str, dict[str, str]] = field(default_factory=dict)
    settings: dict[str, str] = field(default_factory=dict)
    outlines: dict[str, Listing] = field(default_factory=dict)
    payloads: dict[str, list[Any]] = field(default_factory=dict)
    images: dict[str, str] = field(default_factory=dict)
    definitions: dict[str, list[Object]] = field(default_factory=dict)
    systems: dict[str, Listing] = field(default_factory=dict)

    def node_files(self, name: str) -> Iterator[File]:
        """Yield the node files of a machine, without their modes and owners."""
        machine = self.machines[name]
        packed = base64.b64decode(self.settings[machine["settings"]]) + base64.b64decode(machine["own"])
        with tarfile.open(fileobj=io.BytesIO(packed), mode="r:gz") as tar:
            for member in tar:
                content = None if member.issym() else tar.extractfile(member)
                path = f"/{member.name}"
                yield File(path, data=content.read()) if content else File(path, link=member.linkname)

    def built_payload(self, build: Build, role: Role, arch: Arch) -> payload.BuiltPayload:
        """Return the newest payload of a kind, or a placeholder if none was built. Its file need not exist."""
        size, sha256, release = self.payloads.get(f"{role}-{arch}", (1, "0" * 64, "0" * 16))
        return payload.BuiltPayload(build.paths.payload(role, arch), size, sha256, release)


def read(build: Build) -> LastBuild:
    """Return the last build. It has no machines if the secret store has no readable copy of one.

    Raises:
        BakeError: The secret store cannot be opened.
    """
    return _parse(store.read_last_build(build.store_dir, build.key))


def remember(build: Build, nodes: Sequence[Node]) -> None:
    """Record the machines that are up to date in the build folder. Forget those that the cluster file does not have."""
    # Opening the store and reading thousands of tarballs is slow, so this host notes the tarballs that it has recorded.
    notes = build.record_digests.section(_NOTES)
    recorded = notes["tarballs"] if notes and notes["store"] == _time_of_store(build) else {}
    times = {node.name: build.paths.tarball(node).stat().st_mtime_ns for node in nodes}
    if changed := [node for node in nodes if recorded.get(node.name) != times[node.name]]:
        generation = build.ownership.history().newest
        store.change_last_build(build.store_dir, build.key, generation.digest, partial(_with_machines, build, changed))
        build.record_digests.update({_NOTES: {"store": _time_of_store(build), "tarballs": recorded | times}})


def _time_of_store(build: Build) -> int | None:
    """Return when the store's copy was last written, also by git or from a backup, in ns. None if it has no copy."""
    path = store.file_with_last_build(build.store_dir)
    return path.stat().st_mtime_ns if path.exists() else None


def _parse(data: bytes) -> LastBuild:
    """Return the content of the store's file. It is empty if the file is missing, damaged or in another format."""
    try:
        return LastBuild(**json.loads(data))
    except (ValueError, TypeError):
        return LastBuild()


def _with_machines(build: Build, nodes: Sequence[Node], data: bytes) -> bytes:
    """Return the store's file with the present files of these machines. The same build gives the same bytes."""
    last = _parse(data)
    _add_node_files(last, build, nodes)
    for role, arch in sorted({(node.role, node.arch) for node in nodes}):
        path = build.paths.payload(role, arch)
        sha256, release, listing = payload.read_record(path, "sha256", "release", "outline")
        last.payloads[f"{role}-{arch}"] = [path.stat().st_size, sha256, release]
        last.outlines[release] = listing
        last.systems[arch] = os_outline(build.cluster, arch)
        last.images |= {image.name: image.reference for image in records.read_images(build.record("images", arch))}
        last.definitions |= definitions.read(records.read_fetched(build.record("binaries", arch)))
    last.machines = {node.name: last.machines[node.name] for node in build.cluster.nodes if node.name in last.machines}
    machines = last.machines.values()
    last.settings = {machine["settings"]: last.settings[machine["settings"]] for machine in machines}
    last.outlines = {machine["release"]: last.outlines[machine["release"]] for machine in machines}
    # json.dumps() would hold a further copy of all node files in memory.
    document = io.BytesIO()
    document.writelines(part.encode() for part in json.JSONEncoder().iterencode(vars(last)))
    return document.getvalue()


def _add_node_files(last: LastBuild, build: Build, nodes: Sequence[Node]) -> None:
    settings: dict[str, bytes] = {}
    for node in nodes:
        block, thin = signed_tarball.without_payload(build.paths.tarball(node))
        packed = thin[tarfile.BLOCKSIZE :][: block.node.size]
        name = next((name for name, member in settings.items() if packed.startswith(member)), None)
        if name is None:
            member = _first_member(packed)
            name = hashlib.sha256(member).hexdigest()
            settings[name] = member
        own_files = base64.b64encode(packed[len(settings[name]) :]).decode()
        last.machines[node.name] = {"release": block.payload.release, "settings": name, "own": own_files}
    last.settings |= {name: base64.b64encode(member).decode() for name, member in settings.items()}


def _first_member(data: bytes) -> bytes:
    """Return the first member of a gzip file, still compressed."""
    reader = zlib.decompressobj(_GZIP)
    reader.decompress(data)
    return data[: len(data) - len(reader.unused_data)]
