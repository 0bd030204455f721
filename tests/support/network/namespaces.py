"""Machines that consist of a network namespace, on one switch, with a pod network as flannel sets it up.

Each machine is a process that runs this module. The process calls the functions that it receives on standard input.
All machines share a user namespace, so the tests need no root.
"""

import json
import pickle
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any
from unittest import mock

from nodebake.agent.etcd import client as etcd
from nodebake.agent.host import systemd
from nodebake.agent.host.system import System
from nodebake.agent.host.systemd import Unit
from nodebake.agent.kube import api_servers
from nodebake.agent.status import collect, endpoints, health
from nodebake.agent.status.network import checks, probes, settings, topology
from nodebake.protocol import paths

_ROOT = Path(__file__).parents[3]
CONTROL_PLANE_UNITS = ("kubelet.service", "kube-apiserver.service", "etcd.service")
API_SERVICE = "10.96.0.1"  # leads to the pod's own machine
PORTS = (53, 2379, 2380, 2382, 6443, 6444, 10250)
_DESTINATION_PORT = slice(36, 38)  # in an Ethernet frame with IPv4
_UDP_CHECKSUM = slice(40, 42)


class Namespace:
    """A process with its own network, and its own /sys."""

    def __init__(self, stack: ExitStack, parent: Namespace | None = None) -> None:
        user = ["unshare", "--map-root-user"]
        if parent:
            user = ["nsenter", f"--target={parent.pid}", "--user", "--preserve-credentials", "unshare"]
        command = [*user, "--net", "--mount", sys.executable, "-m", __name__]
        self._process = subprocess.Popen(command, cwd=_ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        stack.enter_context(self._process)
        self.pid: int = self._process.pid

    def call[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Call a function of an importable module in the namespace."""
        assert self._process.stdin and self._process.stdout
        pickle.dump((function, arguments), self._process.stdin)
        self._process.stdin.flush()
        result: T = pickle.load(self._process.stdout)  # noqa: S301
        return result

    def run(self, script: str) -> None:
        failure = self.call(_shell, script)
        assert not failure, f"{script}\n{failure}"


class Host(Namespace):
    """The machine with the address 192.168.10.NUMBER and the pod subnet 10.244.NUMBER.0/24."""

    def __init__(self, stack: ExitStack, switch: Namespace, folder: Path, number: int) -> None:
        super().__init__(stack, switch)
        self.switch = switch
        self.number = number
        self.name = f"control-{number}"
        self.address = f"192.168.10.{number}"
        self.pod_address = f"10.244.{number}.2"
        self.pod = Namespace(stack, switch)
        self.system = System(folder / self.name)
        self.system.root.mkdir()
        for name in ("proc", "sys"):
            self.system.path(name).symlink_to(f"/{name}")

    def write(self, path: str, text: str) -> None:
        self.system.path(path).parent.mkdir(parents=True, exist_ok=True)
        self.system.path(path).write_text(text)

    def problems(self) -> list[str]:
        """Return the problems of the machine's own settings. Everything must be readable."""
        problems, unreadable = self.call(_local_problems, self.system)
        assert unreadable == []
        return problems

    def warnings(self) -> list[str]:
        return self.call(settings.warnings, self.system)

    def blocked_ports(self) -> list[str]:
        return self.call(checks.blocked_ports, self.system)

    def probe(self, *others: Host) -> list[str]:
        """Return the warnings of probes of other machines, whose pods stand for DNS pods."""
        targets = [(other.name, other.address, other.pod_address) for other in others]
        return self.call(_probe, self.system, targets)

    def reset(self, hosts: list[Host]) -> None:
        """Remove the firewall, and restore what flannel and kube-proxy set up."""
        number = self.number
        commands = [
            "link set eth0 up mtu 1500",
            "link set flannel.1 up",
            "link set cni0 up",
            f"address replace {self.address}/24 dev eth0",
            f"address replace 10.244.{number}.0/32 dev flannel.1",
            f"address replace 10.244.{number}.1/24 dev cni0",
        ]
        for other in hosts:
            if other is not self:
                gateway = f"10.244.{other.number}.0"
                commands.append(f"route replace {gateway}/24 via {gateway} dev flannel.1 onlink")
                commands.append(f"neighbour replace {gateway} lladdr {_mac(other.number)} dev flannel.1")
        service = f"type nat hook prerouting priority -100; ip daddr {API_SERVICE} dnat to {self.address}"
        rules = f"flush ruleset; table ip kube-proxy {{ chain services {{ {service}; }}; }}"
        self.run(f"nft '{rules}'; ip -batch - <<END\n{chr(10).join(commands)}\nEND")


def _mac(number: int) -> str:
    return f"02:00:00:00:00:{number:02}"


@contextmanager
def cluster(folder: Path, count: int) -> Iterator[list[Host]]:
    """Run control planes with one pod each. The machines and the pods listen on PORTS."""
    with ExitStack() as stack:
        switch = Namespace(stack)
        switch.run("ip link add switch up type bridge")
        hosts = [Host(stack, switch, folder, number) for number in range(1, count + 1)]
        for host in hosts:
            _connect(switch, host, hosts)
            _write_node_files(host, hosts)
        yield hosts


def _connect(switch: Namespace, host: Host, hosts: list[Host]) -> None:
    number = host.number
    for namespace in (host, host.pod):
        namespace.call(_listen)
    switch.run(f"ip link add port{number} up master switch type veth peer name eth0 netns {host.pid}")
    host.run(f"""
        mount -t sysfs sysfs /sys
        ip link set lo up
        sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.rp_filter=2
        ip link add flannel.1 address {_mac(number)} type vxlan id 1 dev eth0 dstport 8472 nolearning
        ip link add cni0 mtu 1450 type bridge
        ip link add veth0 up mtu 1450 master cni0 type veth peer name eth0 mtu 1450 netns {host.pod.pid}
    """)
    for other in hosts:
        host.run(f"bridge fdb add {_mac(other.number)} dev flannel.1 dst {other.address}")
    host.reset(hosts)
    host.pod.run(f"""
        ip address add {host.pod_address}/24 dev eth0
        ip link set eth0 up
        ip route add default via 10.244.{number}.1
    """)


def _write_node_files(host: Host, hosts: list[Host]) -> None:
    host.write(paths.NODE_ENV, f"NODE_NAME={host.name}\nNODE_IP={host.address}\nROLE=control-plane\n")
    host.write(paths.API_SERVERS, "".join(f"{other.name} {other.address}\n" for other in hosts))
    members = {other.name: f"https://{other.address}:2380" for other in hosts}
    host.write(paths.ETCD_ROSTER, json.dumps({"members": members}))
    host.write(paths.FLANNEL_SUBNET, f"FLANNEL_NETWORK=10.244.0.0/16\nFLANNEL_SUBNET=10.244.{host.number}.1/24\n")


# ---- functions that run in a namespace


def connects(address: str, port: int, seconds: float) -> bool:
    """Return whether a TCP connection succeeds."""
    with suppress(OSError), socket.create_connection((address, port), seconds):
        return True
    return False


def relay_tunnel(source: str, target: str) -> None:
    """Copy VXLAN packets between two ports of the switch, like a network card that omits their inner checksums.

    A packet socket gets a packet as the sender's kernel hands it to the card, and the receiver checks the copy.
    """
    receiver = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    receiver.bind((source, socket.ETH_P_ALL))
    sender = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    sender.bind((target, 0))

    def relay() -> None:
        with suppress(OSError):  # the port is gone
            while True:
                frame, (_, _, direction, *_) = receiver.recvfrom(1 << 16)
                if direction != socket.PACKET_OUTGOING and frame[_DESTINATION_PORT] == (8472).to_bytes(2):
                    copy = bytearray(frame)
                    copy[_UDP_CHECKSUM] = bytes(2)  # the outer checksum is optional
                    sender.send(copy)

    threading.Thread(target=relay, daemon=True).start()


def shorten_probes(seconds: float) -> None:
    probes.TIMEOUT_S = seconds


def verdicts(system: System) -> tuple[list[str], list[str]]:
    """Return the warnings of `nodebake status`, and the problems that would roll an update back. All services run."""
    units = [Unit(name, "active (running)", "success", 0, None, None) for name in CONTROL_PLANE_UNITS]
    with (
        mock.patch.object(systemd, "names", return_value=list(CONTROL_PLANE_UNITS)),
        mock.patch.object(systemd, "query", return_value=units),
        mock.patch.object(endpoints, "probe_all", return_value=[]),
        mock.patch.object(api_servers, "clock_warnings", return_value=[]),
        mock.patch.object(etcd, "database", return_value=None),
    ):
        return collect.gather(system).warnings, health.find_problems(system)


def _shell(script: str) -> str:
    """Return "" if a script succeeds, and otherwise its output."""
    done = subprocess.run(["sh", "-ec", script], stdin=subprocess.DEVNULL, capture_output=True, text=True)
    return f"{done.returncode}: {done.stdout}{done.stderr}" if done.returncode else ""


def _listen() -> None:
    def accept(server: socket.socket) -> None:
        while True:
            server.accept()[0].close()

    for port in PORTS:
        threading.Thread(target=accept, args=(socket.create_server(("", port)),), daemon=True).start()


def _local_problems(system: System) -> tuple[list[str], list[str]]:
    return checks.problems(system), system.unreadable


def _probe(system: System, targets: list[tuple[str, str, str]]) -> list[str]:
    network = topology.read(system)
    assert network
    return probes.check(network, [probes.Peer(name, *map(IPv4Address, addresses)) for name, *addresses in targets])


def _serve() -> None:
    with suppress(EOFError):
        while True:
            function, arguments = pickle.load(sys.stdin.buffer)  # noqa: S301
            pickle.dump(function(*arguments), sys.stdout.buffer)
            sys.stdout.buffer.flush()


if __name__ == "__main__":
    _serve()
