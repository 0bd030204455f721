"""The cost of publishing the status for users with read-only access."""

from unittest.mock import MagicMock, Mock

import pytest

from nodebake.agent.host.system import CommandResult
from nodebake.agent.kube import masters
from nodebake.agent.status.cluster import published, readers


def test_polls_do_not_use_up_the_audit_share_of_updates(monkeypatch: pytest.MonkeyPatch) -> None:
    connect = MagicMock()
    monkeypatch.setattr(masters, "connect", connect)
    monkeypatch.setattr(readers, "review", lambda _: False)
    published.refresh(Mock())
    assert [call.args[1] for call in connect.call_args_list] == ["nodebake:readers"]


@pytest.mark.parametrize(("duration_s", "rest_s"), [(1, 120), (300, 3000)])
def test_a_failed_check_rests_as_long_as_a_successful_one(
    duration_s: int, rest_s: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = Mock(return_value=0)

    def fail(*_: object, **__: object) -> CommandResult:
        clock.return_value = duration_s
        return CommandResult("", None, "it has failed")

    monkeypatch.setattr(masters, "connect", MagicMock())
    monkeypatch.setattr(readers, "review", lambda _: True)
    monkeypatch.setattr(published, "is_due", lambda *_: True)
    monkeypatch.setattr(published, "time", Mock(time=clock))
    monkeypatch.setattr(published, "run", fail)
    assert published.refresh(Mock()) == rest_s
