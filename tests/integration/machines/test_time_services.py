"""Check which time client a machine runs, and at which time its clock starts."""

import os
import re
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from nodebake.agent.helpers.serve_time import MAX_DRIFT_S, choose_offset, is_clock_lost
from nodebake.agent.host.system import System
from nodebake.protocol import paths
from nodebake.protocol.os_image import VERSION_FILE
from tests.support import samples
from tests.support.builder.rendered import texts

LAST_KNOWN = 1_800_000_000
DAY = 86400


@pytest.mark.parametrize("ntp", [(), ("192.168.10.2",)])
@pytest.mark.parametrize("name", ["control-1", "worker-1", "etcd-1"])
@pytest.mark.parametrize("has_own_linux", [False, True])
def test_a_machine_runs_one_time_client(ntp: tuple[str, ...], name: str, has_own_linux: bool) -> None:
    cluster = replace(samples.external_etcd(), ntp=ntp)
    files = texts(cluster, cluster.node(name))
    existing = {*files} if has_own_linux else {*files, VERSION_FILE}

    def runs(unit: str) -> bool:
        conditions = re.findall(r"^ConditionPathExists=(!?)(.*)", files[f"/etc/systemd/system/{unit}"], re.MULTILINE)
        return all((path in existing) != bool(negation) for negation, path in conditions)

    has_chrony = not has_own_linux or (name == "control-1" and not ntp)
    assert runs("nodebake-time.service") == runs("nodebake-clock.service") == has_chrony
    assert runs("systemd-timesyncd.service.d/nodebake.conf") != has_chrony


@pytest.mark.parametrize(
    ("behind_s", "is_set", "is_lost"),
    [
        (-365 * DAY, False, False),
        (300, True, False),
        (269 * DAY, True, True),
    ],
)
def test_no_clock_starts_before_its_last_known_time(tmp_path: Path, behind_s: int, is_set: bool, is_lost: bool) -> None:
    """A shell function replaces `date`, which would set this host's clock."""
    cluster = samples.ha()
    script = texts(cluster, cluster.workers[0])["/usr/local/lib/nodebake/restore-clock"]
    date = f'date() {{ if [ "$1" = +%s ]; then echo {LAST_KNOWN - behind_s}; else echo "date $*"; fi; }}\n'
    script = script.replace(paths.CLOCK_LOST, f".{paths.CLOCK_LOST}")
    command = ["sh", "-c", date + script, "restore-clock", "last-known"]
    System(tmp_path).path(paths.CLOCK_LOST).parent.mkdir(parents=True)
    assert subprocess.check_output(command, cwd=tmp_path) == b"", "a new machine knows no time"
    (tmp_path / "last-known").touch()
    os.utime(tmp_path / "last-known", (LAST_KNOWN, LAST_KNOWN))
    output = subprocess.check_output(command, cwd=tmp_path, text=True)
    (tmp_path / "proc").symlink_to("/proc")
    assert (f"date -u -s @{LAST_KNOWN}" in output, is_clock_lost(System(tmp_path))) == (is_set, is_lost)


@pytest.mark.parametrize(
    ("others", "is_lost", "expected"),
    [
        ([], False, 0),
        ([], True, None),
        ([-600], False, -600),
        ([3600], False, None),
        ([DAY], True, DAY),
        ([DAY, 0], False, 0),
        ([-DAY, -DAY], False, -DAY),
        ([DAY, 2 * DAY], True, None),
        ([DAY, 5, 5, -DAY], False, 5),
    ],
)
def test_the_time_that_a_control_plane_takes(others: list[float], is_lost: bool, expected: float | None) -> None:
    assert choose_offset(others, is_lost=is_lost) == expected


def test_chrony_follows_the_differences_that_the_agent_tolerates() -> None:
    cluster = samples.ha()
    assert f"maxchange {MAX_DRIFT_S} " in texts(cluster, cluster.control_planes[1])["/etc/nodebake/chrony.conf"]
