"""The step that writes the update bundle."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from nodebake.builder.artifacts import update
from nodebake.builder.artifacts.node import Packed
from nodebake.builder.artifacts.operating_system.image import OsImage
from nodebake.builder.artifacts.update import Update
from nodebake.builder.credentials import rotation
from nodebake.builder.formats import split
from nodebake.builder.model.cluster import Arch
from nodebake.builder.site import history, iso_renewal, last_build
from nodebake.builder.site.context import Build
from nodebake.builder.site.fingerprint import digest, stamp
from nodebake.builder.tasks.nodefiles import NodeFiles
from nodebake.builder.tasks.steps.operating_system import OperatingSystems, built_os
from nodebake.builder.tasks.steps.step import ClusterStep
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import sha256_of


class UpdateBundle(ClusterStep):
    """Writes the bundle as a tar archive and as an ISO, or in pieces. The bundles of other generations stay.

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
        return split.existing(*self._whole_files())

    def _whole_files(self) -> tuple[Path, Path]:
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
        iso, tar = self._whole_files()
        with keeping_other_bundles(build, [iso, tar], scope.base):
            with split.writing(tar, build.cluster.max_file_size) as whole:
                bundle.write(whole, omitted=scope.omitted, earlier=earlier)
            if build.cluster.max_file_size:
                iso.unlink(missing_ok=True)
            else:
                update.write_iso(tar, iso, mtime=build.mtime)
        last_build.record(build, build.cluster.nodes, lambda machine: packed[machine.name])
        build.host.progress.note(
            f"This bundle works from generation {scope.base} on, even if earlier bundles were skipped."
        )


def iso_tasks(build: Build) -> dict[str, list[str]]:
    """Return the tasks for the ISOs that come with the bundle, for doit's `calc_dep`."""
    return {"task_dep": [f"node:{node.name}" for node in iso_renewal.machines(build.cluster, history.recorded(build))]}


@contextmanager
def keeping_other_bundles(build: Build, files: Sequence[Path], base: int) -> Iterator[None]:
    """Move files away before the block writes them, unless they are known to have the same generation and base.

    A fork has the same number, and a bundle with an earlier base has software that a site may need for a restore.
    """

    def identity(file: Path) -> str:
        return digest({"file": stamp(file), "generation": history.generation(build), "base": base})

    earlier = split.existing(*files)
    if any(build.record_digests.get("bundles", file.name) != identity(file) for file in earlier):
        tag = sha256_of(earlier[0])[:12]  # the same for all pieces, which are found by their common name
        for file in earlier:
            kept = build.paths.replaced / file.name.replace(".", f"-{tag}.", 1)
            kept.parent.mkdir(mode=0o700, exist_ok=True)
            file.rename(kept)
            build.host.progress.note(f"Moved the existing {file.name} to {kept}: it may be a different bundle.")
    yield
    build.record_digests.update({"bundles": {file.name: identity(file) for file in split.existing(*files)}})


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
