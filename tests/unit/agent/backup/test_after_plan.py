"""The copies start once when an update has finished."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.backup import after_plan
from nodebake.agent.host import generations
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System


def test_only_a_newly_finished_plan_starts_the_service(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    system = System(tmp_path)
    write_atomic(system.path("/etc/systemd/system/nodebake-copies.timer"), "")
    run = Mock()
    monkeypatch.setattr(after_plan, "run", run)
    watcher = after_plan.AfterPlan(system)
    for plan, starts in ((5, 0), (0, 0), (7, 1), (7, 1)):
        monkeypatch.setattr(generations, "completed_plan", Mock(return_value=plan))
        watcher.reconcile()
        assert run.call_count == starts
