"""Run the agent from its folder, which need not be on Python's path: `python3 -BI FOLDER COMMAND`."""

from __future__ import annotations

import atexit
import gc
import sys
from importlib import import_module
from pathlib import Path

if __name__ == "__main__":
    atexit.register(gc.freeze)  # otherwise Python's last garbage collections go through all imported modules
    sys.path[0] = str(Path(__file__).resolve().parents[2])
    sys.exit(import_module("nodebake.agent.cli.main").main())
