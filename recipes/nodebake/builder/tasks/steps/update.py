"""The step that writes the update bundle."""

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from nodebake.builder.artifacts.node import Packed
from nodebake.builder.artifacts.operating_system.image import OsImage
from nodebake.builder.artifacts.update import Update
from nodebake.builder.credentials import rotation
from nodebake.builder.formats import update_directory
from nodebake.builder.model.cluster import Arch
from nodebake.builder.site import bundle_route, history, iso_renewal, last_build
from nodebake.builder.site.context import Build
from nodebake.builder.site.paths import Paths
from nodebake.builder.tasks.nodefiles import NodeFiles
from nodebake.builder.tasks.steps.operating_system import OperatingSystems, built_os
from nodebake.builder.tasks.steps.step import ClusterStep
from nodebake.builder.util import atomic
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.locks import locked


class UpdateBundle(ClusterStep):
    """Writes the bundle and its blobs into the directory that all clusters share.

    Args:
        is_complete: Also include the blobs and key rotations that the cluster should have.
    """

    def __init__(self, build: Build, *, is_complete: bool) -> None:
        super().__init__(build)
        self._is_complete = is_complete

    def inputs(self, key: None) -> None:
        return None  # run each time: the content also depends on the history's base

    def outputs(self, key: None) -> Sequence[Path]:
        return self.build.paths.updates  # for `doit clean`: the next bundle's name is not known before the build

    def deliverables(self, key: None) -> Sequence[Path]:
        return [self.build.paths.listed(path) for path in (self._path, *update_directory.files_of(self._path))]

    @property
    def _path(self) -> Path:
        return self.build.paths.update(history.generation(self.build).number, is_complete=self._is_complete)

    def run(self, key: None) -> None:
        build = self.build
        if build.round is not None:
            raise BakeError(
                "cannot write an update bundle for one round: a bundle contains all rounds of a key rotation",
                remedy="run doit update without round=",
            )
        scope = history.bundle_scope(history.recorded(build), is_complete=self._is_complete)
        architectures = OperatingSystems(build).keys()
        systems = {arch: built_os(build, arch) for arch in architectures}
        bundle, packed = _round(build, systems, scope.base, "node files")
        rounds = rotation.rounds(build.secrets)[scope.finished_rounds + 1 : -1]
        earlier = [
            _round(build.with_secrets(secrets), systems, scope.base, f"files that {secrets.keys.step} keys")[0]
            for secrets in rounds
            if secrets.authorities_end > build.now
        ]
        with (
            replacing_bundles(build, self._path, scope.base),
            build.host.progress.step("write the blobs", None, "bytes") as advance,
        ):
            bundle.write(self._path, omitted=scope.omitted, earlier=earlier, advance=advance)
        last_build.record(build, build.cluster.nodes, lambda machine: packed[machine.name])
        build.host.progress.note(
            f"This bundle works from generation {scope.base} on, even if earlier bundles were skipped."
        )


def iso_tasks(build: Build) -> dict[str, list[str]]:
    """Return the tasks for the ISOs that come with the bundle, for doit's `calc_dep`."""
    nodes = iso_renewal.machines(build.cluster, history.recorded(build))
    shared = ["volume", "boot"] if any(node.media == "thin" for node in nodes) else []
    return {"task_dep": [*shared, *(f"node:{node.name}" for node in nodes)]}


@contextmanager
def replacing_bundles(build: Build, bundle: Path, base: int) -> Iterator[None]:
    """Let the block write a bundle. Then leave in the shared directory only what the sites still need.

    The cluster's earlier bundles move to replaced/, because a site may need their software for a restore. Those that
    lead the site to the new bundle's `base` stay or return.
    """
    paths = build.paths
    route = bundle_route.find(paths, history.recorded(build), base)
    _create_directory(paths)
    earlier = [path for path in paths.updates if all(path != stage.file for stage in route)]
    with locked(paths.shared_updates):  # another site's build would prune the blobs before the bundle names them
        kept = {path: update_directory.keep(path, paths.replaced) for path in earlier}
        try:
            yield
            for path in earlier:
                if path != bundle:
                    path.unlink()
                build.host.progress.note(f"Moved the earlier {path.name} to {kept[path]}.")
            for stage in route:
                update_directory.copy(stage.file, stage.place)
                build.host.progress.note(f"Kept {stage.place.name}: the site needs it first.")
        finally:
            update_directory.prune(paths.shared_updates)


def _create_directory(paths: Paths) -> None:
    """Create the shared directory, and link to it from the cluster's folder, which may be on another disk."""
    link = paths.updates_link
    if link.exists() and not link.is_symlink():
        problem = f"cannot link to {paths.shared_updates}: a file or directory has the link's name"
        raise BakeError(problem, where=link, remedy="move it away, then run doit again")
    with atomic.disk_errors(paths.build):
        paths.shared_updates.mkdir(exist_ok=True)
        link.unlink(missing_ok=True)
        link.symlink_to(Path(os.path.relpath(paths.build.resolve(), paths.folder.resolve()), paths.shared_updates.name))


def _round(build: Build, systems: Mapping[Arch, OsImage], base: int, title: str) -> tuple[Update, dict[str, Packed]]:
    """Return an update for the round of the build's keys, and each machine's node files. `title` names the progress."""
    bundle = Update(build.cluster, build.secrets, history.lineage(build), systems, base)
    files = NodeFiles(build)
    packed = {}
    with build.host.progress.step(title, len(build.cluster.nodes), "machines") as advance:
        for machine in build.cluster.nodes:
            packed[machine.name] = files.packed(machine)
            if not machine.denied:
                bundle.add(machine, packed[machine.name], files.payload_of(machine))
            advance(len(packed))
    return bundle, packed
