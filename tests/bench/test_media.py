"""Check the sizes of the sample's ISOs. Unlike times, they do not depend on the build host's load."""

import pytest

from tests.conftest import Project


@pytest.mark.parametrize(("machine", "megabytes"), [("worker-1", 400), ("control-1", 540)])
def test_the_isos_are_within_their_limits(baked: Project, machine: str, megabytes: int) -> None:
    assert (baked.root / f"build/ha/seeds/{machine}.iso").stat().st_size <= megabytes * 1e6
