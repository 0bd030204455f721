import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from nodebake.agent.host.system import System
from nodebake.agent.status import etcd_disk


@pytest.mark.parametrize(("seconds", "is_slow"), [(0.02, True), (0, False)])
def test_the_measurement_stops_in_time_and_removes_its_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seconds: float, is_slow: bool
) -> None:
    (tmp_path / "var/lib/nodebake").mkdir(parents=True)
    system = System(tmp_path)
    clock = 0.0

    def write(descriptor: int, data: bytes) -> int:
        nonlocal clock
        clock += seconds
        return len(data)

    monkeypatch.setattr(os, "write", write)
    monkeypatch.setattr(etcd_disk, "time", SimpleNamespace(monotonic=lambda: clock))
    etcd_disk.measure_latency(system)
    latency_ms = etcd_disk.read_latency(system)
    assert latency_ms == seconds * 1000 and clock < 1.6
    assert bool(etcd_disk.warnings(latency_ms)) == is_slow
    assert [path.name for path in system.path("/var/lib/nodebake").iterdir()] == ["etcd-disk"]
