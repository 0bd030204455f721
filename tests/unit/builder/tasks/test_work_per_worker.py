"""The work for one worker must not grow with the cluster. Otherwise a build takes quadratic time."""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

from nodebake.builder.artifacts import node, seed
from nodebake.builder.artifacts.payload import NOT_BUILT
from nodebake.builder.checks.secret_placement import Audit
from nodebake.builder.model import distribution
from nodebake.builder.model.cluster import Node
from nodebake.builder.site.context import Build
from nodebake.builder.tasks.doit_plugin.tasks import tasks
from nodebake.builder.tasks.steps.machines import Seeds
from nodebake.builder.tasks.steps.operating_system import OperatingSystems
from nodebake.builder.tasks.steps.payloads import Payloads
from tests.support import samples
from tests.support.builder import artifacts

FEW = 2
MANY = 230


def executed_lines(work: Callable[[], None]) -> int:
    """Return how many lines of Python a function executes. Each iteration of a comprehension counts."""
    lines = 0

    def trace(frame: object, event: str, argument: object) -> Any:
        nonlocal lines
        lines += event == "line"
        return trace

    earlier_trace = sys.gettrace()
    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(earlier_trace)
    return lines


def lines_for_one_worker(folder: Path, count: int) -> int:
    """Return the lines that create the task of one of `count` thin workers, and render, search and pack its files."""
    workers = [samples.node(f"worker-{number}", "worker", 20 + number, media="thin") for number in range(count)]
    cluster = samples.ha(name=f"workers-{count}", nodes=(*samples.ha().control_planes, *workers))
    secrets = artifacts.secrets(folder, cluster)
    build = Build(cluster, Mock(), folder, artifacts.NOW, scratch=folder)
    needs = (Payloads(build), OperatingSystems(build))

    def work(worker: Node, audit: Audit) -> None:
        next(tasks(Seeds(build), needs=needs, keys=[worker]))
        fetch = distribution.fetch(cluster, worker, size=1)
        files = node.own_files(cluster.payload_view, worker, secrets, NOT_BUILT, fetch=fetch)
        audit.node_files(files, worker)
        packed = node.pack(files, mtime=artifacts.MTIME)
        audit.seed(seed.documents(cluster, worker, secrets, sha256=packed.sha256), worker)

    work(workers[1], Audit(cluster, secrets))  # fills the caches of modules, which earlier tests may have filled too
    audit = Audit(cluster, secrets)
    work(workers[0], audit)
    return executed_lines(lambda: work(workers[1], audit))


def test_building_one_worker_does_not_loop_over_all_workers(tmp_path: Path) -> None:
    extra_lines = lines_for_one_worker(tmp_path, MANY) - lines_for_one_worker(tmp_path, FEW)
    # The numbers are not equal, because the search for secrets depends on the random keys.
    assert extra_lines < (MANY - FEW) / 2
