"""Machines that consist of Debian's chrony, the rendered configuration, and a clock that libfaketime shifts.

All machines share one network namespace. Its user namespace cannot set the host's clock.
Each machine is a process that runs this module.
"""

import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from nodebake.agent.helpers import serve_time
from nodebake.agent.host.system import System
from nodebake.builder.model.cluster import Cluster, Node
from nodebake.protocol import paths
from tests.lab.harness import rootfs
from tests.support.builder.rendered import texts
from tests.support.network.namespaces import Namespace

_CHRONY = rootfs.Root(("chrony", "libfaketime"), rootfs.KERNEL.options)
_CONFIG = "/etc/nodebake/chrony.conf"
_SERVERS = "/etc/nodebake/chrony-servers.conf"


class Site:
    """A cluster's machines, which are off at first."""

    def __init__(self, stack: ExitStack, folder: Path, cluster: Cluster) -> None:
        self._stack = stack
        self._folder = folder
        self._cluster = cluster
        self._chrony = rootfs.obtain(_CHRONY)
        self._network = Namespace(stack)
        self._network.run("ip link set lo up; ip route add local 192.168.10.0/24 dev lo")

    def power_on(self, name: str, ahead_s: float = 0, *, is_lost: bool = False, config: str | None = None) -> None:
        """Start a machine, and wait for its first decision.

        Args:
            name: The machine's name.
            ahead_s: The error of its clock.
            is_lost: Whether restore-clock has found that the clock has lost its time.
            config: Another release's chrony.conf, with which chrony runs alone.
        """
        node = self._cluster.node(name)
        root = self._folder / name
        self._write_files(System(root), node, config)
        self.set_clock(name, ahead_s)
        if is_lost:
            System(root).path(paths.CLOCK_LOST).parent.mkdir(parents=True)
            shutil.copy(root / "proc/stat", System(root).path(paths.CLOCK_LOST))
        command = [sys.executable, "-m", __name__, str(root), str(self._chrony)]
        command += ["serve-time"] if self._cluster.serves_time(node.role) and not config else []
        enter = ["nsenter", f"--target={self._network.pid}", "--user", "--net", "--preserve-credentials"]
        enter += ["setpriv", "--pdeathsig=KILL", "unshare", "--pid", "--kill-child"]  # nothing outlives the test
        with (root / "log").open("w") as log:
            process = subprocess.Popen([*enter, *command], stderr=log)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        while not re.search("Disabled control|Waiting", self.log(name)):
            assert process.poll() is None, self.log(name)
            time.sleep(0.1)

    def _write_files(self, system: System, node: Node, config: str | None) -> None:
        files = texts(self._cluster, node)
        # With -x, chrony serves a corrected time without changing the clock. It cannot step that time.
        text = re.sub(r"^(makestep|user|driftfile|pidfile) .*", "", config or files[_CONFIG], flags=re.MULTILINE)
        text = text.replace(f"include {_SERVERS}", files[_SERVERS])
        text += f"\nallow\nuser root\npidfile /\nbindaddress {node.address}\nbindacqaddress {node.address}\n"
        contents = {_CONFIG: text, paths.API_SERVERS: files[paths.API_SERVERS], "/proc/stat": ""}
        for path, content in contents.items():
            system.path(path).parent.mkdir(parents=True, exist_ok=True)
            system.path(path).write_text(content)

    def set_clock(self, name: str, ahead_s: float) -> None:
        _set_clock(self._folder / name, ahead_s)

    def log(self, name: str) -> str:
        return (self._folder / name / "log").read_text()

    def error_s(self, name: str) -> int | None:
        """Return the error of the time that a machine's chrony has, or None if chrony has no time."""
        system = System(self._folder / "observer")
        system.path(paths.API_SERVERS).parent.mkdir(parents=True, exist_ok=True)
        system.path(paths.API_SERVERS).write_text(f"{name} {self._cluster.node(name).address}\n")
        offsets = self._network.call(serve_time.measure_offsets, system)
        return round(offsets[0]) if offsets else None

    def wait_for(self, expected: dict[str, int | None]) -> None:
        """Wait until the machines have these errors."""
        deadline = time.monotonic() + 120
        while (errors := {name: self.error_s(name) for name in expected}) != expected:
            assert time.monotonic() < deadline, (errors, {name: self.log(name)[-600:] for name in expected})
            time.sleep(0.5)


@contextmanager
def site(folder: Path, cluster: Cluster) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(stack, folder, cluster)


def _set_clock(root: Path, ahead_s: float) -> None:
    (root / "clock.new").write_text(f"{ahead_s:+f}")
    (root / "clock.new").rename(root / "clock")
    (root / "proc/stat").write_text(f"btime {ahead_s}\n")


def _run_machine(root: Path, chrony: Path, *, serves_time: bool) -> None:
    libraries = chrony / "usr/lib/x86_64-linux-gnu"
    command = ["env", f"FAKETIME_TIMESTAMP_FILE={root}/clock", "FAKETIME_NO_CACHE=1"]
    command += [f"{libraries}/ld-linux-x86-64.so.2", "--library-path", str(libraries)]
    command += ["--preload", f"{libraries}/faketime/libfaketime.so.1", f"{chrony}/usr/sbin/chronyd"]
    command += ["-dx", "-f", f"{root}{_CONFIG}"]  # not "-x", at which serve-time would leave the shifted clock alone
    if not serves_time:
        subprocess.run(command, check=True)
        return
    clock = SimpleNamespace(
        CLOCK_REALTIME=time.CLOCK_REALTIME,
        sleep=lambda seconds: time.sleep(seconds / 5),
        time=lambda: time.time() + float((root / "clock").read_text()),
        clock_settime=lambda _, seconds: _set_clock(root, seconds - time.time()),
    )
    with mock.patch.multiple(serve_time, time=clock, System=lambda: System(root)):
        serve_time.main(command)


if __name__ == "__main__":
    _run_machine(Path(sys.argv[1]), Path(sys.argv[2]), serves_time="serve-time" in sys.argv)
