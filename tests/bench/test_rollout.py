"""Test the benchmark of rollouts with a few machines. No time is asserted."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.bench import flood, rollout
from tests.support import plane


@pytest.mark.long
def test_a_second_coordinator_finishes_the_rollout(binaries: Path, tmp_path: Path) -> None:
    with plane.begun(tmp_path, binaries, flood.cluster_of(20)) as (stand, server):
        server.until_true(lambda: plane.is_ready(stand.admin), "ready")
        goals, facts = rollout.measure(stand, activation_s=1)
    assert facts["last leader"] == "control-2"
    assert facts["whole rollout"].endswith("12 batches of 1 s")
    assert len(goals) == 5
