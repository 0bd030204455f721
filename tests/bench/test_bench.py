"""Test the measurement on small data. No time is asserted."""

import json
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

from nodebake.builder.credentials import site_key
from tests.bench import __main__ as benchmarks
from tests.bench import measure, table
from tests.bench.measure import Goal
from tests.conftest import ROOT


def test_a_benchmark_leaves_no_site_keys(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def generate_key(_: str) -> None:
        directories.append(site_key.directory())
        directories[0].mkdir(parents=True)

    directories: list[Path] = []
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(benchmarks, "RESULTS", tmp_path / "results")
    monkeypatch.setattr(benchmarks.sites, "main", generate_key)
    monkeypatch.setattr(sys, "argv", ["bench", "sites"])
    benchmarks.main()
    assert not directories[0].exists()


def test_a_run_is_measured_with_its_children() -> None:
    """In a new process: a program inherits the peak memory of the process that starts it."""
    measured = """
import sys
from pathlib import Path
from tests.bench import measure
run = measure.run([sys.executable, "-c", sys.argv[1]], Path.cwd())
print(run.peak, run.seconds > 0 and run.processor > 0)
"""
    allocate = "import subprocess, sys; subprocess.run([sys.executable, '-c', 'b = bytes(1) * 400_000_000'])"
    large, small = (
        subprocess.run([sys.executable, "-c", measured, program], cwd=ROOT, check=True, capture_output=True, text=True)
        for program in (allocate, "")
    )
    (large_peak, large_took_time) = large.stdout.split()
    (small_peak, _) = small.stdout.split()
    assert int(large_peak) > 400_000_000 > int(small_peak) > 1_000_000
    assert large_took_time == "True"


def test_a_run_that_fails_is_no_measurement(tmp_path: Path) -> None:
    with pytest.raises(subprocess.CalledProcessError) as error:
        measure.run([sys.executable, "-c", "import os, sys; print(os.getcwd()); sys.exit(3)"], tmp_path)
    assert error.value.returncode == 3 and str(tmp_path).encode() in error.value.output


def test_the_floor_hashes_and_writes_everything_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    inputs = [tmp_path / name for name in "ab"]
    for path in inputs:
        path.write_bytes(path.name.encode() * 5_000_000)
    out = tmp_path / "out"
    hashed: list[Path] = []
    written: dict[str, bytes] = {}
    digest = measure._hash
    write = measure._write_all

    def hash_one(path: Path) -> str:
        hashed.append(path)
        return digest(path)

    def write_all(copies: Mapping[Path, Path]) -> None:
        write(copies)
        written.update((path.name, path.read_bytes()) for path in out.iterdir())

    monkeypatch.setattr(measure, "_hash", hash_one)
    monkeypatch.setattr(measure, "_write_all", write_all)
    floor = measure.floor(inputs, inputs[:1], out)
    assert sorted(hashed) == inputs
    assert written == {"0": inputs[0].read_bytes()}
    assert not out.exists()
    assert floor.seconds == floor.hashing + floor.writing > 0 and floor.processor > 0


def test_warming_reads_all_bytes(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(bytes(3_000_001))
    assert measure.warm([tmp_path / "file"] * 2) == 6_000_002


def test_the_table_tells_what_was_missed(tmp_path: Path) -> None:
    goals = [Goal("bake", 3.0, 1.5, 1.5, "floor"), Goal("memory", 150e6, 300e6, 1, "300 MB", "MB")]
    text = table.written(table.Result(goals, {"hashing": 0.5}, "a build host", 5, 10**9), tmp_path)
    assert "| bake | 3.00 s | 1.50 s (floor) | 2.00x | <= 1.5x | **missed** |" in text
    assert "| memory | 150 MB | 300 MB | 0.50x | <= 1x | met |" in text
    assert "- hashing: 0.50 s" in text and (tmp_path / "bench.md").read_text() == text
    data = json.loads((tmp_path / "bench.json").read_text())
    assert [goal["met"] for goal in data["goals"]] == [False, True] and data["size"] == 10**9
