"""Test the benchmark of rollouts with a few machines. No time is asserted."""

from pathlib import Path

import pytest

from tests.bench import rollout
from tests.support.compatibility.previous_release import PREVIOUS


@pytest.mark.long
def test_a_second_coordinator_finishes_the_rollout(binaries: Path, tmp_path: Path) -> None:
    goals, facts = rollout.compare(tmp_path, binaries, 20, activation_s=1)
    assert facts["last leader"] == "control-2"
    assert facts["whole rollout"].endswith("12 batches of 1 s")
    assert facts[f"release {PREVIOUS.version}, last leader"] == "control-2"
    assert len(goals) == 6
