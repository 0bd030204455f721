"""Test which machines the controller lists in the admission policy. test_limits_on_machine.py tests the policy."""

import json
from unittest.mock import Mock

import pytest

from nodebake.agent.controller.nodes import quotas

FLOODING = "system:node:worker-1"
BLOCKED_EARLIER = "system:node:worker-2"


def cache(objects: int, *, is_synced: bool) -> Mock:
    informer = Mock()
    informer.names.return_value = [str(number) for number in range(objects)]
    informer.get.return_value = quotas.Owner(FLOODING)
    informer.synced.is_set.return_value = is_synced
    return informer


@pytest.mark.parametrize(("is_synced", "expected"), [(True, [FLOODING]), (False, [FLOODING, BLOCKED_EARLIER])])
def test_an_incomplete_count_blocks_machines_but_unblocks_none(is_synced: bool, expected: list[str]) -> None:
    api = Mock()
    api.call.return_value = {"spec": {"variables": [{"expression": json.dumps([BLOCKED_EARLIER])}]}}
    caches = [cache(quotas.LIMIT, is_synced=True), cache(0, is_synced=is_synced)]
    quotas.Quota(api, quotas.REQUEST_QUOTA).reconcile(caches)
    method, _, patch = api.call.call_args.args
    assert method == "PATCH"
    assert json.loads(patch["spec"]["variables"][0]["expression"]) == expected
