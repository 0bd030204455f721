"""A network namespace that replaces the host's, so that the tested lab does not change the real host's routes."""

import subprocess
import sys
from pathlib import Path

from nodebake.builder.lab import host
from nodebake.builder.lab.host import wait

GATEWAY = """
set -e
echo 1 >/proc/sys/net/ipv6/conf/all/disable_ipv6  # IPv6 sends packets by itself
ip link set lo up
ip link add gw0 type veth peer name gw1
ip address add 198.51.100.2/24 dev gw0
ip link set gw0 up
ip link set gw1 up
ip neighbour add 198.51.100.1 lladdr 02:00:00:00:00:01 dev gw0
ip route add default via 198.51.100.1
"""
CONNECT = "import socket, sys; socket.create_connection((sys.argv[1], int(sys.argv[2])), timeout=2); print('connected')"


class Host:
    """A network namespace with a default gateway, for programs that would otherwise use the host's network."""

    def __init__(self) -> None:
        self._process = subprocess.Popen(["unshare", "--net", "sleep", "infinity"])
        host_namespace = Path("/proc/self/ns/net").readlink()
        wait(
            lambda: Path(f"/proc/{self._process.pid}/ns/net").readlink() != host_namespace,
            10,
            "the network namespace exists",
        )
        self.run("sh", "-c", GATEWAY)

    def command(self, *words: str) -> list[str]:
        return ["nsenter", f"--net=/proc/{self._process.pid}/ns/net", "--", *words]

    def run(self, *words: str) -> str:
        result = host.run(self.command(*words), check=False)
        return result.stdout + result.stderr

    def connect(self, address: str, port: int = 80) -> str:
        return self.run(sys.executable, "-c", CONNECT, address, str(port))

    @property
    def sent(self) -> int:
        """The number of packets that were sent to the default gateway."""
        return int(self.run("cat", "/proc/net/dev").partition("gw0:")[2].split()[9])

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
