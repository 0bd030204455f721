"""Render the node files of a machine, and check them together with its payload."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from nodebake.builder.artifacts import node as node_recipe
from nodebake.builder.artifacts import payload as payload_recipe
from nodebake.builder.artifacts.charts import Package
from nodebake.builder.artifacts.node import Packed
from nodebake.builder.artifacts.payload import BuiltPayload
from nodebake.builder.checks import closure
from nodebake.builder.checks.closure import CheckedPayload
from nodebake.builder.model import distribution
from nodebake.builder.model.cluster import Arch, HelmChart, Node, Role
from nodebake.builder.model.distribution import Fetch
from nodebake.builder.model.files import File
from nodebake.builder.site import history
from nodebake.builder.site.context import Build
from nodebake.builder.sources import charts, definitions, records
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.errors import BakeError
from nodebake.protocol.updates.facts import Facts
from nodebake.protocol.updates.generation import Lineage


def render(
    build: Build, node: Node, payload: BuiltPayload, lineage: Lineage, facts: Facts, fetch: Fetch | None = None
) -> list[File]:
    """Return the files that only this machine has. The arguments are those of artifacts.node.own_files()."""
    if not node.has_generation:
        view = build.cluster.payload_view
        return node_recipe.own_files(view, node, build.secrets, payload, fetch=fetch, lineage=lineage)
    binaries = records.read_fetched(build.record("binaries", node.arch))
    return node_recipe.own_files(
        build.cluster.control_plane_view,
        node,
        build.secrets,
        payload,
        fetch=fetch,
        image=_image_references(build, node.arch),
        definitions=definitions.read(binaries),
        lineage=lineage,
        facts=facts,
        packages=chart_packages(build, build.chart_crds()),
    )


def chart_packages(build: Build, crds: Mapping[str, Sequence[Object]]) -> dict[HelmChart, Package]:
    """Return the charts, with `crds` by release. Their files are sure to exist only after the step Charts."""
    packages = {}
    for chart in build.cluster.helm_charts:
        sha256 = charts.pinned_digest(chart, build.host) or "0" * 64
        packages[chart] = Package(sha256, chart.file or build.host.cache.path(sha256), crds.get(chart.title, ()))
    return packages


def settings(build: Build, role: Role, arch: Arch) -> list[File]:
    """Return the node files that all machines of a role and architecture share."""
    return node_recipe.settings(build.cluster, role, _image_references(build, arch))


def _image_references(build: Build, arch: Arch) -> dict[str, str]:
    return {image.name: image.reference for image in records.read_images(build.record("images", arch))}


def built_payload(build: Build, role: Role, arch: Arch) -> BuiltPayload:
    """Return a payload that was built.

    Raises:
        BakeError: If its record or a blob has changed since.
    """
    cache = build.host.cache
    built = payload_recipe.read(build.record("payloads", f"{role}-{arch}"), cache)
    for part, source, _ in built.blobs:
        if isinstance(source, Path) and cache.find(source.name) is None:
            problem = f"cannot use {part.name}: its copy in the cache is missing or damaged"
            raise BakeError(problem, where=source, remedy="run doit again")
    return built


class _Shared(NamedTuple):
    """The parts that all machines of one role and architecture have in common."""

    payload: BuiltPayload
    settings: Packed
    checked: CheckedPayload


class NodeFiles:
    """The files of machines whose payloads exist. Shared parts are read once, however many machines there are."""

    def __init__(self, build: Build) -> None:
        self._build = build
        self._by_kind: dict[tuple[Role, Arch], _Shared] = {}

    def packed(self, node: Node) -> Packed:
        """Return the checked node files of one machine.

        Raises:
            BakeErrors: If they refer to something that neither they nor the payload contain, or if they contain a
                secret that the machine must not have.
        """
        build = self._build
        shared = self._shared(node.role, node.arch)
        fetch = distribution.fetch(build.cluster, node, size=shared.payload.size)
        files = render(build, node, shared.payload, history.lineage(build, node), history.recorded(build).facts, fetch)
        closure.check_machine(shared.checked, build.cluster, node, files)
        build.audit.node_files(files, node)
        return node_recipe.pack(files, mtime=build.mtime, beginning=shared.settings)

    def payload_of(self, node: Node) -> BuiltPayload:
        """Return the payload of a machine. Its digests are checked only once."""
        return self._shared(node.role, node.arch).payload

    def _shared(self, role: Role, arch: Arch) -> _Shared:
        if (role, arch) not in self._by_kind:
            build = self._build
            built = built_payload(build, role, arch)
            [record] = payload_recipe.read_record(build.paths.payload_record(role, arch), "closure")
            files = settings(build, role, arch)
            checked = closure.check_settings(CheckedPayload.from_record(record), build.cluster, files)
            build.audit.payload(files, f"settings {role} {arch}")
            self._by_kind[role, arch] = _Shared(built, node_recipe.pack_beginning(files, mtime=build.mtime), checked)
        return self._by_kind[role, arch]
