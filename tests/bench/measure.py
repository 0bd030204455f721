"""Measure one run of a command, and the least work that any build has to do."""

import hashlib
import os
import resource
import shutil
import subprocess
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from nodebake.builder.util import filecopy
from nodebake.builder.util.workers import CORES


@dataclass(frozen=True)
class Run:
    """One run of a command: seconds by the clock, seconds of processor (children too), peak memory in bytes."""

    seconds: float
    processor: float
    peak: int


class Times(NamedTuple):
    """Seconds from power-on to Ready: on the clock, and of the machines' processor time."""

    elapsed: float
    processor: float


@dataclass(frozen=True)
class Floor:
    """The times of the least work for a build, in seconds. processor: processor time of both parts together."""

    hashing: float
    writing: float
    processor: float

    @property
    def seconds(self) -> float:
        return self.hashing + self.writing


@dataclass(frozen=True)
class Goal:
    """One row: what was measured against what, medians in seconds (of memory: bytes), and the ratio aimed at."""

    name: str
    measured: float
    reference: float
    limit: float
    against: str
    unit: str = "s"

    @property
    def ratio(self) -> float:
        return self.measured / self.reference

    @property
    def met(self) -> bool:
        return self.ratio <= self.limit


def run(command: Sequence[str | Path], folder: Path) -> Run:
    """Runs a command in a folder; its output is dropped unless it fails (CalledProcessError, with what it said).
    Python keeps compiled modules, as it does by default.

    The peak is the largest of the command and of what it started: wait4() tells it of this process's child alone.
    It is never less than what this process itself held when it started the command (Linux counts from the fork on).
    """
    started = time.perf_counter()
    with subprocess.Popen(
        command,
        cwd=folder,
        env={**os.environ, "PYTHONDONTWRITEBYTECODE": ""},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    ) as process:
        assert process.stdout is not None
        said = process.stdout.read()
        _, status, usage = os.wait4(process.pid, 0)
        seconds = time.perf_counter() - started
        process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command, said)
    return Run(seconds, usage.ru_utime + usage.ru_stime, usage.ru_maxrss * 1024)


def warm(paths: Iterable[Path]) -> int:
    """Reads files, so that they lie in the page cache; returns how many bytes."""
    total = 0
    for path in paths:
        with path.open("rb", buffering=0) as file:
            while data := file.read(filecopy.CHUNK):
                total += len(data)
    return total


def sync_pending() -> None:
    """Lets what earlier runs wrote reach the disk, so that nobody pays for another's bytes."""
    os.sync()


def floor(inputs: Sequence[Path], copied: Sequence[Path], target: Path) -> Floor:
    """Measure the least work for a build: hash its inputs, and write its artifacts.

    The parts run one after the other. Everything is synced to the disk, and removed after the measurement.

    inputs: files that the build reads. Each is hashed once, on all cores.
    copied: the artifacts. Each is copied inside the kernel.
    target: a folder for the results, which does not exist yet
    """
    target.mkdir(parents=True)
    try:
        before = _processor_time()
        with ThreadPoolExecutor(CORES) as pool:
            hashing = _timed(lambda: list(pool.map(_hash, inputs)))
        copies = {path: target / str(number) for number, path in enumerate(copied)}
        writing = _timed(lambda: _write_all(copies))
        return Floor(hashing, writing, _processor_time() - before)
    finally:
        shutil.rmtree(target)


def _timed(work: Callable[[], object]) -> float:
    started = time.perf_counter()
    work()
    return time.perf_counter() - started


def _hash(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _processor_time() -> float:
    """Return the processor time of this process and of the programs that it ran, in seconds."""
    # os.times() counts in steps of 10 ms, so short work would take no time.
    usages = (resource.getrusage(who) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


def _write_all(copies: Mapping[Path, Path]) -> None:
    for source, target in copies.items():
        with source.open("rb") as file, target.open("wb") as out:
            filecopy.copy_range(file, out, source.stat().st_size)
            os.fsync(out.fileno())
