"""The output of `nodebake --version`."""

from __future__ import annotations

from nodebake.protocol.versions import NODEBAKE_VERSION

from ..host import identity
from ..host.system import System


def describe() -> str:
    """Return Nodebake's version, and the payload's name on an installed machine."""
    if release := identity.release(System()):
        return f"nodebake {NODEBAKE_VERSION}, payload {release}"
    return f"nodebake {NODEBAKE_VERSION}"
