"""Write log lines for the journal."""

from __future__ import annotations

import sys


def say(text: str) -> None:
    print(shown(text, 1000), file=sys.stderr, flush=True)


def shown(text: object, limit: int = 200) -> str:
    """Return untrusted text as one printable line, cut after limit characters."""
    line = "".join(char if char.isprintable() else "?" for char in str(text))
    return line if len(line) <= limit else f"{line[:limit]}..."
