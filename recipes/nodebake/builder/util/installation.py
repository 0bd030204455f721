"""Find Nodebake's own files, in its checkout or in an installed wheel.

A wheel installs only the package `nodebake`, which then also contains dodo.py, overlays/, docs/ and clusters/.
"""

import re
from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[2]
IS_WHEEL = (PACKAGE / "overlays").is_dir()
RECIPES = PACKAGE if IS_WHEEL else PACKAGE.parent  # contains docs/ and clusters/
PROJECT = PACKAGE if IS_WHEEL else RECIPES.parent  # contains dodo.py and overlays/

_PATH_IN_CHECKOUT = re.compile(r"(?<![\w/.-])recipes(?:(/nodebake)|(?=/(?:docs|clusters)\b))")


def runs_in_checkout() -> bool:
    """Return whether the working directory is Nodebake's own checkout, and not an operator's site."""
    return not IS_WHEEL and Path.cwd() == PROJECT


def with_installed_paths(text: str) -> str:
    """Make paths such as recipes/docs/README.md in a message absolute, unless they lead to the file already."""
    if runs_in_checkout():
        return text
    return _PATH_IN_CHECKOUT.sub(lambda match: str(PACKAGE if match[1] else RECIPES), text)
