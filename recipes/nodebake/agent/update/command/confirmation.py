"""Ask the one question with which the operator confirms a plan and all of its risks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from nodebake.protocol.errors import UpdateError

from ...host.question import confirm


class Risk(NamedTuple):
    """A consequence of a plan that cannot be undone, so that --yes does not accept it.

    Attributes:
        text: The consequence, for the plan and for the error message.
        word: The answer that accepts it. Only related risks share a word, so a script accepts only what it expects.
    """

    text: str
    word: str

    def __str__(self) -> str:
        return f"RISK: {self.text}"


def require(action: str, risks: Sequence[Risk] = (), *, yes: bool = False) -> None:
    """Raise UpdateError unless the operator confirms an action, such as "start the update"."""
    words = list(dict.fromkeys(risk.word for risk in risks))
    if confirm(f"{action.capitalize()}?", words, yes=yes):
        return
    if not risks:
        raise UpdateError(
            f"cannot {action}: the plan was not confirmed", "Run the command again, and answer y or add --yes"
        )
    raise UpdateError(
        f"cannot {action}: {'; '.join(risk.text for risk in risks)}",
        f"The plan was not confirmed. Fix the cause, or run the command again, and type `{' '.join(words)}`."
        " --yes is not enough",
    )
