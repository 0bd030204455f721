"""The output of `nodebake --version`."""

from __future__ import annotations

from ..host import identity
from ..host.system import System

VERSION = "0.1.0"  # a test compares it with pyproject.toml, which is not on the machines


def describe() -> str:
    """Return Nodebake's version, and the payload's name on an installed machine."""
    if release := identity.release(System()):
        return f"nodebake {VERSION}, payload {release}"
    return f"nodebake {VERSION}"
