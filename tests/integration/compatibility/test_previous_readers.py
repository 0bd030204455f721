"""The previous release reads what this version writes. Both run during an update, and after its rollback.

If a test fails, a format has changed in a way that the previous release cannot follow. Its readers refuse a new member
of an enum, for example. Put the new fact into a record of its own.
"""

import json
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from nodebake.builder.artifacts.charts import Package
from nodebake.builder.artifacts.payload import NOT_BUILT
from nodebake.builder.model.cluster import HelmChart
from nodebake.builder.model.machine import DataDisk, MachineSettings
from nodebake.builder.util.errors import Location
from nodebake.protocol.typed_json import Reader
from nodebake.protocol.updates.generation import Generation, Lineage
from nodebake.protocol.updates.rollout import Rollout, Unsaved
from tests.conftest import ROOT
from tests.support import samples
from tests.support.builder import artifacts
from tests.support.compatibility.previous_release import PREVIOUS
from tests.support.compatibility.record_readers import plain, read_all
from tests.support.compatibility.record_values import all_readers
from tests.support.compatibility.record_writers import Writer
from tests.support.machines.layout import IMAGES
from tests.support.updates.coordinator import STARTED
from tests.support.updates.generations import target_after

SEEDS = range(12)  # more than the largest enum has members
# After the next release, use that release's own record_readers.py.
PREVIOUS_READERS = ROOT / "tests/frozen" / f"readers-of-{PREVIOUS.version}.txt"
# The readers that record_readers.py does not have to use, by the ends of their names
NOT_SHARED = (
    "._ENDING_FILE",  # exists only while one command runs
    ".TARGET",  # is read as a part of the generation record and of the rollout
    "._MANAGED",  # name -> bool, which has no fields
    "._BASELINE",  # title -> number, which has no fields
)
# test_rollback_across_versions.py calls a node of the previous release.
NODE_CALLS = ("the control plane's request", "the node's answer")


@pytest.fixture(scope="module")
def machines(tmp_path_factory: pytest.TempPathFactory) -> dict[Path, dict[str, Any]]:
    """Directory of a control plane -> Writer.written."""
    folder = tmp_path_factory.mktemp("records")
    archive = folder / "chart.tgz"
    archive.write_bytes(b"chart")
    chart = HelmChart("shop", "default", archive.name, Location(archive), file=archive)
    disks = MachineSettings(disks=(DataDisk("/dev/vdb", "ext4", "/data"),))
    plane = samples.node("control-1", "control-plane", 11, runs_etcd=True, system=disks)
    cluster = samples.ha(nodes=(plane, samples.node("worker-1", "worker", 21)), helm_charts=(chart,), has_helm=True)
    packages = {chart: Package("d" * 64, archive, ())}
    lineage = Lineage(Generation(7, "a" * 12), frozenset({"b" * 12}), frozenset({"c" * 12}))
    secrets = artifacts.secrets(folder, cluster)
    files = artifacts.all_node_files(
        cluster, plane, secrets, NOT_BUILT, image=IMAGES, lineage=lineage, packages=packages
    )
    writers = {folder / str(seed): Writer(folder / str(seed), seed) for seed in SEEDS}
    for writer in writers.values():
        writer.write_all(files)
    return {root: writer.written for root, writer in writers.items()}


def known_part(current: Any, previous: Any) -> Any:
    """Return a result of plain() without the fields that the previous release's records lack."""
    if isinstance(current, dict) and isinstance(previous, dict):
        if current.keys() == previous.keys() == {"record"}:
            current = {"record": {name: item for name, item in current["record"].items() if name in previous["record"]}}
        return {key: known_part(item, previous.get(key)) for key, item in current.items()}
    if isinstance(current, list) and isinstance(previous, list) and len(current) == len(previous):
        return list(map(known_part, current, previous, strict=True))
    return current


def test_this_version_reads_what_its_writers_have_stored(machines: dict[Path, dict[str, Any]]) -> None:
    for root, written in machines.items():
        records = read_all(root)
        assert plain({name: records[name] for name in written}) == plain(written)


@pytest.mark.slow
def test_the_previous_release_reads_the_same(machines: dict[Path, dict[str, Any]], tmp_path: Path) -> None:
    PREVIOUS.extract(tmp_path / "release")
    environment = {"PYTHONPATH": f"{tmp_path}/release/recipes:{tmp_path}/release"}
    program = [sys.executable, "-P", PREVIOUS_READERS, *machines]
    result = subprocess.run(program, env=environment, capture_output=True, text=True)
    assert (result.returncode, result.stderr) == (0, "")
    output = json.loads(result.stdout)
    assert output["version"] == PREVIOUS.version
    for root, previous in zip(machines, output["machines"], strict=True):
        assert previous["result of a copy"]["record"].pop("plan") == 0, "0.5.0 has kept this field only for 0.4.0"
        current = plain(read_all(root))
        for name, record in previous.items():
            assert record == known_part(current[name], record), name


@pytest.mark.slow
def test_the_previous_release_neither_skips_nor_forgets_unsaved_data(tmp_path: Path) -> None:
    PREVIOUS.extract(tmp_path / "release")
    script = (
        "import json, sys; from nodebake.protocol.rollout import Rollout;"
        "rollout = Rollout.parse(json.load(sys.stdin));"
        "print(json.dumps([rollout.deploys(rollout.target), rollout.document()]))"
    )
    for unsaved in (None, Unsaved("control-1", False, ["blog", "shop"])):
        rollout = replace(STARTED, target=target_after("2?")).with_unsaved(unsaved)
        output = subprocess.check_output(
            [sys.executable, "-P", "-c", script],
            input=json.dumps(rollout.document()).encode(),
            env={"PYTHONPATH": f"{tmp_path}/release/recipes"},
        )
        deploys, rewritten = json.loads(output)
        assert "has_unsaved_data" not in rewritten, "this version has run"
        assert (deploys, Rollout.parse(rewritten).unsaved) == (unsaved is None, unsaved)


def test_no_record_is_left_out(machines: dict[Path, dict[str, Any]], monkeypatch: pytest.MonkeyPatch) -> None:
    """A release cannot be changed afterwards, so its record_readers.py must already read all of its records."""
    used = set()
    convert = Reader.convert
    monkeypatch.setattr(Reader, "convert", lambda reader, value: (used.add(reader.kind), convert(reader, value))[1])
    read_all(next(iter(machines)))
    stored = {name: reader for name, reader in all_readers().items() if reader.name not in NODE_CALLS}
    unused = [name for name, reader in stored.items() if reader.kind not in used]
    # A build host refuses the site of a later version.
    assert [name for name in unused if not name.startswith("builder.") and not name.endswith(NOT_SHARED)] == []
