"""The pause that a pod's probes and its namespace allow."""

import math

import pytest

from nodebake.agent.volume_service.containers import tolerated_s
from nodebake.protocol.backups import claims

DEFAULTS = {"failureThreshold": 3, "periodSeconds": 10, "timeoutSeconds": 1}
STRICT = {**DEFAULTS, "failureThreshold": 1, "httpGet": {}}


@pytest.mark.parametrize(
    ("probes", "has_started", "seconds"),
    [
        ({}, True, math.inf),
        ({"livenessProbe": {**DEFAULTS, "exec": {}}}, True, 16),
        ({"livenessProbe": STRICT}, True, 0.8),
        ({"readinessProbe": STRICT, "startupProbe": STRICT}, True, math.inf),
        ({"startupProbe": STRICT}, False, 0.8),
    ],
)
def test_a_pause_stays_below_the_time_to_a_restart(probes, has_started, seconds):
    pod = {
        "spec": {"containers": [{"name": "server"}], "initContainers": [{"name": "sidecar", **probes}]},
        "status": {"initContainerStatuses": [{"name": "sidecar", "started": has_started}]},
    }
    assert tolerated_s(pod) == seconds


def namespace(pause):
    return {"metadata": {"annotations": {claims.PAUSE: pause}}}


def test_a_namespace_chooses_its_pause():
    assert [claims.pause_s(item) for item in ({}, namespace("0s"), namespace("300s"))] == [5, 0, 300]


@pytest.mark.parametrize("text", ["", "5", "-1s", "301s", "nans", "1m"])
def test_an_invalid_pause_is_named(text):
    with pytest.raises(ValueError, match="between 0s and 300s"):
        claims.pause_s(namespace(text))
