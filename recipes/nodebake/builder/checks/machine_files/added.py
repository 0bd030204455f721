"""Find the files that the operator adds with operatingSystem.files or to overlays, and run all checks on them."""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import NamedTuple

from nodebake.builder.artifacts.node import any_images
from nodebake.builder.checks.machine_files import containerd, debian, syntax
from nodebake.builder.checks.machine_files.objection import Objection
from nodebake.builder.clusterfile import locations, machine_fields
from nodebake.builder.clusterfile.fields import Malformed
from nodebake.builder.model.cluster import Cluster, Node
from nodebake.builder.model.files import File
from nodebake.builder.render import overlays
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.debian import packages
from nodebake.builder.sources.debian.tools import Tools
from nodebake.builder.util.errors import BakeError, BakeErrors, Location
from nodebake.builder.util.warnings import BakeWarning

_ANY_TIME = "2000-01-01T00:00:00Z"


class Sample(NamedTuple):
    """One of the machines that have the same role and added files.

    Attributes:
        in_overlays: Path on the machine -> source, for the files that were added to overlays.
    """

    node: Node
    in_overlays: Mapping[str, Path]

    @property
    def paths(self) -> list[str]:
        """The paths of all added files."""
        return [*self.in_overlays, *(file.path for file in (self.node.system.files if self.node.system else ()))]


def samples(cluster: Cluster) -> list[Sample]:
    """Return the machines whose files need a check."""
    nodes = {(node.role, node.system and node.system.files): node for node in reversed(cluster.nodes)}
    result = []
    for node in nodes.values():
        trees = [*([overlays.OS] if cluster.has_os_image else []), *overlays.trees_of(cluster, node.role)]
        sources = overlays.sources([*trees, overlays.PER_NODE])
        result.append(Sample(node, {path: source for path, source in sources.items() if _is_added(path, source)}))
    return [sample for sample in result if sample.paths]


def needs_containerd(cluster: Cluster) -> bool:
    return any(containerd.DROP_IN.fullmatch(path) for sample in samples(cluster) for path in sample.paths)


def needs_debian(cluster: Cluster) -> bool:
    return any(debian.can_check(path) for sample in samples(cluster) for path in sample.paths)


def check(cluster: Cluster, host: BuildHost, runtime: Path | None, *, with_debian: bool) -> list[BakeWarning]:
    """Return the warnings about the added files.

    Args:
        runtime: containerd for the build host's architecture. With None, only the syntax of drop-ins is checked.
        with_debian: Whether to obtain and run Debian's programs.

    Raises:
        BakeErrors: One error for each mistake, with the place in the file's source.
    """
    objections: dict[tuple[Location, Objection], None] = {}  # machines share files
    with ExitStack() as stack:
        tools = None
        if with_debian:
            wanted = debian.request(cluster)
            folder = stack.enter_context(packages.unpacked(wanted.names, wanted.scope, wanted.arch, cluster, host))
            tools = Tools(folder, 0)
        for sample in samples(cluster):
            with host.cache.temporary_folder() as scratch:
                for objection in _objections(cluster, sample, runtime, tools, scratch.resolve()):
                    objections[_place(cluster, sample, objection), objection] = None
    errors = [
        BakeError(item.problem, where=where, remedy=item.remedy) for where, item in objections if not item.warning
    ]
    if errors:
        raise BakeErrors(errors)
    return [
        BakeWarning(item.warning, f"{where}: {item.problem}. {item.remedy}", item.path)
        for where, item in objections
        if item.warning
    ]


@cache
def _is_added(path: str, source: Path) -> bool:
    """Return whether an overlay's file is the operator's. Nodebake's are at paths that the cluster file cannot use."""
    if source.is_relative_to(overlays.OVERLAYS / overlays.OS):  # this tree replaces files of Debian
        return path.startswith(("/opt/", "/usr/local/")) or (".d/" in path and debian.can_check(path))
    try:
        return bool(machine_fields.file_path(path))
    except Malformed:
        return False


def _objections(
    cluster: Cluster, sample: Sample, runtime: Path | None, tools: Tools | None, scratch: Path
) -> Iterator[Objection]:
    files = {file.path: file for file in _files(cluster, sample.node)}
    added = {path: data for path in sample.paths if path in files and (data := files[path].data) is not None}
    invalid = [objection for path, data in added.items() for objection in syntax.of_data(path, data)]
    yield from invalid
    yield from (objection for path, data in added.items() for objection in syntax.of_script(path, data))
    yield from syntax.of_started_files(files)
    drop_ins = {path: data for path, data in added.items() if containerd.DROP_IN.fullmatch(path)}
    if runtime and drop_ins and containerd.CONFIG in files and not any(item.path in drop_ins for item in invalid):
        yield from containerd.objections(runtime, files[containerd.CONFIG].data or b"", drop_ins, scratch)
    if tools:
        yield from debian.objections(tools, files, added, scratch / "root")


def _files(cluster: Cluster, node: Node) -> Iterator[File]:
    """Yield a machine's files from overlays and from the cluster file. A later file replaces an earlier one."""
    if cluster.has_os_image:
        yield from overlays.render(overlays.OVERLAYS / overlays.OS, {})
    yield from overlays.payload(cluster, node.role)
    yield from overlays.settings(cluster.payload_view, node.role, any_images())
    yield from overlays.node_files(cluster, node, generated=_ANY_TIME, install_by=_ANY_TIME)
    for file in node.system.files if node.system else ():
        yield File(file.path, data=file.data, mode=file.mode)


def _place(cluster: Cluster, sample: Sample, objection: Objection) -> Location:
    """Return the place of a mistake on the build host."""
    document = locations.parse(cluster.file)
    for entry in (document.entry_of(sample.node.name), ()):
        loc = (*entry, "operatingSystem", "files")
        for at, item in enumerate(document.root.path(loc)[-1].value if document.contains(*loc) else ()):
            if item["path"] == objection.path:
                return Location(document.place(*loc, at, "source").file.parent / str(item["source"]), objection.line)
    trees = overlays.trees_of(cluster, sample.node.role)
    source = overlays.sources([overlays.OS, *trees, overlays.PER_NODE])[objection.path]
    return Location(source, None if source.suffix == ".j2" else objection.line)  # a template has other lines
