"""Back up and check many small namespaces, with the working tree and the previous release. No machine is booted."""

import compileall
import json
import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from nodebake.builder.model.cluster import BackupTarget
from tests.bench import measure, table
from tests.bench.comparison import CURRENT, PREVIOUS, RESULTS
from tests.bench.measure import Goal, Times
from tests.conftest import ROOT, copy_programs
from tests.lab.harness.outside import Host
from tests.support import samples
from tests.support.backup import backup_programs, s3
from tests.support.backup.copy_site import Site, mounted
from tests.support.compatibility import previous_release
from tests.support.kubernetes.plane import Stand, begun, is_ready
from tests.support.machines.layout import on_loopback

USUAL = 10  # namespaces with one claim each
LARGE = 50
# Name -> the command, and its limit as a part of the previous release's time. They run in this order.
WORK = {"first copies": ("save", 0.5), "unchanged": ("save", 0.35), "check": ("check", 0.3)}


@dataclass(frozen=True)
class Bench:
    """The servers that all runs share. `targets` has a name -> the target, and the command that runs its programs."""

    folder: Path
    plane: Stand
    programs: dict[str, str]
    targets: dict[str, tuple[BackupTarget, list[str]]]

    def measure(self, checkout: Path, target_name: str, claims: int) -> dict[str, Times]:
        """Return the times of all WORK, for new claims and an empty target."""
        target, prefix = self.targets[target_name]
        folder = Path(tempfile.mkdtemp(dir=self.folder))
        with pytest.MonkeyPatch.context() as monkeypatch:
            site = Site(self.plane, folder, self.programs, target, monkeypatch, prefix=prefix)
            for number in range(claims):
                site.claim(f"app-{number}/data")
        results = {}
        for name, (command, _) in WORK.items():
            results[name] = self._run(checkout, site, command)
            print(f"{checkout.name}, {target_name}, {claims} claims, {name}: {results[name]}", file=sys.stderr)
        return results

    def _run(self, checkout: Path, site: Site, command: str) -> Times:
        """Time a command in a process of its own, as on a machine. The API server and etcd count too."""
        program = ["env", f"PYTHONPATH={checkout}/recipes:{checkout}", sys.executable, "-P"]
        facts = [str(site.system.root), self.plane.server, str(self.plane.pki), json.dumps(self.programs)]
        before = processor_s("kube-apiserver", "etcd")
        run = measure.run([*program, Path(__file__).with_name("backups_command.py"), command, *facts], checkout)
        return Times(run.seconds, run.processor + processor_s("kube-apiserver", "etcd") - before)


def main(build_host: str) -> None:
    """Print the times, and write them to build/bench/backups.md. Exit with an error if a goal is missed."""
    with tempfile.TemporaryDirectory(prefix="backups-", dir=RESULTS) as name, started(Path(name)) as bench:
        previous = Path(name, PREVIOUS)
        previous_release.PREVIOUS.extract(previous)
        for checkout in (previous, ROOT):
            compileall.compile_dir(checkout / "recipes/nodebake", quiet=1)
        goals = []
        usual = {}
        for target in bench.targets:
            reference = bench.measure(previous, target, USUAL)
            usual[target] = bench.measure(ROOT, target, USUAL)
            for work, (_, limit) in WORK.items():
                goals.append(goal(f"{target}: {work}", usual[target][work], reference[work], limit, PREVIOUS))
        for target in bench.targets:  # last, because the namespaces stay
            for work, times in bench.measure(ROOT, target, LARGE).items():
                against = f"{CURRENT}, {USUAL} claims"
                goals.append(goal(f"{target}: {work}, {LARGE}", times, usual[target][work], LARGE / USUAL, against))
    report("backups", goals, build_host)


def report(name: str, goals: list[Goal], build_host: str) -> None:
    """Print goals, and write them to build/bench/NAME.md. Exit with an error if one is missed."""
    text = "\n".join([*table.rows(goals), "", f"{build_host}, load {os.getloadavg()[2]:.1f}", ""])
    (RESULTS / f"{name}.md").write_text(text)
    print(text, end="")
    if not all(goal.met for goal in goals):
        sys.exit(1)


def goal(name: str, times: Times, reference: Times, limit: float, against: str) -> Goal:
    """Return a goal for the processor time, with the clock's times in its name."""
    clock = f"{times.elapsed:.1f} s against {reference.elapsed:.1f} s by the clock"
    return Goal(f"{name}, {clock}", times.processor, reference.processor, limit, against)


@contextmanager
def started(folder: Path) -> Iterator[Bench]:
    """Start an API server and an S3 server, and mount a disk."""
    binaries = folder / "binaries"
    binaries.mkdir()
    copy_programs(binaries)
    (folder / "password").write_text(s3.PASSWORD)
    with ExitStack() as stack:
        plane, server = stack.enter_context(begun(folder, binaries, on_loopback(samples.single())))
        server.until_true(partial(is_ready, plane.admin), "ready")
        host = stack.enter_context(closing(Host()))
        store = stack.enter_context(closing(s3.Server(folder / "s3", "127.0.0.1", host.command())))
        bucket = BackupTarget(None, store.url, "us-east-1", s3.USER, folder / "password")
        targets = {
            "disk": (stack.enter_context(mounted(folder / "mount")), []),
            "bucket": (bucket, host.command("env", f"SSL_CERT_FILE={store.ca}")),
        }
        yield Bench(folder, plane, backup_programs.unpack(folder), targets)


def processor_s(*names: str) -> float:
    """Return the processor time of this process's running children with these names."""
    children = Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()
    states = [Path(f"/proc/{pid}/stat").read_text().split() for pid in children]
    ticks = sum(int(state[13]) + int(state[14]) for state in states if state[1].strip("()") in names)
    return ticks / os.sysconf("SC_CLK_TCK")
