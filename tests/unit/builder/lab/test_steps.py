"""A rehearsal leaves a rollout only if the rollout waits in vain."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from nodebake.builder.lab.rehearsal import steps
from nodebake.builder.lab.rehearsal.settling import Settling
from nodebake.builder.lab.rehearsal.verdicts import SiteState, Snapshot, Status, Verdict
from nodebake.protocol.rollout import CONFIG_MAP, Rollout, RolloutState
from tests.support import samples
from tests.support.cluster_files import NOW

WAITING = replace(
    Rollout("", 2, 0, batch_percent=10, timeout=600, canary_time=1),
    state=RolloutState.VERIFYING,
    waited=40,
    message="waiting until workloads are ready: Deployment.apps shop/api (pod api-1: container main: Error)",
)


@pytest.mark.parametrize(
    ("rollout", "title", "age", "is_blocked"),
    [
        (WAITING, "Deployment shop/api", 60, True),
        (WAITING, "Deployment shop/api", 5, False),  # the kubelet has yet to retry
        (WAITING, "Deployment shop/a", 60, False),  # it was down before the update
        (replace(WAITING, waited=5), "Deployment shop/api", 60, False),
        (replace(WAITING, state=RolloutState.UPDATING), "Deployment shop/api", 60, False),
    ],
)
def test_a_rollout_is_blocked_by_a_settled_failure(rollout: Rollout, title: str, age: int, is_blocked: bool) -> None:
    record = {
        "kind": "ConfigMap",
        "metadata": {"name": CONFIG_MAP},
        "data": {"rollout": json.dumps(rollout.document())},
    }
    settling = Settling(lambda _: ())
    settling.observe({title: Verdict(Status.FAILED)}, NOW.timestamp() - age)
    assert bool(steps._blockers(Snapshot(SiteState(samples.ha(), ()), [record], NOW), settling)) == is_blocked
