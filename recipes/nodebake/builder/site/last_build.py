"""Keep a copy of what the last build gave to each machine, so that `doit diff` needs no build folder.

The copy has the node files, which are secret. So it is a file of the secret store, and is encrypted with the store. It
has no payloads, only their outlines. The node files stay compressed as they are in the tarballs: unpacking those of
5,000 machines would slow down each build.
"""

import base64
import gzip
import hashlib
import io
import json
import tarfile
import zlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial

from nodebake.builder.artifacts import node as node_recipe
from nodebake.builder.artifacts import payload
from nodebake.builder.artifacts.operating_system import image as system_image
from nodebake.builder.credentials import store
from nodebake.builder.model.cluster import Arch, Node, Role
from nodebake.builder.model.files import File
from nodebake.builder.site import earlier_forms
from nodebake.builder.site.context import Build
from nodebake.builder.site.fingerprint import digest, stamp
from nodebake.builder.site.inputs import image_stamps
from nodebake.builder.site.outline import Listing, chart_inputs, outline
from nodebake.builder.sources import definitions, records
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.errors import record_errors
from nodebake.protocol.artifacts.manifest import Part
from nodebake.protocol.artifacts.payload import Payload
from nodebake.protocol.typed_json import Reader

_NOTES = "last build"  # a section of Build.record_digests
_GZIP = 16 + zlib.MAX_WBITS  # makes zlib read one member of a gzip file
FilesOf = Callable[[Node], node_recipe.Packed]


@dataclass
class LastBuild:
    """The last build of each machine. All values are JSON.

    Attributes:
        machines: Name -> SHA-256 (hex) of its "outline" and of its "settings", and its "own" files.
        settings: SHA-256 (hex) -> the node files that all machines of a role share.
        outlines: SHA-256 (hex) -> what a payload and its operating system are made of.
        payloads: "ROLE-ARCH" -> the parts of the newest payload.
        images: Name -> reference of the images in the payloads.
        definitions: Component -> its CustomResourceDefinitions.
        crds: NAMESPACE/NAME of each release -> the objects of its crds/.
        left_out: Architecture -> the kernel modules that the image normally leaves out.
        forms: The result of earlier_forms.extended().

    Settings and own files are gzip members in base64. One after the other, they are the machine's node-files.tar.gz.
    """

    machines: dict[str, dict[str, str]] = field(default_factory=dict)
    settings: dict[str, str] = field(default_factory=dict)
    outlines: dict[str, Listing] = field(default_factory=dict)
    payloads: dict[str, list[Part]] = field(default_factory=dict)
    images: dict[str, str] = field(default_factory=dict)
    definitions: dict[str, list[Object]] = field(default_factory=dict)
    crds: dict[str, list[Object]] = field(default_factory=dict)
    left_out: dict[str, list[str]] = field(default_factory=dict)
    forms: Object = field(default_factory=dict)

    def left_out_modules(self, build: Build, arch: Arch) -> list[str]:
        """Return the left-out modules of the locked kernel. If the cache lacks it, return those of the last build."""
        return system_image.left_out_modules(build.cluster, arch, build.host) or self.left_out.get(arch, [])

    def shared_files(self, settings: str) -> Iterator[File]:
        """Yield the node files that machines share, for a key of the attribute `settings`."""
        return _unpack(self.settings[settings])

    def own_files(self, name: str) -> Iterator[File]:
        """Yield the other node files of a machine."""
        return _unpack(self.machines[name]["own"])

    def built_payload(self, role: Role, arch: Arch) -> payload.BuiltPayload:
        """Return the newest payload of a kind without its contents. It has no parts if none was built."""
        return payload.BuiltPayload(Payload(self.payloads.get(f"{role}-{arch}", []), ""))


_LAST_BUILD = Reader(
    LastBuild,
    "the secret store's copy of the last build",
    "restore the secret store from version control or from a backup. If you remove only this copy from a plain store, "
    "the next build cannot check Helm upgrades against the earlier charts",
    required=("machines", "settings"),
)


def read(build: Build) -> LastBuild:
    """Return the last build. It has no machines if the secret store has no copy of one.

    Raises:
        BakeError: The secret store cannot be opened, or its copy is damaged.
    """
    return _parse(build, store.read_last_build(build.store_dir, build.key))


def remember(build: Build, nodes: Sequence[Node]) -> None:
    """Record the machines that are up to date in the build folder. Forget those that the cluster file does not have."""
    # Opening the store and reading thousands of tarballs is slow, so this host notes the tarballs that it has recorded.
    notes = build.record_digests.section(_NOTES)
    recorded = notes["tarballs"] if notes and notes["store"] == _state(build) else {}
    times = {node.name: build.paths.tarball(node).stat().st_mtime_ns for node in nodes}
    if changed := [node for node in nodes if recorded.get(node.name) != times[node.name]]:
        record(build, changed, lambda node: node_recipe.read(build.paths.tarball(node), build.secrets).packed)
        build.record_digests.update({_NOTES: {"store": _state(build), "tarballs": recorded | times}})


def record(build: Build, nodes: Sequence[Node], files_of: FilesOf) -> None:
    """Record the node files that this build has given to machines, in their tarballs or in a bundle."""
    generation = build.ownership.history().newest
    store.change_last_build(
        build.store_dir, build.key, generation.digest, partial(_with_machines, build, nodes, files_of)
    )


def _state(build: Build) -> str:
    """Return a digest that changes with the store's copy, and with inputs of outlines that may change no tarball."""
    files = [store.file_with_last_build(build.store_dir), build.host.choices.path]
    stamps = [stamp(path) for path in files if path.exists()]
    return digest({"files": stamps, "images": image_stamps(build.cluster), "charts": chart_inputs(build)})


def _parse(build: Build, data: bytes) -> LastBuild:
    """Return the content of the store's file, which is missing if `data` is empty."""
    with record_errors(store.file_with_last_build(build.store_dir)):
        return _LAST_BUILD.parse(data) if data else LastBuild()


def _with_machines(build: Build, nodes: Sequence[Node], files_of: FilesOf, data: bytes) -> bytes:
    """Return the store's file with the present files of these machines. The same build gives the same bytes."""
    last = _parse(build, data)
    last.forms = earlier_forms.extended(last.forms, build)
    if any(node.role == "control-plane" for node in nodes):
        last.crds = build.chart_crds()
    last.left_out |= {arch: last.left_out_modules(build, arch) for arch in sorted({node.arch for node in nodes})}
    for role, arch in sorted({(node.role, node.arch) for node in nodes}):
        _add_machines(last, build, [node for node in nodes if (node.role, node.arch) == (role, arch)], files_of)
        last.images |= {image.name: image.reference for image in records.read_images(build.record("images", arch))}
        last.definitions |= definitions.read(records.read_fetched(build.record("binaries", arch)))
    last.machines = {node.name: last.machines[node.name] for node in build.cluster.nodes if node.name in last.machines}
    machines = last.machines.values()
    last.settings = {machine["settings"]: last.settings[machine["settings"]] for machine in machines}
    last.outlines = {machine["outline"]: last.outlines[machine["outline"]] for machine in machines}
    # json.dumps() would hold a further copy of all node files in memory.
    document = io.BytesIO()
    document.writelines(part.encode() for part in json.JSONEncoder().iterencode(vars(last)))
    return document.getvalue()


def _add_machines(last: LastBuild, build: Build, nodes: Sequence[Node], files_of: FilesOf) -> None:
    """Record machines of one role and architecture. They have the same software and the same settings."""
    first = nodes[0]
    kind = f"{first.role}-{first.arch}"
    software = outline(build, first.role, first.arch, last.left_out[first.arch])
    settings = _first_member(files_of(first).data)
    shared = {"outline": digest(software), "settings": hashlib.sha256(settings).hexdigest()}
    last.payloads[kind] = list(payload.read(build.record("payloads", kind), build.host.cache).payload.parts)
    last.outlines[shared["outline"]] = software
    last.settings[shared["settings"]] = base64.b64encode(settings).decode()
    for node in nodes:
        packed = files_of(node).data
        last.machines[node.name] = shared | {"own": base64.b64encode(packed.removeprefix(settings)).decode()}


def _unpack(members: str) -> Iterator[File]:
    """Yield the files in gzip members of a tar archive, given in base64."""
    archive = gzip.decompress(base64.b64decode(members))
    with tarfile.open(fileobj=io.BytesIO(archive), mode="r:") as tar:
        for member in tar:
            data = None if member.issym() else archive[member.offset_data : member.offset_data + member.size]
            yield File(f"/{member.name}", data, link=member.linkname or None, mode=member.mode, owner=member.uname)


def _first_member(data: bytes) -> bytes:
    """Return the first member of a gzip file, still compressed."""
    reader = zlib.decompressobj(_GZIP)
    reader.decompress(data)
    return data[: len(data) - len(reader.unused_data)]
