"""Two clones, reverts, skipped bundles, rollbacks, reboots and restores break no rule of history or approval."""

import shutil
from collections import Counter
from functools import cache
from pathlib import Path

import pytest

from nodebake.builder.site import inputs
from tests.support.seeds import new_seeds
from tests.support.updates.history_simulation import Site

SITUATIONS = {
    "adoption",
    "fork or ancestor",
    "forked ISO",
    "omitted payload",
    "reboot with pending removals",
    "removal",
    "restore of an older generation",
    "revoked credential",
    "rollback with removals",
    "skipped bundle",
    "unconfirmed adoption",
    "update",
}


@pytest.mark.parametrize(
    "sites",
    [pytest.param(1, marks=pytest.mark.slow), pytest.param(40, marks=[pytest.mark.long, pytest.mark.simulation])],
)
def test_the_cluster_only_fast_forwards_and_removes_only_with_approval(
    tmp_path: Path, sites: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inputs, "digest_of_overlays", cache(inputs.digest_of_overlays))  # no event changes them
    outcomes = Counter[str]()
    for seed in [*range(4), *new_seeds(sites)]:  # the fixed seeds reach every situation
        print(f"seed: {seed}")
        folder = tmp_path / f"seed-{seed}"
        folder.mkdir()
        site = Site(folder, seed)
        site.run(200)
        outcomes += site.outcomes
        shutil.rmtree(folder)
    assert set(outcomes) == SITUATIONS
