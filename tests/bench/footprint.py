"""Measure the memory, processor time and disk space of an idle control plane and an idle worker of the sample.

README.md describes the method, and what containers leave out.
"""

import re
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from statistics import mean

from nodebake.builder.clusterfile import validation
from nodebake.builder.lab import cgroups, host
from nodebake.builder.util.errors import BakeError
from nodebake.protocol import paths
from tests.conftest import ROOT, copy_project
from tests.lab.harness import checks
from tests.lab.harness.lab import Lab
from tests.lab.harness.machine import Machine

ROLES = ("control-plane", "worker")
PODS = "pods"
OTHER = "other processes"
_START_S = 600  # time limit for each step of the cluster's start
_SETTLE_S = 60
_SMALLEST_ROW_MIB = 3
_MIB = 1 << 20


@dataclass(frozen=True)
class Footprint:
    """The use of one machine.

    Attributes:
        memory: Service -> bytes of anonymous memory.
        cores: Service -> processor time divided by the time on the clock.
        disk: Directory -> bytes.
    """

    memory: Counter[str]
    cores: Mapping[str, float]
    disk: Mapping[str, int]


def main(build_host: str, seconds: int = 60) -> None:
    """Write build/bench/footprint.md, and print it."""
    folder = ROOT / "build" / "bench"
    folder.mkdir(parents=True, exist_ok=True)
    try:
        host.prepare()
        with tempfile.TemporaryDirectory(prefix="project-", dir=folder) as copy:
            project = copy_project(Path(copy))
            project.remember("ha")
            project.doit()
            cluster = validation.load(project.clusters / "ha.yaml", now=datetime.now(UTC))
            with Lab(project.root / "build" / "ha", cluster) as lab:
                start(lab)
                by_role = measured(lab, seconds)
    except BakeError as error:
        sys.exit(f"ERROR: {error}")
    text = f"{markdown(by_role)}\nMeans of each role's machines, idle for {seconds} s; {build_host}.\n"
    (folder / "footprint.md").write_text(text)
    print(text, end="")


def start(lab: Lab) -> None:
    """Install all machines, and wait until the add-ons run and the cluster has settled."""
    for node in lab.cluster.nodes:
        lab.machine(node.name).power_on()
    checks.wait_ready(lab, _START_S)
    checks.wait_installed(lab, _START_S)

    def pods_run() -> bool:
        pods = checks.items(lab, "pods", "--all-namespaces")
        return bool(pods) and all(pod["status"]["phase"] == "Running" for pod in pods)

    lab.wait(pods_run, _START_S, "the pods of the add-ons run")
    time.sleep(_SETTLE_S)


def measured(lab: Lab, seconds: float) -> dict[str, list[Footprint]]:
    """Leave the cluster alone for some seconds, and return role -> the footprints of its machines."""
    run = next(folder for folder in cgroups.folders(lab.folder.name) if (folder / "cgroup.controllers").exists())
    before = {name: processor_seconds(run / name) for name in lab.machines}
    time.sleep(seconds)
    after = {name: processor_seconds(run / name) for name in lab.machines}
    memory = {name: anonymous_memory(run / name) for name in lab.machines}
    by_role: dict[str, list[Footprint]] = {role: [] for role in ROLES}
    for name, machine in lab.machines.items():
        cores = busy_shares(before[name], after[name], seconds)
        by_role[machine.node.role].append(Footprint(memory[name], cores, disk_use(machine)))
    return by_role


def busy_shares(before: Mapping[str, float], after: Mapping[str, float], seconds: float) -> dict[str, float]:
    """Return service -> share of one core, from two results of processor_seconds()."""
    shares = {service: (after[service] - before[service]) / seconds for service in after.keys() & before.keys()}
    total = (sum(after.values()) - sum(before.values())) / seconds
    shares[OTHER] += total - sum(shares.values())  # services that have started or ended in between
    return shares


def anonymous_memory(machine_group: Path, proc: Path = Path("/proc")) -> Counter[str]:
    """Return service -> bytes, from the processes in each control group, so that no memory controller is needed."""
    memory: Counter[str] = Counter()
    for group, service in _groups(machine_group):
        for pid in _read(group / "cgroup.procs").split():
            memory[service] += _number(proc / pid / "status", "RssAnon:") << 10
    return memory


def processor_seconds(machine_group: Path) -> dict[str, float]:
    """Return service -> processor time so far. OTHER includes services that have ended, such as those of timers."""
    used: dict[str, float] = {}
    for group, service in _groups(machine_group):
        if service != OTHER and group.suffix in (".service", ".scope"):
            used[service] = used.get(service, 0) + _usage(group)
    return {**used, OTHER: _usage(machine_group) - sum(used.values())}


def _usage(group: Path) -> float:
    return _number(group / "cpu.stat", "usage_usec") / 1e6


def _number(file: Path, key: str) -> int:
    words = _read(file).split()
    return int(words[words.index(key) + 1]) if key in words else 0


def _read(file: Path) -> str:
    """Return the text of a kernel file, or "" if its process or group has ended."""
    try:
        return file.read_text()
    except FileNotFoundError, ProcessLookupError:
        return ""


def _groups(machine_group: Path) -> Iterator[tuple[Path, str]]:
    """Yield each control group of a machine, with the name of the service that it belongs to."""
    for file in list(machine_group.rglob("cgroup.procs")):
        path = str(file.relative_to(machine_group))
        if re.search(r"[0-9a-f]{64}", path):  # the ID of a container
            yield file.parent, PODS
        elif match := re.search(r"system\.slice/([\w-]+)\.service/", path):
            yield file.parent, match[1]
        else:
            yield file.parent, OTHER


def disk_use(machine: Machine) -> dict[str, int]:
    """Return directory -> bytes. The last entry is the rest of /var."""
    folders = (paths.BLOBS, paths.CONTAINERD_DATA, paths.ETCD_DATA, "/var/log", "/var")
    output = machine.run("du", "--summarize", "--block-size=1", *folders, check=False).stdout
    return {folder: int(size) for size, folder in map(str.split, output.splitlines())}


def markdown(by_role: Mapping[str, Sequence[Footprint]]) -> str:
    """Return one table for each role. Small services share a row."""
    lines = []
    for role, machines in by_role.items():
        services = {service for machine in machines for service in (*machine.memory, *machine.cores)}
        memory: dict[str, float] = {}
        cores: dict[str, float] = {}
        for service in services:
            mebibytes = mean(machine.memory[service] for machine in machines) / _MIB
            row = service if mebibytes >= _SMALLEST_ROW_MIB else OTHER
            memory[row] = memory.get(row, 0) + mebibytes
            cores[row] = cores.get(row, 0) + mean(machine.cores.get(service, 0) for machine in machines)
        lines += [f"| {role} | anonymous memory | share of one core |", "|---|---|---|"]
        for row in sorted(memory, key=memory.__getitem__, reverse=True):
            lines.append(f"| {row} | {memory[row]:.0f} MiB | {cores[row]:.1%} |")
        lines += [f"| total | {sum(memory.values()):.0f} MiB | {sum(cores.values()):.1%} |", ""]
        disk = {folder: mean(machine.disk[folder] for machine in machines) / _MIB for folder in machines[0].disk}
        sizes = ", ".join(f"{folder} {size:.0f}" for folder, size in disk.items())
        lines += [f"Disk: {sum(disk.values()):.0f} MiB ({sizes})", ""]
    return "\n".join(lines)
