"""The time between two backups, which the cluster file sets and a namespace can override. No I/O."""

from __future__ import annotations

import re
from datetime import timedelta

DEFAULT = timedelta(hours=6)
ALLOWED = "whole minutes or hours between 15m and 24h"

_SHORTEST = timedelta(minutes=15)
_LONGEST = timedelta(hours=24)
_MINUTE = timedelta(minutes=1)
_HOUR = timedelta(hours=1)
_POLL = timedelta(minutes=5)  # of nodebake-copies.timer


def parse(value: str) -> timedelta:
    """Parse a text such as 30m or 6h, or raise ValueError."""
    if match := re.fullmatch(r"([0-9]{1,4})([mh])", value):
        interval = int(match[1]) * (_HOUR if match[2] == "h" else _MINUTE)
        if _SHORTEST <= interval <= _LONGEST:
            return interval
    raise ValueError(f"an interval must be {ALLOWED}")


def is_due(age: timedelta, interval: timedelta) -> bool:
    """Return whether this run of the timer is the nearest to the end of the interval. A wrong clock also counts."""
    return abs(age) >= interval - _POLL / 2


def max_age(interval: timedelta) -> timedelta:
    """Return the age above which a backup is overdue: two intervals, and some time for the work."""
    return 2 * interval + min(interval, _HOUR)
