"""Run chrony on a control plane that serves the time, and keep a wrong clock from spreading: nodebake serve-time

chrony keeps together the clocks that have only drifted. It cannot outvote the first control plane, which follows
nobody. So this program compares all control planes before chrony starts, and again while chrony runs.
"""

from __future__ import annotations

import logging
import os
import socket
import subprocess
import time
from contextlib import suppress
from statistics import median_high

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.machine.ports import NTP

from ..host.system import System
from ..kube import api_servers

log = logging.getLogger(__name__)

MAX_DRIFT_S = 1800  # chrony.conf's `maxchange`: more than two clocks drift apart in a year, and less than a time zone
_INTERVAL_S = 5
_TIMEOUT_S = 0.5
_1900 = 2_208_988_800  # seconds from the start of NTP's time to 1970


def main(chronyd: list[str]) -> None:
    """Take the time of the other control planes, and serve it. Start again whenever they outvote this clock."""
    system = System()
    while True:
        offset = _wait_for_time(system)
        if abs(offset) > 1 and "-x" not in chronyd:  # with -x, chrony leaves the clock alone too
            log.warning("moving the clock by %+.0f s, to the time of the other control planes", offset)
            time.clock_settime(time.CLOCK_REALTIME, time.time() + offset)
        _serve_until_outvoted(system, chronyd)


def choose_offset(others: list[float], *, is_lost: bool) -> float | None:
    """Return the seconds to add to a clock that does not serve yet, or None if nobody can know.

    Args:
        others: The seconds by which each control plane that answers is ahead of this clock.
        is_lost: Whether this clock is known to be wrong. It then has no vote.
    """
    clocks = others if is_lost else [0.0, *others]
    if len(clocks) == 2:
        return others[0] if abs(clocks[0] - clocks[1]) <= MAX_DRIFT_S else None
    return median_high(clocks) if clocks else None


def is_clock_lost(system: System) -> bool:
    """Return whether the clock had to start at its last known time, and has not been set since."""
    boot_time = system.text(paths.CLOCK_LOST)
    return boot_time is not None and boot_time in (system.text("/proc/stat") or "")


def _wait_for_time(system: System) -> float:
    """Return the seconds to add to the clock. A lost clock waits for a control plane, or until somebody sets it."""
    if is_clock_lost(system):
        log.warning("the clock has lost its time. Waiting for another control plane, or until the clock is set")
    while is_clock_lost(system):
        if (offset := choose_offset(measure_offsets(system), is_lost=True)) is not None:
            return offset
        time.sleep(_INTERVAL_S)
    return choose_offset(measure_offsets(system), is_lost=False) or 0.0


def _serve_until_outvoted(system: System, chronyd: list[str]) -> None:
    with subprocess.Popen(chronyd) as server:
        while server.poll() is None:
            clocks = measure_offsets(system)  # they include this machine's
            # If all clocks are this close to the median, chrony can bring any two of them together.
            if len(clocks) > 2 and abs(median_high(clocks)) > MAX_DRIFT_S / 2:
                server.terminate()
                return
            time.sleep(_INTERVAL_S)
    raise AgentError(f"chronyd has ended with the exit code {server.returncode}")


def measure_offsets(system: System) -> list[float]:
    """Return the seconds by which each control plane that serves the time is ahead of this clock (RFC 4330)."""
    offsets = []
    for server in api_servers.listed(system.text(paths.API_SERVERS) or ""):
        nonce = os.urandom(8)
        with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as connection:
            connection.settimeout(_TIMEOUT_S)
            connection.connect((server.host, NTP.number))
            connection.send(b"\x23".ljust(40, b"\0") + nonce)  # version 4, client
            answer = connection.recv(48)
            if len(answer) == 48 and answer[24:32] == nonce and answer[0] >> 6 != 3:  # 3 means "not synchronized"
                seconds = (int.from_bytes(answer[40:]) / 2**32 - _1900) % 2**32  # NTP's seconds wrap in 2036
                offsets.append(seconds - time.time())
    return offsets
