"""Prepare the operating system, start the artifact's services, and wait until the machine is healthy."""

from __future__ import annotations

import logging
import time
from collections.abc import Collection, Sequence
from datetime import UTC, datetime
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.machine.daemons import CONTROLLER, ETCD_PEER_PORT, NETWORK_POLICIES
from nodebake.protocol.machine.restarts import HOST_UNITS, Impact

from ..host.system import System, run
from ..status import health
from ..status.first_boot import StepEvent
from .checks.preflight import listening_ports
from .progress_log import ProgressLog

log = logging.getLogger(__name__)

_KERNEL_UNITS = ("systemd-modules-load.service", "systemd-sysctl.service")
_STARTED_FIRST = ("kube-apiserver.service", "etcd.service", "nodebake-heal.service")
_IMAGES = "nodebake-images.service"
_HEAD_START_S = 1.0
_PORT_POLL_S = 0.02
_JOB_POLL_S = 0.25
_MAX_PAUSE_S = 15
_PAUSE_FACTOR = 12  # a pause is at least this many times as long as the health check before it
_RESTART_FACTOR = 2  # the same after a restart, for which a rollout waits


def create_users(sysusers_file: Path) -> None:
    """Create the daemons' users with systemd-sysusers, or raise InstallError."""
    result = run(["systemd-sysusers", str(sysusers_file)], errors=True)
    if result.code != 0:
        raise InstallError(
            ExitCode.USER_IN_USE,
            f"cannot create the system users: systemd-sysusers failed: {result.text.strip()}",
            "fix the problem that systemd-sysusers reports on this machine",
        )


def mount(units: Sequence[str]) -> None:
    """Start mount units and wait for them, or raise InstallError."""
    if units:
        _systemctl("daemon-reload")
        _systemctl("start", *units, seconds=3600)  # includes the check of the file systems


def create_folders() -> None:
    """Create the folders of services and volumes."""
    run(["systemd-tmpfiles", "--create"], seconds=120)  # unchecked, because it also fails for files of other packages


def prepare_system(impact: Impact, *, turn_swap_off: bool, reload_units: bool = True) -> None:
    """Create folders, and restart the operating system's units that the impact names, or raise InstallError."""
    run(["systemd-sysusers"])  # for the accounts in operatingSystem.files, which folders and units may need
    create_folders()
    if turn_swap_off:
        _disable_swap()
    if reload_units:
        _systemctl("daemon-reload")
    kernel_units = [unit for unit in _KERNEL_UNITS if unit in impact.restarted]
    if kernel_units and run(["systemctl", "restart", *kernel_units], seconds=120).code != 0:
        raise InstallError(
            ExitCode.MISSING_KERNEL_MODULE,
            "cannot load kernel modules or set kernel parameters: systemd-modules-load or systemd-sysctl failed",
            "read the reason on this machine: journalctl -b -u systemd-modules-load -u systemd-sysctl",
        )
    for verb, units in (("try-restart", impact.restarted), ("try-reload-or-restart", impact.reloaded)):
        if host_units := [unit for unit in units if unit in HOST_UNITS and unit not in _KERNEL_UNITS]:
            run(["systemctl", "--quiet", "--no-block", verb, *host_units])
    # systemd-timesyncd is not running if nodebake-time.service has set the clock until now.
    if run(["systemctl", "is-enabled", "systemd-timesyncd"]).code == 0:
        run(["systemctl", "--no-block", "start", "systemd-timesyncd"])


def start(units: Sequence[str], *, restarted: Collection[str]) -> None:
    """Start all units, but do not wait until they are ready: they may need other machines, which may still be off.

    Everything else waits for the API server and etcd, so these get the processors first, with the service through
    which etcd's members agree. The API server is requested alone: together with etcd, systemd would not load the API
    server until etcd is ready.

    Args:
        units: Names of the units.
        restarted: The units to stop first if they are running.
    """
    # systemctl requests one restart after the other, and systemd stops a unit at once unless a unit that is ordered
    # after it is already stopping. In reverse alphabetical order, the API server stops before etcd, which it needs. The
    # controller comes last, so that it waits for the new API server instead of giving its objects to the old one.
    # So does the import of images, which would fail while containerd restarts.
    ordered = sorted(units, key=lambda unit: (unit not in (CONTROLLER, _IMAGES), unit), reverse=True)
    if to_restart := [unit for unit in ordered if unit in restarted]:
        _systemctl("--no-block", "restart", *to_restart)
    to_start = [unit for unit in ordered if unit not in restarted]
    for unit in _STARTED_FIRST:
        if unit in to_start:
            _systemctl("--no-block", "start", unit)
    if "etcd.service" in to_start:
        _wait_for_peer_port()
    if to_start:
        _systemctl("--no-block", "start", *to_start)


def _wait_for_peer_port() -> None:
    """Give etcd a head start. A new member then only listens for a second, in which the other units can start."""
    deadline = time.monotonic() + _HEAD_START_S
    while ETCD_PEER_PORT not in listening_ports(System()) and time.monotonic() < deadline:
        time.sleep(_PORT_POLL_S)


def without_import(units: Sequence[str]) -> list[str]:
    """Leave out the import of images, which start() would run again. Its timer runs it every minute."""
    return [unit for unit in units if unit != _IMAGES]


def import_images(units: Collection[str]) -> None:
    """Import the current generation's images. A long import continues, and a timer repeats a failed one."""
    # A running import may have read the previous catalog.
    if _IMAGES in units and run(["systemctl", "restart", _IMAGES], seconds=60).code != 0:
        log.warning("WARNING: some container images are not imported yet: journalctl -u nodebake-images")


def restart_if_running(units: Sequence[str]) -> None:
    """Restart the operator's own services. Log a failure: the machine's health does not depend on these services."""
    for unit in units:
        result = run(["systemctl", "--no-block", "try-restart", unit], errors=True)
        if result.code != 0:
            log.warning("WARNING: cannot restart %s: %s", unit, result.error or result.text.strip())


def reload(unit: str) -> bool:
    """Let a unit read its configuration again. Return False if it is not running, or rejects the configuration."""
    return run(["systemctl", "reload", unit], seconds=120).code == 0


def stop(units: Sequence[str]) -> None:
    """Stop units, such as those that the artifact does not have any more."""
    if units:
        run(["systemctl", "--no-block", "stop", *units])
    if NETWORK_POLICIES in units:  # its nftables rules outlive the unit, and would drop connections until a reboot
        run(["systemctl", "stop", NETWORK_POLICIES], seconds=120)
        for table in ("kube-network-policies", "nodebake-policies"):
            run([f"{paths.CURRENT_PAYLOAD}/bin/nft", "delete", "table", "inet", table])


def remove_kubelet_state(system: System, state_files: Sequence[str]) -> None:
    """Stop the kubelet, which would write these files again, and remove the files. Its pods keep running."""
    if state_files:
        run(["systemctl", "stop", "kubelet.service"], seconds=120)  # unchecked, because a new machine lacks the unit
    for path in state_files:
        log.info("removing %s, because the kubelet's settings change", path)
        system.path(path).unlink(missing_ok=True)


def wait_for_restarts(units: Sequence[str]) -> None:
    """Give systemd some time to restart these units. An earlier health check would fail, and cause a long pause."""
    deadline = time.monotonic() + _MAX_PAUSE_S
    while units and time.monotonic() < deadline:
        jobs = run(["systemctl", "list-jobs", "--no-legend", "--full"]).text
        if set(jobs.split()).isdisjoint(units):
            return
        time.sleep(_JOB_POLL_S)


def wait_until_healthy(system: System, progress: ProgressLog, *, is_restart: bool = False) -> None:
    """Wait until this machine is healthy, however long that takes.

    Whenever the problems change, report them all, each with the time at which it was first seen. A check takes 0.3 s of
    processor time, which the starting services need. So the checks become less frequent while nothing changes, and
    while the machine is so busy that the checks take longer.
    """
    first_seen: dict[str, datetime] = {}
    last_problems: list[str] = []
    pause_s = 0
    while True:
        started = time.monotonic()
        problems = health.find_problems(system)
        if not problems:
            return
        pause_s += 1
        if problems != last_problems:
            now = datetime.now(UTC)
            first_seen = {problem: first_seen.get(problem, now) for problem in problems}
            _report_problems(first_seen, progress)
            last_problems = problems
            pause_s = 1
        check_duration_s = time.monotonic() - started
        factor = _RESTART_FACTOR if is_restart else _PAUSE_FACTOR
        time.sleep(min(max(pause_s, factor * check_duration_s), _MAX_PAUSE_S))


def _report_problems(first_seen: dict[str, datetime], progress: ProgressLog) -> None:
    for problem, since in first_seen.items():
        log.info("waiting since %s UTC: %s", f"{since:%Y-%m-%d %H:%M}", problem)
        progress.record(StepEvent.WAITING, problem)


def _disable_swap() -> None:
    if run(["swapoff", "-a"], seconds=600).code != 0:
        raise InstallError(
            ExitCode.SWAP_ON,
            "cannot turn off swap: swapoff -a failed",
            "check on this machine that the swapped data fits into memory: swapon --show; free -m",
        )
    run(["systemctl", "--quiet", "--no-reload", "mask", "swap.target"])


def _systemctl(*arguments: str, seconds: float = 120) -> None:
    result = run(["systemctl", *arguments], seconds=seconds, errors=True)
    if result.code != 0:
        raise InstallError(
            ExitCode.SYSTEMD_ERROR,
            f"cannot start the services: systemctl {' '.join(arguments[:2])} failed: {result.text.strip()}",
            "list the failed units on this machine: systemctl --failed",
        )
