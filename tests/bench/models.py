"""Compare builds that add 1 GB of weights with `cp` and `sha256sum`, and measure the bundle for one changed file."""

import os
import shutil
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from statistics import median

from tests.bench import measure, table
from tests.bench.measure import Goal, Run
from tests.conftest import ROOT, copy_project
from tests.support.builder.cluster_files import edit
from tests.support.builder.doit_runs import BuildHost, last_bundle, size_with_blobs
from tests.support.images.image_archives import docker, tar_of

MB = 1_000_000
SHARDS = 4
SHARD_BYTES = 250 * MB
CHANGED_BYTES = 10 * MB
LIMIT = 2.5
REFERENCE = "cp and sha256sum"


def main(build_host: str, rounds: int = 3) -> None:
    """Print a table, and write it to build/bench/models.md. Exit with an error if a goal is missed."""
    results = ROOT / "build" / "bench"
    results.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="project-", dir=results) as folder:
        site = BuildHost(copy_project(Path(folder)), "ha")
        site.project.remember(site.name)
        site.doit("update")
        goals = _compare(site, "an archive", _write_archive, rounds)
        goals += _compare(site, "a directory", _write_directory, rounds)
        goals.append(_change_one_file(site))
        edit(site.file, "images: []")
        site.doit("images")  # removes the weights from the cache
    text = "\n".join([*table.rows(goals), "", f"Medians of {rounds} rounds; {build_host}.", ""])
    (results / "models.md").write_text(text)
    print(text, end="")
    if not all(goal.met for goal in goals):
        sys.exit(1)


def _write_archive(site: BuildHost) -> list[Path]:
    edit(site.file, "images: [model.tar]")
    members = docker(["models.internal/archive:1"]) | {"l/layer.tar": os.urandom(SHARDS * SHARD_BYTES)}
    return [tar_of(site.file.with_name("model.tar"), members)]


def _write_directory(site: BuildHost) -> list[Path]:
    edit(site.file, "images: [{image: model, name: 'models.internal/directory:1'}]")
    sizes = {f"{number}.safetensors": SHARD_BYTES for number in range(SHARDS)} | {"adapter.safetensors": CHANGED_BYTES}
    folder = site.file.with_name("model")
    folder.mkdir(exist_ok=True)
    for name, size in sizes.items():
        (folder / name).write_bytes(os.urandom(size))
    return [folder / name for name in sizes]


def _compare(site: BuildHost, form: str, write: Callable[[BuildHost], list[Path]], rounds: int) -> list[Goal]:
    """Time a whole `doit update` with new weights, each time followed by the reference for the same files."""
    builds = []
    references = []
    for _ in range(rounds):
        files = write(site)
        builds.append(_update(site))
        copies = site.project.root / "copies"
        copies.mkdir()
        measure.sync_pending()
        references.append(measure.run(["sh", "-c", 'cp "$@" . && sha256sum "$@"', "sh", *files], copies))
        shutil.rmtree(copies)
        print(form, builds[-1], references[-1], file=sys.stderr)
    clock = [median(run.seconds for run in runs) for runs in (builds, references)]
    processor = [median(run.processor for run in runs) for runs in (builds, references)]
    return [
        Goal(f"a bundle with {form}", clock[0], clock[1], LIMIT, REFERENCE),
        Goal(f"a bundle with {form}, processor time", processor[0], processor[1], LIMIT, REFERENCE),
    ]


def _change_one_file(site: BuildHost) -> Goal:
    (site.file.with_name("model") / "adapter.safetensors").write_bytes(os.urandom(CHANGED_BYTES))
    _update(site)
    size = size_with_blobs(last_bundle(site.build))
    return Goal("the bundle for one changed file", size, CHANGED_BYTES, 1.2, f"{CHANGED_BYTES // MB} MB", "MB")


def _update(site: BuildHost) -> Run:
    """Build a bundle for a cluster that has the last generation."""
    installed = site.json("info")[1]["generation"]["number"]
    measure.sync_pending()
    command = site.project.command("update", f"cluster={site.file}", f"since={installed}", "os=locked")
    return measure.run(command, site.project.root)
