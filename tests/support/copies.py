"""Record how much of each large file is copied, to test that equal bytes of an older file are kept."""

from __future__ import annotations

from typing import Any

import pytest

from recipes.util import filecopy


def copied_lengths(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list to which each later call of copy_range() adds its length in bytes."""
    lengths = list[int]()
    copy = filecopy.copy_range

    def recorded(source: Any, out: Any, length: int) -> None:
        lengths.append(length)
        copy(source, out, length)

    monkeypatch.setattr(filecopy, "copy_range", recorded)
    return lengths
