"""`nodebake diagnose --cluster` with the real content service, and a worker's real follower."""

import os
import tarfile
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.cli import cluster_diagnose, machine_rows
from nodebake.agent.cli.machine_rows import MachineRow, ReportedHealth
from nodebake.agent.content.client import ContentError
from nodebake.agent.host.system import System
from nodebake.agent.status.diagnostics import diagnose, send_diagnosis
from nodebake.protocol import paths
from nodebake.protocol.updates.rollout import MachineReport
from tests.support import samples
from tests.support.content_service.content import client, serving
from tests.support.content_service.machine_reports import report_body
from tests.support.machines.layout import Layout, on_loopback
from tests.support.updates.follower import Worker


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Layout]:
    folder = tmp_path_factory.mktemp("diagnose")
    cluster = on_loopback(samples.ha())
    machine = Layout(folder / "plane", cluster, cluster.control_planes[0], folder)
    with serving(machine):
        yield machine


@pytest.mark.slow
def test_the_archive_has_each_machine_or_a_reason(
    plane: Layout, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    content = os.urandom(100_000)
    follower = Worker(tmp_path).follower
    rows = [
        MachineRow("fine", "etcd", ReportedHealth.HEALTHY, "", [], None),
        MachineRow("off", "worker", ReportedHealth.NO_REPORT, "", [], None),
        MachineRow("worker-1", "worker", ReportedHealth.NOT_HEALTHY, "password=hunter2", [], None),
        MachineRow("silent", "etcd", ReportedHealth.NOT_HEALTHY, "", [], None),
    ]

    def report(_: float) -> None:
        follower._send_report(client(plane, "system:node:worker-1"))
        follower._diagnoses.shutdown()

    monkeypatch.setattr(paths, "UPDATE_RUNTIME", tmp_path)
    monkeypatch.setattr(send_diagnosis, "run", lambda words, **_: Path(words[-1].split("=")[1]).write_bytes(content))
    monkeypatch.setattr(machine_rows, "read", lambda: rows)
    monkeypatch.setattr(cluster_diagnose, "_BATCH_SIZE", 1)
    monkeypatch.setattr(cluster_diagnose, "_MAX_BYTES", len(content))
    monkeypatch.setattr(cluster_diagnose, "local_content_service", lambda _: client(plane))
    monkeypatch.setattr(cluster_diagnose, "time", Mock(sleep=report, monotonic=Mock(side_effect=[0, 1000, 0, 1])))
    diagnosis = diagnose.write(System(tmp_path), tmp_path / "all.tar.gz", cluster_diagnose.add_machines)
    with tarfile.open(diagnosis.path) as tar:
        files = {name.partition("/")[2]: file.read() for name in tar.getnames() if (file := tar.extractfile(name))}
    assert files["machines/worker-1.tar.gz"] == content
    assert b"password=[removed]" in files["status.txt"]
    for reason in (b"off: no report", b"fine: the archive is full", b"silent: no archive within"):
        assert reason in files["about.txt"]


def test_a_machine_sends_only_its_own_archive_and_reads_none(plane: Layout) -> None:
    report = report_body(MachineReport())
    root = client(plane)
    worker = client(plane, "system:node:worker-1")
    root.call("PUT", "/diagnoses/1", ["worker-1"])
    for stranger in (client(plane, ""), client(plane, "system:node:worker-2")):
        assert "diagnose" not in stranger.call("POST", "/update/reports/worker-1", report)
        with pytest.raises(ContentError, match="only worker-1"):
            stranger.send("POST", "/diagnoses/1/worker-1", b"")
    assert [worker.call("POST", "/update/reports/worker-1", report).get("diagnose") for _ in range(2)] == ["1", None]
    for request in (("GET", "/diagnoses/1/worker-1"), ("PUT", "/diagnoses/2")):
        with pytest.raises(ContentError, match="access denied"):
            worker.send(*request)
    with pytest.raises(ContentError, match="no longer waits"):
        worker.send("POST", "/diagnoses/0/worker-1", b"")
    worker.send("POST", "/diagnoses/1/worker-1", b"incomplete")
    assert root.send("GET", "/diagnoses/1/worker-1") == b""
