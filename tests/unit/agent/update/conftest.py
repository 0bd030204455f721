"""Provide a worker whose files are in a temporary folder."""

from __future__ import annotations

import json
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.protocol import paths
from tests.support.follower import VERSIONS, Worker


@pytest.fixture
def worker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Worker:
    for name, value in list(vars(paths).items()):
        if name.isupper() and isinstance(value, str):
            Path(f"{tmp_path}{value}").parent.mkdir(parents=True, exist_ok=True)
            monkeypatch.setattr(paths, name, f"{tmp_path}{value}")
    Path(paths.VERSIONS).write_text(json.dumps(VERSIONS))
    Path(paths.UPDATE_ARTIFACT).touch()
    Path(paths.KUBELET_CERTIFICATE).touch()
    worker = Worker()
    package = "nodebake.agent.update"
    monkeypatch.setattr(f"{package}.follower.prepare", Mock(prepare=lambda *arguments: worker.impact))
    monkeypatch.setattr(f"{package}.activation.start_unit", Mock())
    monkeypatch.setattr(f"{package}.activation.rollback.save_snapshot", Mock())
    monkeypatch.setattr(f"{package}.activation.rollback._LISTINGS", (paths.SETTINGS, paths.MACHINE_SETTINGS))
    monkeypatch.setattr(f"{package}.activation.files.sync", Mock())
    monkeypatch.setattr(f"{package}.activation.transient_unit.run_in_unit", worker.install)
    monkeypatch.setattr(f"{package}.activation.health.find_problems", worker.health_problems)
    monkeypatch.setattr(f"{package}.activation.Probe", lambda system: worker.probe)
    monkeypatch.setattr(f"{package}.activation.time", worker.clock)
    return worker
