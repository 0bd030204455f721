from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.install import main
from tests.support.machines.machine import Machine, without_host


@pytest.fixture(autouse=True)
def services(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Replace the functions that start services on this host."""
    return without_host(monkeypatch)


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    """Return the machine that the agent installs."""
    machine = Machine(tmp_path / "machine")
    monkeypatch.setattr(main, "System", lambda: machine.system)
    return machine
