"""Test when a control plane is behind, and which bundles it may install outside of a rollout."""

from __future__ import annotations

from dataclasses import replace

import pytest

from nodebake.agent.content.index import FINISHED, OFFERED, STARTED
from nodebake.agent.etcd.finished import Finished
from nodebake.agent.update.behind import Installed, reason
from nodebake.agent.update.catch_up import is_suitable
from nodebake.protocol.descent import Head
from nodebake.protocol.generation import Generation, Lineage
from nodebake.protocol.rotation import ENCRYPTION, Keys, RotationStep
from nodebake.protocol.update_round import UpdateRound

KEYS = Keys(["first"], [ENCRYPTION], RotationStep.USE)
CLUSTER = Finished(Generation(7), KEYS, {"kubernetes": "v1.37.1"})
MANIFEST = UpdateRound(Lineage(CLUSTER.generation), CLUSTER.versions, KEYS, {})
FORKED = replace(MANIFEST, lineage=Lineage(Generation(9, "fork")))
LATER = replace(MANIFEST, lineage=Lineage(Generation(8)))


@pytest.mark.parametrize(
    ("highest", "keys", "is_behind"),
    [
        (7, KEYS, False),
        (8, KEYS._replace(step=RotationStep.RETIRE), False),
        (6, KEYS, True),
        (9, KEYS._replace(step=RotationStep.TRUST), True),  # an ISO from `doit round=1`
        (9, KEYS._replace(rotations=["of another copy of the secret store"]), True),
    ],
)
def test_a_lower_generation_or_retired_keys_are_behind(highest: int, keys: Keys, is_behind: bool) -> None:
    local = Installed(Head(Lineage(Generation(highest))), keys)
    assert bool(reason(local, CLUSTER)) == is_behind
    assert reason(local, None) == "", "a new cluster has no record"


@pytest.mark.parametrize(
    ("entry", "manifest", "cluster", "expected"),
    [
        (OFFERED, MANIFEST, CLUSTER, True),
        (FINISHED, replace(MANIFEST, lineage=Lineage(Generation(6))), CLUSTER, False),
        (FINISHED, replace(MANIFEST, lineage=Lineage(Generation(7, "other"))), CLUSTER, False),
        (STARTED, LATER, CLUSTER, True),
        (OFFERED, LATER, CLUSTER, False),  # a dry run
        (STARTED, replace(LATER, keys=KEYS._replace(step=RotationStep.RETIRE)), CLUSTER, False),
        (STARTED, replace(LATER, versions={"kubernetes": "v1.38.0"}), CLUSTER, False),
        (STARTED, FORKED, CLUSTER, False),
        (FINISHED, FORKED, None, False),
        (FINISHED, MANIFEST, None, True),
        (STARTED, MANIFEST, None, False),
        (FINISHED, replace(MANIFEST, lineage=Lineage(Generation(2))), None, False),
    ],
)
def test_only_the_clusters_own_state_is_installed(
    entry: str, manifest: UpdateRound, cluster: Finished | None, expected: bool
) -> None:
    assert (
        is_suitable(entry, manifest, Installed(Head(Lineage(Generation(3))), Keys()), cluster, Head(LATER.lineage))
        == expected
    )
