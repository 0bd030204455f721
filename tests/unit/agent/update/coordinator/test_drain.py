"""Test drains with a fake API server. tests/integration/updates/test_rollout.py uses the real one."""

from unittest.mock import Mock

import pytest

from nodebake.agent.update.coordinator.drain import NodeDrain


@pytest.mark.parametrize(
    ("is_forced", "result"), [(True, ""), (False, "waiting for the pod default/stuck to terminate")]
)
def test_only_a_forced_drain_gives_up_a_pod_that_never_terminates(
    monkeypatch: pytest.MonkeyPatch, is_forced: bool, result: str
) -> None:
    """The Node's kubelet is down, or a process hangs in the kernel."""
    clock = Mock(return_value=0)
    monkeypatch.setattr("time.monotonic", clock)
    pod = {"metadata": {"namespace": "default", "name": "stuck", "uid": "1", "deletionTimestamp": "long ago"}}
    api = Mock(call=Mock(return_value={"metadata": {}, "spec": {}, "items": [pod]}))
    drain = NodeDrain(Mock(), api, "worker-1")
    for seconds in (0, 30):
        clock.return_value = seconds
        assert drain.step("1", {}, is_forced=is_forced) == "waiting for the pod default/stuck to terminate"
    clock.return_value = 60
    assert drain.step("1", {}, is_forced=is_forced) == result
