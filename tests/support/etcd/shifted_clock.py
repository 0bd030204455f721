"""Run a Python program with a clock that can jump: shifted_clock.py OFFSET_FILE PROGRAM ARGUMENT...

The file has the offset in seconds, and is read whenever the program reads the clock.
"""

from __future__ import annotations

import datetime
import runpy
import sys
import time
from pathlib import Path
from typing import Self
from unittest.mock import patch


def main() -> None:
    offset_file = Path(sys.argv[1])
    real_ns = time.time_ns

    def shifted_ns() -> int:
        return real_ns() + int(offset_file.read_text()) * 10**9

    class ShiftedDatetime(datetime.datetime):
        @classmethod
        def now(cls, tz: datetime.tzinfo | None = None) -> Self:
            return cls.fromtimestamp(time.time(), tz)

    del sys.argv[:2]
    with (
        patch.multiple(time, time_ns=shifted_ns, time=lambda: shifted_ns() / 10**9),
        patch.object(datetime, "datetime", ShiftedDatetime),
    ):
        runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
