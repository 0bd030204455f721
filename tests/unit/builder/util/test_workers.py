"""Processes that do work of one kind side by side."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from nodebake.builder.util import workers
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.workers import WorkerPool


def test_results_come_from_other_processes() -> None:
    results: dict[str, tuple[str, int]] = {}
    with WorkerPool(lambda name: (name.upper(), os.getpid())) as pool:
        for number in range(40):
            pool.begin(f"n{number}")
            if pool.busy:
                name, result = pool.next()
                results[name] = result
        assert len(pool) < 40
        while pool:
            name, result = pool.next()
            results[name] = result
    assert {name: result for name, (result, _) in results.items()} == {f"n{n}": f"N{n}" for n in range(40)}
    assert os.getpid() not in {process for _, process in results.values()}


def test_running_calls_are_finished_after_an_error(tmp_path: Path) -> None:
    def slowly(name: str) -> None:
        (tmp_path / f"{name}.begun").touch()
        time.sleep(0.5)
        (tmp_path / f"{name}.done").touch()

    with pytest.raises(KeyboardInterrupt), WorkerPool(slowly) as pool:
        for number in range(10 * workers.CORES):
            pool.begin(str(number))
        while not list(tmp_path.glob("*.begun")):
            time.sleep(0.01)
        raise KeyboardInterrupt
    begun, done = ({path.stem for path in tmp_path.glob(f"*.{kind}")} for kind in ("begun", "done"))
    assert begun == done and len(done) < 10 * workers.CORES


def test_a_killed_process_is_an_error() -> None:
    with WorkerPool(lambda name: os.kill(os.getpid(), signal.SIGKILL)) as pool:
        pool.begin("worker-1")
        with pytest.raises(BakeError, match="a process that built worker-1 or another machine was killed"):
            pool.next()


def test_workers_end_when_their_parent_is_killed(tmp_path: Path) -> None:
    script = f"""
import os, pathlib, time
from nodebake.builder.util.workers import WorkerPool
def work(name):
    pathlib.Path({str(tmp_path)!r}, str(os.getpid())).touch()
    time.sleep(60)
with WorkerPool(work) as pool:
    pool.begin("a")
    pool.begin("b")
    pool.next()
"""
    process = subprocess.Popen([sys.executable, "-c", script])
    while not (pids := [int(path.name) for path in tmp_path.iterdir()]):
        time.sleep(0.05)
    process.kill()
    process.wait()
    deadline = time.monotonic() + 50
    while time.monotonic() < deadline and any(Path(f"/proc/{pid}/cmdline").exists() for pid in pids):
        time.sleep(0.05)
    assert not [pid for pid in pids if Path(f"/proc/{pid}/cmdline").exists()]
