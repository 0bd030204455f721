"""Back up an application at one instant, and restore its namespace and its dead machine. No machine is booted."""

import io
import os
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import redirect_stdout
from functools import partial
from pathlib import Path

import pytest

from tests.bench import backups
from tests.bench.comparison import RESULTS
from tests.bench.measure import Times
from tests.conftest import copy_programs
from tests.support.backup import machine_site
from tests.support.backup.machine_site import Site

USUAL = 2  # pods with one claim each, half of them on each of two nodes
LARGE = 20


def main(build_host: str) -> None:
    """Print the times, and write them to build/bench/applications.md. Exit with an error if a goal is missed."""
    with tempfile.TemporaryDirectory(prefix="applications-", dir=RESULTS) as name:
        binaries = Path(name, "binaries")
        binaries.mkdir()
        copy_programs(binaries)
        with machine_site.started(Path(name), binaries) as site:
            usual = measure(site, USUAL)
            large = measure(site, LARGE)
    goals = [backups.goal(work, large[work], usual[work], LARGE / USUAL, f"{USUAL} claims") for work in usual]
    backups.report("applications", goals, build_host)


def measure(site: Site, count: int) -> dict[str, Times]:
    """Return the times for a new namespace. Each restore includes the copies that follow it."""
    nodes = {f"db{number}": "ab"[number % 2] for number in range(count)}
    with pytest.MonkeyPatch.context() as monkeypatch, machine_site.renewed(site, monkeypatch):
        for name, node in nodes.items():
            site.claim(name, node, is_saved=False)
            site.start(name, name)
        for name, node in nodes.items():
            site.wait_for_pod(f"{name}-0", node, "saved")
        site.save(*nodes)
        results = {"backup at one instant": timed(partial(site.save, *nodes))}
        results["restore namespace"] = timed(partial(machine_site.run, "namespace", site.namespace, "--yes"))
        site.power_off("a")
        answers = "n y a"  # the claims on the other node keep their data
        results["restore machine"] = timed(partial(machine_site.run, "machine", "a", answers=answers))
        assert all(site.volume(name).node != "a" for name in nodes)
        assert {(site.directory(name) / "file").read_text() for name in nodes} == {"saved"}
    print(f"{count} claims: {results}", file=sys.stderr)
    return results


def timed(action: Callable[[], object]) -> Times:
    """Measure the command and the nodes' programs, without Kubernetes and the simulated kubelets."""
    [kubelets] = [thread.ident for thread in threading.enumerate() if thread.name == machine_site.KUBELETS]

    def now() -> Times:
        processor = sum(os.times()[:4]) - time.clock_gettime(time.pthread_getcpuclockid(kubelets or 0))
        return Times(time.monotonic(), processor)

    before = now()
    with redirect_stdout(io.StringIO()):
        action()
    after = now()
    return Times(after.elapsed - before.elapsed, after.processor - before.processor)
