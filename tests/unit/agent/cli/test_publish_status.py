"""The answers for users with read-only access."""

import pytest

from nodebake.agent.cli import publish_status
from nodebake.agent.status.cluster.overview import Kind, Problem


@pytest.mark.parametrize("kind", Kind)
def test_each_kind_of_problem_has_a_summary(kind: Kind) -> None:
    text = publish_status._summary(Problem(kind, ["shop/db"], "secret")).text
    assert text.startswith("shop/db: ") and "secret" not in text
