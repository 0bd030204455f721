"""Time the installer's network check in network namespaces, with a usual number of cables and ten times as many."""

import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from tests.bench import backups
from tests.bench.measure import Goal
from tests.support.network.server_room import TEXT, Room

USUAL = 2  # network interfaces with a link
LARGE = 20
_RUNNING = {"router": [1], "control": [10, 11, 13]}
# Name -> the cluster file, and the devices that answer
CASES = {
    "the first machine, which hears nobody": (TEXT, {}),
    "beside a running cluster": (TEXT, _RUNNING),
    "the same, and the installer chooses the interface": (TEXT.replace(", interface: eno1", ""), _RUNNING),
}


def main(build_host: str) -> None:
    """Print the times, and write them to build/bench/network.md. Exit with an error if a goal is missed."""
    goals = []
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        room = Room(stack)
        for name, (text, devices) in CASES.items():
            seconds = {}
            for count in (USUAL, LARGE):
                room.cable({"eno1": "right"} | {f"eno{number + 1}": "wrong" for number in range(1, count)}, **devices)
                room.install(Path(folder), text)  # generates the keys, and imports the installer
                started = time.monotonic()
                verdict = room.install(Path(folder), text)
                seconds[count] = time.monotonic() - started
                assert not verdict.stops, verdict
            goals.append(Goal(name, seconds[LARGE], seconds[USUAL], 1.5, f"{USUAL} cables"))
    backups.report("network", goals, build_host)
