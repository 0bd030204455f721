"""Render the node files of a machine, and check them together with its payload."""

from __future__ import annotations

from recipes.agent.protocol.generation import Generation
from recipes.artifacts import node as node_recipe
from recipes.artifacts import payload as payload_recipe
from recipes.artifacts.payload import BuiltPayload
from recipes.checks import closure
from recipes.checks.closure import CheckedPayload
from recipes.model import distribution
from recipes.model.cluster import Arch, Node, Role
from recipes.model.distribution import Fetch
from recipes.model.files import File
from recipes.sources import definitions, records
from recipes.tasks import history
from recipes.tasks.context import Build


def render(
    build: Build, node: Node, payload: BuiltPayload, *, fetch: Fetch | None = None, generation: Generation | None = None
) -> list[File]:
    """Return the files of one machine.

    Args:
        fetch: The download of its payload; None if the machine does not use the payload server.
        generation: Replaces the build's generation, which is only known after all payloads are built.
    """
    if not node.has_generation:
        return node_recipe.node_files(build.cluster.payload_view, node, build.secrets, payload, fetch=fetch)
    images = {image.name: image.reference for image in records.read_images(build.record("images", node.arch))}
    binaries = records.read_fetched(build.record("binaries", node.arch))
    return node_recipe.node_files(
        build.cluster.control_plane_view,
        node,
        build.secrets,
        payload,
        fetch=fetch,
        image=images,
        definitions=definitions.read(binaries),
        generation=generation or history.generation(build),
    )


def built_payload(build: Build, role: Role, arch: Arch) -> BuiltPayload:
    """Return a payload that was built.

    Raises:
        BakeError: If the image or its record has changed since.
    """
    records.verified(build.paths.payload_record(role, arch), build.host.choices)
    path = records.verified(build.paths.payload(role, arch), build.host.choices)
    sha256, release = payload_recipe.read_record(path, "sha256", "release")
    return BuiltPayload(path, path.stat().st_size, sha256, release)


class NodeFiles:
    """The files of machines whose payloads exist. Each payload is read once, however many machines there are."""

    def __init__(self, build: Build) -> None:
        self._build = build
        self._payloads: dict[tuple[Role, Arch], tuple[CheckedPayload, BuiltPayload]] = {}

    def checked(self, node: Node) -> list[File]:
        """Return the files of one machine.

        Raises:
            BakeErrors: If they refer to something that neither they nor the payload contain, or if they contain a
                secret that the machine must not have.
        """
        build = self._build
        checked, built = self._payload(node.role, node.arch)
        fetch = distribution.fetch(build.cluster, node, sha256=built.sha256, size=built.size)
        files = render(build, node, built, fetch=fetch)
        closure.check_machine(checked, build.cluster, node, files)
        build.audit.node_files(files, node)
        return files

    def payload_of(self, node: Node) -> BuiltPayload:
        """Return the payload of a machine. Its digest is checked only once."""
        return self._payload(node.role, node.arch)[1]

    def _payload(self, role: Role, arch: Arch) -> tuple[CheckedPayload, BuiltPayload]:
        if (role, arch) not in self._payloads:
            built = built_payload(self._build, role, arch)
            [record] = payload_recipe.read_record(built.path, "closure")
            self._payloads[role, arch] = CheckedPayload.from_record(record), built
        return self._payloads[role, arch]
