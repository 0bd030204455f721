"""No control plane calls a machine that the cluster no longer trusts, even if its Node is still Ready."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.backup import node_client, node_launcher
from nodebake.agent.host import generations
from nodebake.agent.host.system import System
from nodebake.agent.volumes.calls import FindClones
from nodebake.protocol.errors import AgentError
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.facts import DENIED, REVOKED, Topic
from nodebake.protocol.updates.generation_record import GenerationRecord
from tests.support.updates.generations import FIRST

FACTS = {
    Topic.MACHINES: {"denied": f"worker{DENIED}", "rekeyed": "worker"},
    Topic.CREDENTIALS: {"denied": "aaaaaa", "rekeyed": "bbbbbb"},
    REVOKED: {"removed": "cccccc", "rekeyed": "dddddd"},
}


@pytest.mark.parametrize("name", ["denied", "removed"])
def test_a_denied_or_removed_node_is_not_called(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    system = System(tmp_path)
    generations.remember(system, GenerationRecord(Head(FIRST.lineage, FACTS)))
    monkeypatch.setattr(node_launcher, "this_machine", lambda: system)
    api = Mock(call=Mock(return_value={"status": {"conditions": [{"type": "Ready", "status": "True"}]}}))
    with pytest.raises(AgentError, match=f"node {name} is denied, or was removed"):
        node_client.call(api, name, FindClones([]))
    with pytest.raises(AgentError, match=f"node {name} is denied, or was removed"):
        node_launcher.require_ready(api, name)
    assert not api.mock_calls
    assert node_launcher.require_ready(api, "rekeyed")
