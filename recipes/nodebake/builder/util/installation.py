"""Find Nodebake's own files, in its checkout or in an installed wheel.

A wheel installs the package `recipes`, and beside it a folder `nodebake` with dodo.py and overlays/.
"""

from __future__ import annotations

import re
from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[1]
IS_WHEEL = (PACKAGE.parent / "nodebake" / "overlays").is_dir()
PROJECT = PACKAGE.parent / "nodebake" if IS_WHEEL else PACKAGE.parent  # contains dodo.py and overlays/

_PATH_IN_PACKAGE = re.compile(r"(?<![\w/.-])recipes(?=/(docs|clusters|sources)\b)")


def runs_in_checkout() -> bool:
    """Return whether the working directory is Nodebake's own checkout, and not an operator's site."""
    return not IS_WHEEL and Path.cwd() == PROJECT


def with_installed_paths(text: str) -> str:
    """Make paths such as recipes/docs/README.md in a message absolute, unless they lead to the file already."""
    return _PATH_IN_PACKAGE.sub(lambda match: match[0] if runs_in_checkout() else str(PACKAGE), text)
