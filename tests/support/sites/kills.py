"""Copies of a directory as a killed process leaves it behind."""

import os
import shutil
from collections.abc import Callable
from functools import partialmethod
from pathlib import Path
from typing import Any

import pytest


def copies_at_each_step(directory: Path, action: Callable[[], object]) -> list[Path]:
    """Run the action, and return copies of the directory: what the action leaves behind if it is killed at each step.

    Each sync, rename and removal of a file is a step. The last copy has the result of the whole action.
    """
    copies: list[Path] = []

    def copy() -> None:
        copies.append(shutil.copytree(directory, directory.with_name(f"{directory.name}-{len(copies)}")))

    def step(*arguments: Any, real: Callable[..., object] = lambda _: None, **options: Any) -> object:
        copy()
        return real(*arguments, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", step)
        for name in ("unlink", "rename", "replace", "rmdir"):
            patch.setattr(Path, name, partialmethod(step, real=getattr(Path, name)))
        action()
    copy()
    return copies
