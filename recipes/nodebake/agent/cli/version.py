"""The output of `nodebake --version`."""

from __future__ import annotations

from nodebake.protocol import paths

VERSION = "0.1.0"  # a test compares it with pyproject.toml, which is not on the machines


def describe() -> str:
    """Return Nodebake's version, and the payload's name if the agent runs from a payload."""
    if (paths.OWN_PAYLOAD / "files").is_dir():
        return f"nodebake {VERSION}, payload {paths.OWN_PAYLOAD.name}"
    return f"nodebake {VERSION}"
