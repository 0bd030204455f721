import shutil
from pathlib import Path

import pytest

from nodebake.protocol import paths
from tests.frozen.samples import Sample
from tests.support.compatibility.previous_release import RELEASES
from tests.support.needs import require


@pytest.fixture(params=RELEASES)
def sample(request: pytest.FixtureRequest, tmp_path: Path) -> Sample:
    """The sample of each release in turn."""
    return Sample(request.param, tmp_path)


@pytest.fixture
def age(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the agent run this host's age."""
    require("age")
    monkeypatch.setattr(paths, "PROGRAMS", Path(shutil.which("age") or "").parent)
