"""Run real etcd members with the agent's programs, each in a folder of its own."""

import json
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

from nodebake.agent.etcd.client import Credentials, Etcd, EtcdError
from nodebake.agent.host.files import write_atomic
from nodebake.builder.model.cluster import Cluster
from nodebake.protocol import paths
from tests.support.kubernetes.plane import eventually
from tests.support.machines.layout import Layout
from tests.support.machines.layout import Running as Process

_DISK = (paths.ETCD_DATA, str(Path(paths.ETCD_JOINED_CLUSTER).parent), paths.ETCD_BACKUPS)


def credentials(machine: Layout, name: str = "peer") -> Credentials:
    pki = machine.path("/etc/etcd/pki")
    return Credentials(pki / f"{name}.crt", pki / f"{name}.key", pki / "etcd-ca.crt")


@contextmanager
def _restarting(machine: Layout, unit: str, group: int | None) -> Iterator[Process]:
    """Run a unit's command again whenever it ends, as systemd does."""
    log = machine.root / f"{unit}.log"
    command = ["sh", "-c", 'while :; do "$@"; sleep 1; done', "sh", *machine.command(unit)]
    environment = {**os.environ, **machine.environment}
    with (
        log.open("wb") as output,
        subprocess.Popen(
            command, stdout=output, stderr=output, env=environment, process_group=0, group=group
        ) as process,
    ):
        try:
            yield Process(process, log)
        finally:
            os.killpg(process.pid, signal.SIGKILL)


class Members:
    """A cluster's etcd members. Each has its own folder and loopback address.

    groups: name -> ID of the group with which the machine's programs run, so that a packet filter can tell them apart
    """

    def __init__(self, folder: Path, cluster: Cluster, binaries: Path) -> None:
        self.machines = {
            node.name: Layout(folder / node.name, cluster, node, binaries) for node in cluster.etcd_members
        }
        self.running: dict[str, Process] = {}
        self.healers: dict[str, Process] = {}
        self.groups: dict[str, int] = {}
        self._stacks: dict[str, ExitStack] = {}
        for machine in self.machines.values():
            machine.path(paths.VERSIONS).write_text(json.dumps({"kubernetes": "v1.37.1"}))

    def on(self, *names: str) -> None:
        for name in names or self.machines:
            stack = ExitStack()
            start = partial(_restarting, self.machines[name], group=self.groups.get(name))
            self.running[name] = stack.enter_context(start("etcd.service"))
            self.healers[name] = stack.enter_context(start("nodebake-heal.service"))
            self._stacks[name] = stack

    def is_on(self, name: str) -> bool:
        return name in self._stacks

    def off(self, *names: str) -> None:
        """Kill members, like a power failure."""
        for name in names or list(self._stacks):
            self._stacks.pop(name).close()
            self.machines[name].path(paths.ETCD_PROBLEM).unlink(missing_ok=True)

    def freeze(self, *names: str) -> None:
        """Halt all programs of these machines. To the other machines, they are unreachable."""
        self._signal(signal.SIGSTOP, names)

    def thaw(self, *names: str) -> None:
        self._signal(signal.SIGCONT, names)

    def _signal(self, number: int, names: tuple[str, ...]) -> None:
        for name in names:
            for unit in (self.running[name], self.healers[name]):
                os.killpg(unit.process.pid, number)

    def lose_disk(self, *names: str) -> None:
        for name in names:
            for folder in _DISK:
                shutil.rmtree(self.machines[name].path(folder), ignore_errors=True)
            self.machines[name].path(paths.ETCD_DATA).mkdir(mode=0o700)

    def take_snapshot(self, name: str) -> None:
        """Copy the disk of a machine that is frozen or off, as a hypervisor does."""
        machine = self.machines[name]
        shutil.rmtree(machine.path("/snapshot"), ignore_errors=True)
        machine.path("/snapshot").mkdir()
        for folder in filter(Path.exists, map(machine.path, _DISK)):
            subprocess.run(["cp", "-a", "--sparse=always", folder, machine.path("/snapshot")], check=True)

    def revert_to_snapshot(self, name: str) -> None:
        machine = self.machines[name]
        self.lose_disk(name)
        subprocess.run(["cp", "-aT", machine.path("/snapshot"), machine.path("/var/lib")], check=True)

    def url(self, name: str) -> str:
        return f"https://{self.machines[name].node.address}:2380"

    def client(self, name: str) -> Etcd:
        machine = self.machines[name]
        return Etcd(credentials(machine), f"https://{machine.node.address}:2379")

    def problem(self, name: str) -> str:
        """Return the line with which nodebake-heal.service makes the machine unhealthy, or ""."""
        with suppress(FileNotFoundError):
            return self.machines[name].path(paths.ETCD_PROBLEM).read_text()
        return ""

    def set_aside(self, name: str) -> list[Path]:
        return sorted(self.machines[name].path(paths.ETCD_DATA).glob("before-*"))

    def ready(self, *names: str) -> None:
        for name in names or self.machines:
            eventually(partial(self.is_ready, name), f"{name} is ready", 240)

    def is_ready(self, name: str) -> bool:
        """Return whether a member votes, serves clients, and has stored the ID of its cluster."""
        assert "Traceback" not in self.running[name].said + self.healers[name].said
        with suppress(FileNotFoundError):
            return self.cluster(name) == self.machines[name].path(paths.ETCD_JOINED_CLUSTER).read_text()
        return False

    def cluster(self, name: str) -> str | None:
        """Return the ID of the cluster that a member serves, or None without a majority."""
        with suppress(EtcdError):
            return f"{int(self.client(name).call('kv/range', {'key': 'AA=='}, seconds=2)['header']['cluster_id']):x}"
        return None

    def waits(self, name: str, text: str) -> str:
        """Wait for this text in a member's output. Return the line, from this text on."""
        output = self.running[name].until(re.escape(text))
        return output[output.rindex(text) :].splitlines()[0]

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

    def nodebake(self, name: str, *words: str, typed: str = "") -> subprocess.CompletedProcess[str]:
        """Run a command of the agent. It finds no program of this host, such as systemctl."""
        command = [str(self.machines[name].path(paths.NODEBAKE)), *words]
        environment = {"PATH": "/nonexistent"}
        return subprocess.run(
            command, input=typed, capture_output=True, text=True, env=environment, group=self.groups.get(name)
        )

    def voters(self, name: str) -> set[str]:
        listed = json.loads(self.ctl(name, "member list --consistency=s -w json"))["members"]
        return {member.get("name") for member in listed if not member.get("isLearner")}

    def set_roster(self, name: str, **fields: object) -> None:
        file = self.machines[name].path("/etc/etcd/roster.json")
        write_atomic(file, json.dumps(json.loads(file.read_text()) | fields))
