"""Run real etcd members with the agent's programs, each in a folder of its own."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict
from functools import partial
from pathlib import Path

from recipes.agent.etcd.client import Credentials, Etcd
from recipes.agent.etcd.member import lineage
from recipes.agent.etcd.member.decide import Agreement, Empty
from recipes.model.cluster import Cluster
from tests.support.layout import Layout
from tests.support.layout import Running as Process
from tests.support.plane import eventually


def credentials(machine: Layout, name: str = "peer") -> Credentials:
    pki = machine.path("/etc/etcd/pki")
    return Credentials(pki / f"{name}.crt", pki / f"{name}.key", pki / "etcd-ca.crt")


@contextmanager
def _restarting(machine: Layout, unit: str) -> Iterator[Process]:
    """Run a unit's command again whenever it ends, as systemd does."""
    log = machine.root / f"{unit}.log"
    command = ["sh", "-c", 'while :; do "$@"; sleep 1; done', "sh", *machine.command(unit)]
    with log.open("wb") as output, subprocess.Popen(command, stdout=output, stderr=output, process_group=0) as process:
        try:
            yield Process(process, log)
        finally:
            os.killpg(process.pid, signal.SIGKILL)


class Members:
    """A cluster's etcd members. Each has its own folder and loopback address."""

    def __init__(self, folder: Path, cluster: Cluster, binaries: Path) -> None:
        self.machines = {
            node.name: Layout(folder / node.name, cluster, node, binaries) for node in cluster.etcd_members
        }
        self.running: dict[str, Process] = {}
        self._stacks: dict[str, ExitStack] = {}

    def on(self, *names: str) -> None:
        for name in names or self.machines:
            machine = self.machines[name]
            stack = ExitStack()
            self.running[name] = stack.enter_context(_restarting(machine, "etcd.service"))
            stack.enter_context(machine.running("nodebake-heal.service"))
            self._stacks[name] = stack

    def off(self, *names: str) -> None:
        """Kill members, like a power failure."""
        for name in names or list(self._stacks):
            self._stacks.pop(name).close()

    def lose_disk(self, *names: str) -> None:
        for name in names:
            shutil.rmtree(self.machines[name].path("/var/lib/etcd"))
            self.machines[name].path("/var/lib/etcd").mkdir(mode=0o700)

    def agree(self, *names: str) -> None:
        """Store on these machines an agreement to start a cluster without the others."""
        numbers = {
            f"https://{machine.node.address}:2380": name if name in names else ""
            for name, machine in self.machines.items()
        }
        for name in names:
            folder = self.machines[name].path("/var/lib/etcd/member")
            folder.mkdir(parents=True)
            (folder / "beginning.json").write_text(json.dumps(asdict(Empty(name, Agreement(numbers, 1)))))

    def ready(self, *names: str) -> None:
        for name in names or self.machines:
            eventually(partial(self.is_ready, name), f"{name} is ready", 240)

    def is_ready(self, name: str) -> bool:
        """Return whether a member votes, and serves clients."""
        assert "panic" not in self.running[name].said and "Traceback" not in self.running[name].said
        machine = self.machines[name]
        return lineage.position(Etcd(credentials(machine), f"https://{machine.node.address}:2379")) is not None

    def waits(self, name: str, text: str) -> str:
        """Wait for this text in a member's output. Return the line, from this text on."""
        said = self.running[name].until(re.escape(text))
        assert "starting an etcd server" not in said
        return said[said.rindex(text) :].splitlines()[0]

    def ctl(self, name: str, words: str) -> str:
        machine = self.machines[name]
        pki = self.machines[name].path("/etc/etcd/pki")
        flags = [f"--endpoints=https://{machine.node.address}:2379", f"--cacert={pki}/etcd-ca.crt"]
        flags += [f"--cert={pki}/client.crt", f"--key={pki}/client.key"]
        command = [f"{machine.binaries}/etcdctl", *flags, *words.split()]
        for _ in range(5):  # a request fails during an election, which a busy computer can cause at any time
            result = subprocess.run(command, capture_output=True, text=True)
            if result.returncode == 0:
                return result.stdout
            time.sleep(1)
        raise AssertionError(f"etcdctl {words} has failed on {name}: {result.stderr}")

    def nodebake(self, name: str, *words: str) -> subprocess.CompletedProcess[str]:
        """Run a command of the agent. It finds no program of this host, such as systemctl."""
        program = self.machines[name].path("/usr/local/bin/nodebake")
        return subprocess.run([program, *words], capture_output=True, text=True, env={"PATH": "/nonexistent"})

    def voters(self, name: str) -> set[str]:
        listed = json.loads(self.ctl(name, "member list --consistency=s -w json"))["members"]
        return {member.get("name") for member in listed if not member.get("isLearner")}

    def set_roster(self, name: str, **fields: object) -> None:
        file = self.machines[name].path("/etc/etcd/roster.json")
        file.write_text(json.dumps(json.loads(file.read_text()) | fields))

    def clusters(self) -> set[str]:
        """Return the IDs of the clusters that the members serve."""
        answers = (json.loads(self.ctl(name, "member list -w json")) for name in self._stacks)
        return {str(answer["header"]["cluster_id"]) for answer in answers}
