"""Measure the pauses of containers, as the kernel reports them."""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from tests.lab.harness.machine import Machine

# Prints each change of the containers' freezers. Its arguments are NAME=ID.
_WATCH = """
import os, pathlib, select, sys, time
poll = select.poll()
names = {}
for name, _, container in (word.partition("=") for word in sys.argv[1:]):
    [events] = pathlib.Path("/sys/fs/cgroup").rglob(f"*{container}*/cgroup.events")
    file = os.open(events, os.O_RDONLY)
    names[file] = name
    poll.register(file, select.POLLPRI)
while True:
    for file, _ in poll.poll():
        print(names[file], time.monotonic(), b"frozen 1" in os.pread(file, 99, 0), flush=True)
"""


@contextmanager
def measured(machine: Machine, containers: Mapping[str, str]) -> Iterator[dict[str, list[float]]]:
    """Yield each name -> the seconds of its pauses during the block. The result is filled after the block.

    Args:
        containers: Any name -> the ID of a container on the machine.
    """
    pauses = defaultdict(list)
    unit = ("systemd-run", "--quiet", "--pipe", "--collect", "--unit=watch-pauses", "--nice=-20")
    watcher = machine.start(*unit, "python3", "-c", _WATCH, *map("=".join, containers.items()))
    try:
        yield pauses
    finally:
        machine.run("systemctl stop watch-pauses")
    paused_at = {}
    for name, moment, is_frozen in map(str.split, watcher.communicate()[0].splitlines()):
        if is_frozen == "True":
            paused_at[name] = float(moment)
        elif name in paused_at:
            pauses[name].append(round(float(moment) - paused_at.pop(name), 2))
