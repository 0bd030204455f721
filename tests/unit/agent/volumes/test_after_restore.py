"""A restore must not leave the replaced data as a claim's newest copy."""

from __future__ import annotations

import time
from contextlib import nullcontext
from unittest.mock import MagicMock, Mock

import pytest

from nodebake.agent.cli import restore as command
from nodebake.agent.kube import masters
from nodebake.agent.volumes import catalog, survey
from nodebake.agent.volumes.repository import Copy
from nodebake.agent.volumes.survey import Result


def test_a_claim_that_was_copied_during_its_restore_is_due_again(monkeypatch: pytest.MonkeyPatch) -> None:
    copy = Mock(Copy, id="1", uid="uid", is_empty=False, repository=None)
    claim = Mock(result=Result(attempted=time.time(), plan=7))
    copy.name = claim.name = "shop/db"
    for name in ("System", "local_content_service", "get_object", "volumes", "_plan"):
        monkeypatch.setattr(command, name, MagicMock())
    monkeypatch.setattr(command.restore_source, "on_nodes", lambda *_: None)
    monkeypatch.setattr(masters, "connect", MagicMock())
    monkeypatch.setattr(catalog, "opened", lambda _: nullcontext(catalog.Catalog(copies=[copy])))
    monkeypatch.setattr(survey.Record, "read", lambda _: survey.Record())
    monkeypatch.setattr(survey, "read", lambda *_: [claim])
    monkeypatch.setattr(survey, "record", lambda _, claim, result: setattr(claim, "result", result))

    command.restore("shop/db", "", (), copy.id, "", None, empty=False, dry_run=False, yes=True)

    assert claim.result == Result(attempted=0, plan=7)
