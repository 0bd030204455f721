"""Ask the one question with which the operator confirms a plan. In a rollback, the answer can also ask for the data."""

from __future__ import annotations

from nodebake.protocol.errors import UpdateError

from . import control

_RESTORE = "restore"
_DATA = "data"


def ask(action: str, *, offers_data: bool = False) -> bool:
    """Return whether the operator has asked for the data. Raise UpdateError unless the plan is confirmed."""
    choices = f"y: keep the present data, {_DATA}: also return the earlier data [y/{_DATA}/N]"
    answer = control.ask(f"{action.capitalize()}? {choices if offers_data else '[y/N]'} ")
    if offers_data and answer == _DATA:
        return True
    if answer not in ("y", "yes"):
        raise UpdateError(
            f"cannot {action}: the plan was not confirmed",
            "Run the command again, and answer y or add --yes",
        )
    return False


def ask_to_restore(action: str, *, offers_data: bool) -> bool:
    """Like ask(), for a plan that brings back access."""
    with_data = f"{_RESTORE} {_DATA}"
    choices = f"{_RESTORE}. To return the earlier data too, type {with_data}" if offers_data else _RESTORE
    answer = control.ask(f"This plan brings back Secrets, permissions or settings. To {action}, type {choices}: ")
    if offers_data and answer == with_data:
        return True
    if answer != _RESTORE:
        raise UpdateError(
            f"cannot {action}: nobody has confirmed the Secrets, permissions and settings that return",
            f"Run the command again, and type {_RESTORE}. --yes is not enough",
        )
    return False
