"""Test the highest generation that a machine keeps on its disk."""

from __future__ import annotations

from pathlib import Path

import pytest

from recipes.agent.host import generations
from recipes.agent.host.system import System
from recipes.agent.protocol.errors import UpdateError
from recipes.agent.protocol.generation import Generation


def test_an_older_bundle_is_refused_even_after_a_rollback(tmp_path: Path) -> None:
    system = System(tmp_path)
    for number in (7, 9, 7):
        generations.remember(system, Generation(number, "aa"))
    generations.check(system, Generation(9, "aa"))
    with pytest.raises(UpdateError, match=r"already received the later generation 9 .* doit update after=9"):
        generations.check(system, Generation(8, "aa"))


def test_two_states_with_one_number_are_reported_until_a_higher_number_arrives(tmp_path: Path) -> None:
    system = System(tmp_path)
    generations.remember(system, Generation(7, "aa"))
    with pytest.raises(UpdateError, match="two different builds have the same number"):
        generations.check(system, Generation(7, "bb"))
    assert generations.warnings(system) == []
    generations.remember(system, Generation(7, "bb"))
    [warning] = generations.warnings(system)
    assert "generation 7 (aa) and generation 7 (bb)" in warning
    generations.remember(system, Generation(8, "cc"))
    assert generations.warnings(system) == []
