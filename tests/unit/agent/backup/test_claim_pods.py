"""Test when a restore may stop the pods of a claim."""

from unittest.mock import Mock

import pytest

from nodebake.agent.backup import claim_pods
from nodebake.protocol.errors import AgentError


def test_pods_that_keep_a_deleted_claim_alive_are_not_stopped():
    claim = {"metadata": {"namespace": "shop", "name": "db", "deletionTimestamp": "2030-01-01T00:00:00Z"}}
    api = Mock(items=lambda _: [claim])
    claim_pods.require_replaceable(api, [], ["shop/other"])
    with pytest.raises(AgentError, match="shop/db is being deleted"):
        claim_pods.require_replaceable(api, [], ["shop/db"])
