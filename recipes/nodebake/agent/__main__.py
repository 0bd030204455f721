"""Run the agent from its folder: `/opt/nodebake/current/bin/python3.13 -BI /opt/nodebake/current/agent COMMAND`."""

from __future__ import annotations

import sys
from importlib import import_module
from pathlib import Path

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)  # makes this folder importable as the package `agent`
    sys.exit(import_module("agent.cli.main").main())
