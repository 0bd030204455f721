"""Provide a worker whose files are in a temporary folder."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.support.follower import Worker


@pytest.fixture
def worker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Worker:
    worker = Worker(tmp_path)
    package = "nodebake.agent.update"
    monkeypatch.setattr(f"{package}.machine.follower.prepare", Mock(prepare=lambda *arguments: worker.impact))
    monkeypatch.setattr(f"{package}.machine.activation.start_unit", Mock())
    monkeypatch.setattr(f"{package}.machine.activation.generation_store.hold", Mock())
    monkeypatch.setattr(f"{package}.machine.activation.files.sync", Mock())
    monkeypatch.setattr(f"{package}.machine.activation.entry.activate", worker.install)
    monkeypatch.setattr(f"{package}.machine.activation.health.find_problems", worker.health_problems)
    monkeypatch.setattr(f"{package}.machine.activation.Probe", lambda system: worker.probe)
    monkeypatch.setattr(f"{package}.machine.activation.time", worker.clock)
    return worker
