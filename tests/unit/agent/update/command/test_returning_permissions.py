"""A rollback asks separately only if a role gets a permission back."""

import pytest

from nodebake.agent.update.command.objects.rollback_plan import RollbackPlan

ROLE = "ClusterRole.rbac.authorization.k8s.io reader"
READ = {"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}


@pytest.mark.parametrize(
    ("earlier", "live", "returns"),
    [
        ([READ], [READ], False),
        ([READ], [READ, READ | {"resources": ["nodes"]}], False),
        ([READ], [READ | {"verbs": ["get", "patch"]}], False),
        ([READ | {"verbs": ["get", "patch"]}], [READ], True),
        ([READ], [READ | {"resourceNames": ["one"]}], True),
        ([READ | {"verbs": ["*"]}], [READ], True),
        ([{"nonResourceURLs": ["/logs"], "verbs": ["get"]}], [READ], True),
        ([READ], None, True),
    ],
)
def test_a_role_that_only_loses_permissions_brings_nothing_back(earlier, live, returns):
    plan = RollbackPlan.__new__(RollbackPlan)
    plan.returning, plan.lines = [], []
    plan._note_permission(ROLE, {"metadata": {}, "rules": earlier}, {"metadata": {}, "rules": live} if live else {})
    assert plan.returning == ([ROLE] if returns else [])
