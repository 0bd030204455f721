"""Check the sizes of the sample's ISOs. Unlike times, they do not depend on the build host's load."""

from __future__ import annotations

from tests.bench import media
from tests.conftest import Project


def test_the_isos_are_within_their_limits(baked: Project) -> None:
    assert [goal for goal in media.size_goals(baked) if not goal.met] == []
