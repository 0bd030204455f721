"""Test that tenants cannot stop the renewal of a node's credentials."""

import io
import json
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from nodebake.agent.host.system import System
from nodebake.agent.kube.client import Connection
from nodebake.agent.update.machine import renewal


def test_the_pods_of_a_node_may_be_large(monkeypatch: pytest.MonkeyPatch) -> None:
    pod = {
        "metadata": {"uid": "large"},
        "spec": {"containers": [{"args": ["x" * 1_000_000]}]},
        "status": {"conditions": [{"type": "Ready", "status": "True"}]},
    }
    response = Mock(status=200, read=io.BytesIO(json.dumps({"items": [pod] * 20}).encode()).read)
    connection = Connection("https://localhost", None, 1)
    monkeypatch.setattr(connection, "request", Mock())
    monkeypatch.setattr(connection, "getresponse", lambda: response)
    monkeypatch.setattr(renewal, "connect_as_node", lambda *_: nullcontext(connection))
    monkeypatch.setattr(renewal, "identity", Mock())
    assert renewal._ready_pods(System()) == ["large"] * 20
