"""Start the real daemons, and compare the files that they open with the inputs by which updates restart them."""

import ctypes
import os
import struct
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.machine import restarts
from tests.support import samples
from tests.support.machines.layout import Layout, on_loopback

IN_OPEN = 0x20  # see inotify(7)
IN_ISDIR = 0x40000000
EVENT = struct.Struct("iIII")
# Unit -> what it prints after it has read its files. Each unit keeps running for the next ones, if it can run here.
STARTED = {
    "etcd.service": "ready to serve client requests",
    "kube-apiserver.service": "Serving securely",
    "kube-controller-manager.service": "Serving securely",
    "kube-scheduler.service": "Serving securely",
    "nodebake-content.service": "serving",
    "kubelet.service": "must be run as root|cgroup v1|[Bb]ootstrap|swap|connection refused|Kubelet version",
}
# A new API server serves before it has created the roles for this lookup.
OPTIONS = {
    "kube-controller-manager.service": ["--authentication-skip-lookup"],
    "kube-scheduler.service": ["--authentication-skip-lookup"],
}


@contextmanager
def watching(root: Path) -> Iterator[Callable[[], set[str]]]:
    """Yield a function that returns the files in a machine's /etc that have been opened so far."""
    libc = ctypes.CDLL(None)
    descriptor = libc.inotify_init1(os.O_NONBLOCK)
    assert descriptor >= 0
    folders = {
        libc.inotify_add_watch(descriptor, os.fsencode(folder), IN_OPEN): f"/{Path(folder).relative_to(root)}"
        for folder, _, _ in os.walk(root / "etc")
    }

    def opened() -> set[str]:
        events = b""
        with suppress(BlockingIOError):
            while True:
                events += os.read(descriptor, 1 << 16)
        names = set()
        while events:
            watch, mask, _, length = EVENT.unpack_from(events)
            name = events[EVENT.size : EVENT.size + length].rstrip(b"\0").decode()
            if not mask & IN_ISDIR:
                names.add(f"{folders[watch]}/{name}")
            events = events[EVENT.size + length :]
        return names

    try:
        yield opened
    finally:
        os.close(descriptor)


def files_of(machine: Layout) -> restarts.Files:
    """Return the files in a machine's /etc, with the paths that a real machine has."""
    root = str(machine.root)
    files = [path for path in machine.path("/etc").rglob("*") if path.is_file()]
    return {str(path).removeprefix(root): restarts.Content(path.read_text().replace(root, "")) for path in files}


def test_daemons_open_only_their_inputs(binaries: Path, tmp_path: Path) -> None:
    """Each daemon has a copy of the machine's files, so that every access is that daemon's."""
    cluster = on_loopback(samples.single())
    machines = {unit: Layout(tmp_path / unit, cluster, cluster.nodes[0], binaries) for unit in STARTED}
    inputs = restarts.inputs(files_of(machines["etcd.service"]))
    with ExitStack() as stack:
        watches = {}
        for unit, machine in machines.items():
            watches[unit] = stack.enter_context(watching(machine.root))
            programs = str(tmp_path) if unit == "kubelet.service" else None  # it must not find the host's programs
            stack.enter_context(machine.running(unit, *OPTIONS.get(unit, ()), path=programs)).until(STARTED[unit])
        opened = {unit: watch() for unit, watch in watches.items()}
    assert paths.KUBERNETES_CA in opened["kube-apiserver.service"] & opened["nodebake-content.service"]
    missed = {unit: names - {*inputs[unit], *restarts.READ_AT_EACH_USE} for unit, names in opened.items()}
    assert {unit: names for unit, names in missed.items() if names} == {}
