"""Compare the installation of an empty server with the first boot of a disk image, from power-on to Ready."""

from __future__ import annotations

import os
import sys
import tempfile
import time
from pathlib import Path

from nodebake.builder.lab import host
from nodebake.builder.lab.background import ready_nodes
from nodebake.builder.lab.container import Container
from nodebake.builder.lab.lab import Lab
from tests.bench.measure import Times
from tests.conftest import ROOT
from tests.lab.scenario import BOOT, Baker, install, power_on, switched_on
from tests.lab.server import Server, server
from tests.lab.server_steps import CLUSTER, CONTROL_PLANE, WORKER

GOAL = 1.6
WRITTEN = "worker-2"  # the machine with the disk image
_NODE = f'  - {{name: {WRITTEN}, role: worker, address: 192.168.10.22, mac: "52:54:00:00:10:16"}}\n'


def main(build_host: str) -> None:
    """Print a table, and write it to build/bench/installation.md. Exit with an error if the goal is missed."""
    host.prepare()
    results = ROOT / "build" / "bench"
    results.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="project-", dir=results) as folder:
        bake = Baker(Path(folder))
        file = bake.write(CLUSTER)
        file.write_text(file.read_text().replace("nodes:\n", f"nodes:\n{_NODE}"))
        bake.run(CLUSTER, "node", "admin", f"disk:{WRITTEN}")
        with switched_on(bake, CLUSTER, Server, {CONTROL_PLANE: Container}) as lab:
            empty, written = measure(lab)
    rows = [
        f"| {name} | {installation:.0f} s | {image:.0f} s | {installation / image:.2f}x |"
        for name, installation, image in zip(Times._fields, empty, written, strict=True)
    ]
    text = "\n".join(["| time | empty disk | disk image | ratio |", "|---|---|---|---|", *rows, "", build_host, ""])
    (results / "installation.md").write_text(text)
    print(text, end="")
    if empty.elapsed > GOAL * written.elapsed:
        sys.exit(f"the goal of {GOAL}x is missed")


def measure(lab: Lab) -> tuple[Times, Times]:
    """Start both workers at once. Return the times of the empty disk and of the disk image."""
    written = server(lab, WRITTEN)
    written.eject("cidata")
    written.disks[0].write_image(lab.build / "disks" / f"{WRITTEN}.raw.gz")
    install(lab, CONTROL_PLANE)
    clock = power_on(lab, WORKER, WRITTEN)
    times: dict[str, Times] = {}

    def both_are_ready() -> bool:
        for name in ready_nodes(lab) - {CONTROL_PLANE, *times}:
            times[name] = Times(time.monotonic() - clock.started, _processor_seconds(lab.machine(name).pid))
        return len(times) == 2

    lab.wait(both_are_ready, 2 * BOOT, "both workers are Ready")
    return times[WORKER], times[WRITTEN]


def _processor_seconds(pid: int) -> float:
    """Return utime plus stime of proc_pid_stat(5)."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
