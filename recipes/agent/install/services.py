"""Prepare the operating system, start the artifact's services, and wait until the machine is healthy."""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from pathlib import Path

from ..host.system import System, run
from ..protocol.daemons import CONTROLLER, NETWORK_POLICIES
from ..protocol.errors import InstallError
from ..protocol.exit_codes import ExitCode
from ..protocol.paths import CURRENT_PAYLOAD, ETCD_DISK_LATENCY
from ..status import collect
from ..status.first_boot import etcd_write
from .journal import Journal

# Services of the operating system whose configuration the artifact extends. Some of them may not be installed.
_RESTARTED = ("systemd-journald", "systemd-resolved", "systemd-timesyncd", "chrony", "chronyd")
_RELOADED = ("systemd-logind", "ssh", "sshd")
_STARTED_FIRST = ("kube-apiserver.service", "etcd.service")
_RECORD = 2300  # bytes that etcd's log writes at a time
_LONGEST_PAUSE_S = 15
_PAUSE_PER_CHECK = 12  # a pause is at least this many times as long as the check before it


def create_users(configuration: Path) -> None:
    """Create the daemons' users. Raises InstallError if that is impossible. configuration: for systemd-sysusers"""
    done = run(["systemd-sysusers", str(configuration)], errors=True)
    if done.code != 0:
        raise InstallError(
            ExitCode.USER_IN_USE,
            f"cannot create the system users: {done.text.strip()}",
            "solve the problem that it reports",
        )


def prepare(system: System, *, turn_swap_off: bool) -> None:
    """Create folders, load kernel modules, and set kernel parameters. Raises InstallError if that is impossible."""
    run(["systemd-tmpfiles", "--create"], seconds=120)  # it also fails for files of other packages
    if turn_swap_off:
        if run(["swapoff", "-a"], seconds=600).code != 0:
            raise InstallError(
                ExitCode.SWAP_ON, "cannot turn off swap", "see which swap space is in use: swapon --show"
            )
        run(["systemctl", "--quiet", "mask", "swap.target"])
    _systemctl("daemon-reload")
    if run(["systemctl", "restart", "systemd-modules-load.service", "systemd-sysctl.service"], seconds=120).code != 0:
        raise InstallError(
            ExitCode.MISSING_KERNEL_MODULE,
            "cannot load kernel modules or set kernel parameters",
            "see the reason: journalctl -b -u systemd-modules-load -u systemd-sysctl",
        )
    run(["systemctl", "--quiet", "--no-block", "try-restart", *_RESTARTED])
    run(["systemctl", "--quiet", "--no-block", "try-reload-or-restart", *_RELOADED])
    # It is not running if nodebake-time.service has set the clock until now.
    if run(["systemctl", "is-enabled", "systemd-timesyncd"]).code == 0:
        run(["systemctl", "--no-block", "start", "systemd-timesyncd"])


def measure_disk(system: System, journal: Journal) -> None:
    """Measure synchronous writes to etcd's disk, because etcd waits for its disk at every write.

    Like etcd's log, write into allocated space. Stop after 1.5 seconds, and ignore errors.
    """
    folder = system.path("/var/lib/etcd")
    path = (folder if folder.is_dir() else system.path("/var/lib/nodebake")) / "nodebake-writes"
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_DSYNC, 0o600)
        try:
            os.posix_fallocate(descriptor, 0, 256 << 10)
            started = time.monotonic()
            writes = 0
            while writes < 100 and time.monotonic() - started < 1.5:
                writes += os.write(descriptor, bytes(_RECORD)) > 0
            milliseconds = (time.monotonic() - started) * 1000 / writes
        finally:
            os.close(descriptor)
            path.unlink()
        system.path(ETCD_DISK_LATENCY).write_text(f"{milliseconds:.2f}\n")
    except OSError:
        return
    if (measured := etcd_write(system)) is not None and measured >= collect.SLOW:
        journal.say(
            f"WARNING: etcd's disk is slow: a synchronous write takes {measured} ms on average, and etcd needs less"
            f" than {collect.SLOW}. Use a local SSD with few other writes"
        )


def start(units: Sequence[str], *, restart: bool) -> None:
    """Start all units, but do not wait until they are ready: they may need other machines, which may still be off.

    Everything else waits for the API server and etcd, so these two get the processors first. The API server is
    requested alone: together with etcd, systemd would not load it until etcd is ready.

    restart: stop running units first. systemctl requests one restart after the other, and systemd stops a unit at once
        unless a unit that is ordered after it is already stopping. In reverse alphabetical order, the API server stops
        before etcd, which it needs. The controller comes last, so that it waits for the new API server instead of
        giving its objects to the old one.
    """
    ordered = sorted(units, key=lambda unit: (unit != CONTROLLER, unit), reverse=True)
    for unit in _STARTED_FIRST:
        if unit in units and not restart:
            _systemctl("--no-block", "start", unit)
    _systemctl("--no-block", "restart" if restart else "start", *ordered)


def reload(unit: str) -> bool:
    """Let a unit read its configuration again. Return False if it is not running, or rejects the configuration."""
    return run(["systemctl", "reload", unit], seconds=120).code == 0


def stop(units: Sequence[str]) -> None:
    """Stop units, such as those that the artifact does not have any more."""
    if units:
        run(["systemctl", "--no-block", "stop", *units])
    if NETWORK_POLICIES in units:  # its rules outlive it, and would drop connections until the next reboot
        run(["systemctl", "stop", NETWORK_POLICIES], seconds=120)
        for table in ("kube-network-policies", "nodebake-policies"):
            run([f"{CURRENT_PAYLOAD}/bin/nft", "delete", "table", "inet", table])


def wait_until_healthy(
    system: System,
    journal: Journal,
    *,
    health: Callable[[System], list[str]] = collect.health,
    sleep: Callable[[float], object] = time.sleep,
) -> None:
    """Wait until this machine is healthy, however long that takes.

    Whenever the problems change, report them all, each with the time at which it was first seen. A check takes 0.3 s of
    processor time, which the starting services need. So the checks become less frequent while nothing changes, and
    while the machine is so busy that they take longer.
    """
    since: dict[str, datetime] = {}
    last: list[str] = []
    pauses = itertools.count(1)
    started = time.monotonic()
    while problems := health(system):
        if problems != last:
            now = datetime.now(UTC)
            since = {problem: since.get(problem, now) for problem in problems}
            for problem, first in since.items():
                journal.say(f"waiting since {first:%Y-%m-%d %H:%M} UTC: {problem}")
                journal.note("waiting", problem)
            last = problems
            pauses = itertools.count(1)
        sleep(min(max(next(pauses), _PAUSE_PER_CHECK * (time.monotonic() - started)), _LONGEST_PAUSE_S))
        started = time.monotonic()


def _systemctl(*arguments: str) -> None:
    done = run(["systemctl", *arguments], seconds=120, errors=True)
    if done.code != 0:
        raise InstallError(
            ExitCode.SYSTEMD_ERROR,
            f"systemctl {' '.join(arguments[:2])} failed: {done.text.strip()}",
            "see what failed: systemctl --failed",
        )
