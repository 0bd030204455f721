"""Measure the time from power-on until all nodes are Ready, and compare it with kubeadm.

Both are measured on the same machines of the lab, one after the other. README.md describes what is compared.
"""

import base64
import json
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from statistics import median

import yaml

from nodebake.builder.clusterfile import validation
from nodebake.builder.lab import cgroups, host
from nodebake.builder.lab.host import LabError, wait
from nodebake.builder.util.errors import BakeError
from tests.bench import kubeadm, measure, table, watcher
from tests.bench.measure import Goal, Times
from tests.conftest import ROOT, Project, copy_project
from tests.lab.harness import checks, workload
from tests.lab.harness.lab import Lab
from tests.lab.harness.machine import Machine
from tests.lab.harness.scenario import MESSAGES
from tests.support.builder.cluster_files import merged

# File of tests/lab/clusters -> its title, and the goal as a multiple of kubeadm's time
CLUSTERS = {"single": ("one machine", 0.7), "ha": ("3 + 3 machines at once", 1)}
# kubeadm's cluster has none either.
NO_ADDONS = "addons: {networkPolicy: false, metricsServer: false, localStorage: false}"
MINUTES = 10  # time limit for a cluster
# Step -> the first words of the message in the machine's journal that ends it, which is that of the next step.
_STEPS = ("cloud-init", "medium", "verify", "identity", "payload", "machine", "place", "system")
MARKS = {
    "systemd": "Journal started",
    **{step: f"first-boot: {text}" for step, text in zip(_STEPS, MESSAGES, strict=False)},
}
API = "units to API ready"
READY = "API ready to all Ready"
_SERVICES = (
    "api-balancer api-vip containerd etcd flanneld kube-apiserver kube-controller-manager kube-proxy kube-scheduler"
    " kubelet nodebake-content nodebake-controller nodebake-heal nodebake-update"
)
_BOOTED = ("running\n", "degraded\n")
# Replace the payload by plain files, so that only Nodebake pays for decompressing.
_UNPACK = """
set -e; cp -a /run/nodebake_layers /opt/plain; find /etc/systemd/system -name 'run-nodebake_layers-*' -delete
umount --lazy /run/nodebake_layers/*; rm -r /run/nodebake_layers; ln -s /opt/plain /run/nodebake_layers
echo 'L /run/nodebake_layers - - - - /opt/plain' >/etc/tmpfiles.d/plain.conf
"""
# Remove everything that the cluster wrote on a machine.
_WIPE = """
find /var/lib/etcd /var/lib/kubelet /var/lib/containerd /etc/cni/net.d /var/lib/kube-controller-manager /run/flannel \
    -mindepth 1 -delete 2>/dev/null || true
test ! -e /var/lib/etcd/member -a ! -e /var/lib/kubelet/pki
"""


@dataclass
class Boots:
    """The measurements of one cluster, one entry for each round.

    Attributes:
        nodebake: Nodebake's clusters.
        kubeadm: kubeadm's clusters.
        steps: Seconds of each of Nodebake's steps.
    """

    nodebake: list[Times] = field(default_factory=list)
    kubeadm: list[Times] = field(default_factory=list)
    steps: list[Mapping[str, float]] = field(default_factory=list)


def main(build_host: str, rounds: int = 7) -> None:
    """Write build/bench/boot.md and boot.json, and print the former."""
    load = os.getloadavg()[0]
    folder = ROOT / "build" / "bench"
    folder.mkdir(parents=True, exist_ok=True)
    try:
        host.prepare()
        with tempfile.TemporaryDirectory(prefix="project-", dir=folder) as copy:
            project = copy_project(Path(copy))
            workload.archive(project.clusters / "busybox.tar")
            boots = {name: measured(project, name, rounds) for name in CLUSTERS}
    except BakeError as error:
        sys.exit(f"ERROR: {error}")
    goals, steps = summed_up(boots)
    text = markdown(goals, steps, processor(boots), rounds, f"{build_host}; load {load:.1f} at the start")
    (folder / "boot.md").write_text(text)
    facts = {"goals": table.facts(goals), "steps": steps, "rounds": {name: vars(boot) for name, boot in boots.items()}}
    (folder / "boot.json").write_text(json.dumps({**facts, "admin": build_host, "load": load}, indent=1) + "\n")
    print(text, end="")


def measured(project: Project, name: str, rounds: int) -> Boots:
    file = project.clusters / f"{name}.yaml"
    file.write_text(merged((ROOT / "tests" / "lab" / "clusters" / file.name).read_text(), NO_ADDONS))
    project.remember(name)
    project.doit(f"cluster={file}")
    cluster = validation.load(file, now=datetime.now(UTC))
    boots = Boots()
    built = kubeadm.build(project.root / "build" / name, project.root / f"kubeadm-{name}")
    for number in range(rounds):
        measure.warm((project.root / "build" / name / "seeds").iterdir())
        with Lab(project.root / "build" / name, cluster) as lab:
            for node in cluster.nodes:
                lab.machine(node.name)
            measure.sync_pending()
            times, steps = power_on(lab)
            boots.nodebake.append(times)
            boots.steps.append(steps)
            boots.kubeadm.append(with_kubeadm(lab, built))
        result = f"{times.elapsed:.1f} s, with kubeadm {boots.kubeadm[-1].elapsed:.1f} s"
        print(f"{name} {number + 1} of {rounds}: {result}", file=sys.stderr, flush=True)
    return boots


# ---- Nodebake


def power_on(lab: Lab) -> tuple[Times, Mapping[str, float]]:
    """Switch all machines on, and wait until first boot has ended on all of them.

    Return the times until all nodes are Ready, and the seconds of each step.
    """
    with watching(lab) as watch:
        started = time.time()
        for machine in lab.machines.values():
            machine.power_on()
        seen = watch.wait(node_names(lab))
        work = cpu_time(lab.folder.name)
    checks.wait_installed(lab, 60 * MINUTES)
    journals = [journal(machine) for machine in lab.machines.values()]
    return Times(seen[-1][1] - started, work), steps_of(started, journals, seen)


def journal(machine: Machine) -> list[tuple[float, str]]:
    """Return the messages in the machine's journal, each with its time in seconds since 1970."""
    entries = map(json.loads, machine.run("journalctl --output=json --output-fields=MESSAGE").stdout.splitlines())
    return [(int(entry["__REALTIME_TIMESTAMP"]) / 1e6, str(entry.get("MESSAGE"))) for entry in entries]


def steps_of(
    started: float, journals: Iterable[Sequence[tuple[float, str]]], seen: Sequence[tuple[str, float]]
) -> dict[str, float]:
    """Return the seconds of each step. A step ends when the last machine has finished it.

    started: when the machines were switched on, in seconds since 1970
    journals: the messages of each machine, from journal()
    seen: when the API ("API") and each node became ready
    """
    journals = list(journals)
    reached = started
    steps = {}
    for step, text in MARKS.items():
        ends = [next((moment for moment, said in lines if said.startswith(text)), None) for lines in journals]
        through = max((end for end in ends if end is not None), default=reached)
        steps[step] = through - reached
        reached = through
    # On several machines, the API may be ready before the last machine starts its units.
    api = max(reached, next(moment for name, moment in seen if name == "API"))
    return {**steps, API: api - reached, READY: seen[-1][1] - api}


# ---- kubeadm


def with_kubeadm(lab: Lab, built: Path) -> Times:
    """Prepare the same machines for kubeadm, and return the times from power-on until all nodes are Ready.

    Args:
        built: From kubeadm.build().
    """
    everyone = list(lab.machines.values())
    certificate = kubeadm.administrator(lab)
    together(everyone, lambda machine: machine.run(_UNPACK, timeout=300))
    together(everyone, switch_on_empty)
    together(everyone, partial(kubeadm.prepare, lab, built))
    measure.sync_pending()
    with watching(lab, certificate) as watch:
        started = time.time()
        earlier_work = cpu_time(lab.folder.name)
        for machine in everyone:
            machine.power_on()
        ready = watch.wait(node_names(lab))[-1][1]
        return Times(ready - started, cpu_time(lab.folder.name) - earlier_work)


def switch_on_empty(machine: Machine) -> None:
    """Restart a machine without any service of the cluster, and remove the cluster's data."""
    names = " ".join(f"{name}.service" for name in _SERVICES.split())
    # The kubelet's unit starts nodebake-images.service.
    machine.run(
        "mkdir -p /etc/systemd/system/nodebake-images.service.d; systemctl disable nodebake-images.timer 2>/dev/null"
    )
    machine.run(
        "tee /etc/systemd/system/nodebake-images.service.d/off.conf", stdin="[Unit]\nConditionPathExists=/none\n"
    )
    machine.run(f"for unit in {names}; do systemctl disable --no-reload $unit 2>/dev/null || true; done; sync")
    machine.crash()
    machine.power_on()
    machine.wait(lambda: machine.run("systemctl is-system-running", check=False).stdout in _BOOTED, 60, "has booted")
    if "activ" in (active_units := machine.run(f"systemctl is-active {names} | grep -v inactive", check=False).stdout):
        raise LabError(f"Units run that should not: {active_units}", where=machine.name)
    machine.run(_WIPE)


def together(machines: Sequence[Machine], work: Callable[[Machine], object]) -> None:
    with ThreadPoolExecutor(len(machines)) as pool:
        list(pool.map(work, machines))


# ---- watching


@dataclass(frozen=True)
class Watch:
    """The log of the watcher: the API and the nodes that are Ready, with their times."""

    log: Path

    def seen(self) -> list[tuple[str, float]]:
        lines = [line.split() for line in self.log.read_text().splitlines()]
        return [(line[0], float(line[1])) for line in lines if len(line) == 2]

    def wait(self, names: set[str]) -> list[tuple[str, float]]:
        """Wait until these are Ready. Return all that are Ready, in the order of their times."""
        expected = f"Ready: {' '.join(sorted(names))}; the watcher says: {self.log}"
        wait(lambda: names <= {name for name, _ in self.seen()}, 60 * MINUTES, expected)
        return self.seen()


@contextmanager
def watching(lab: Lab, certificate: bytes | None = None) -> Iterator[Watch]:
    """Start a watcher on the machines' network. It ends when it has seen all nodes Ready, or with the lab.

    certificate: with its key (PEM), instead of the administrator's
    """
    config = yaml.safe_load((lab.build / "admin.conf").read_text())
    user = config["users"][0]["user"]
    cluster = config["clusters"][0]["cluster"]
    data = (cluster["certificate-authority-data"], user["client-certificate-data"], user["client-key-data"])
    folder = Path(tempfile.mkdtemp(prefix="watcher-", dir=lab.folder))
    paths = [folder / name for name in ("ca", "certificate", "key")]
    for path, text in zip(paths, data, strict=True):
        path.write_bytes(certificate if certificate and path.name != "ca" else base64.b64decode(text))
    planes = [str(node.address) for node in lab.cluster.control_planes]
    command: list[host.Argument] = [sys.executable, watcher.__file__, *paths, str(len(lab.cluster.kubelets)), *planes]
    with (folder / "log").open("wb") as out:
        process = lab.namespaces.start(command, stdout=out)
    yield Watch(folder / "log")
    process.wait(60)


def node_names(lab: Lab) -> set[str]:
    return {node.name for node in lab.cluster.kubelets}


# ---- results


def summed_up(boots: Mapping[str, Boots]) -> tuple[list[Goal], dict[str, dict[str, float]]]:
    """Return the rows of the table, and the steps of each cluster. All times are medians."""
    goals = []
    for name, (title, limit) in CLUSTERS.items():
        nodebake = median(times.elapsed for times in boots[name].nodebake)
        reference = median(times.elapsed for times in boots[name].kubeadm)
        goals.append(Goal(f"power-on to all Ready, {title}", nodebake, reference, limit, "kubeadm on a prepared disk"))
    steps = {
        name: {step: median(times[step] for times in boot.steps) for step in boot.steps[0]}
        for name, boot in boots.items()
    }
    return goals, steps


def processor(boots: Mapping[str, Boots]) -> list[str]:
    """Return one line for each cluster that compares the processor times."""
    lines = []
    for name, boot in boots.items():
        nodebake = median(times.processor for times in boot.nodebake)
        reference = median(times.processor for times in boot.kubeadm)
        lines.append(f"{name}: {nodebake:.1f} s of processor time until all are Ready, with kubeadm {reference:.1f} s")
    return lines


def markdown(
    goals: Sequence[Goal], steps: Mapping[str, Mapping[str, float]], work: Sequence[str], rounds: int, build_host: str
) -> str:
    head = ["| Step, until the last machine is through | " + " | ".join(steps) + " |", "|---" * (len(steps) + 1) + "|"]
    lines = [
        f"| {step} | " + " | ".join(f"{medians[step]:.2f} s" for medians in steps.values()) + " |"
        for step in next(iter(steps.values()))
    ]
    notes = [f"Medians of {rounds} rounds; {build_host}.", "", *(f"- {line}" for line in work), ""]
    return "\n".join([*table.rows(goals), "", *notes, *head, *lines]) + "\n"


def cpu_time(run: str) -> float:
    """Return the CPU time of all the run's machines in seconds, including machines that have ended."""
    for folder in cgroups.folders(run):
        with suppress(FileNotFoundError):  # cgroup v1 has no such file
            words = (folder / "cpu.stat").read_text().split()
            return int(words[words.index("usage_usec") + 1]) / 1e6
    return 0.0
