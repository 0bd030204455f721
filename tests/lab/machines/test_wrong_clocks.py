"""One wrong clock does not move the others. The machines are simulated, but their chrony is real."""

import time
from dataclasses import replace
from pathlib import Path

import pytest

from nodebake.builder.model.cluster import Cluster
from tests.lab.machines.simulated_clocks import site
from tests.support import samples

HOUR = 3600
YEAR = 365 * 24 * HOUR
ALL_RIGHT: dict[str, int | None] = dict.fromkeys(("control-1", "control-2", "control-3", "worker-1"), 0)
SELECTION_S = 12  # chrony follows a source after three answers, which take four seconds
CONFIG_OF_0_5 = (
    "include /etc/nodebake/chrony-servers.conf\nlocal stratum 8\nmaxchange 86400 0 -1\ncmdport 0\nbindcmdaddress /"
)


def with_control_planes(count: int) -> Cluster:
    cluster = samples.ha()
    return replace(cluster, nodes=(*cluster.control_planes[:count], *cluster.workers))


@pytest.mark.parametrize("error_s", [-YEAR, 2 * HOUR, 12 * YEAR])  # NTP's seconds wrap in 2036
def test_the_first_control_plane_is_outvoted_even_if_it_starts_first(tmp_path: Path, error_s: int) -> None:
    with site(tmp_path, samples.ha()) as machines:
        machines.power_on("control-1", error_s)
        machines.power_on("worker-1")
        time.sleep(SELECTION_S)
        assert machines.error_s("worker-1") is None
        machines.power_on("control-2")
        time.sleep(SELECTION_S)
        machines.wait_for({"control-1": error_s, "control-2": 0, "worker-1": None})
        machines.power_on("control-3")
        machines.wait_for(ALL_RIGHT)


@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("error_s", [-600, 600])
def test_a_control_plane_that_returns_takes_the_time_of_the_others(tmp_path: Path, count: int, error_s: int) -> None:
    names = [f"control-{number}" for number in range(count, 0, -1)]
    with site(tmp_path, with_control_planes(count)) as machines:
        for name in names:
            machines.power_on(name, error_s if name == "control-1" else 0)
        machines.power_on("worker-1", -YEAR)
        machines.wait_for(dict.fromkeys([*names, "worker-1"], 0))


@pytest.mark.parametrize("count", [2, 3])
def test_flat_batteries_wait_for_the_one_good_clock(tmp_path: Path, count: int) -> None:
    names = [f"control-{number}" for number in range(1, count + 1)]
    with site(tmp_path, with_control_planes(count)) as machines:
        for name in names[:-1]:
            machines.power_on(name, -YEAR, is_lost=True)
            assert machines.error_s(name) is None, "systemd-timesyncd would follow any answer"
        machines.power_on(names[-1])
        machines.power_on("worker-1", -YEAR)
        machines.wait_for(dict.fromkeys([*names, "worker-1"], 0))


def test_the_only_control_plane_serves_again_when_its_clock_is_set(tmp_path: Path) -> None:
    with site(tmp_path, with_control_planes(1)) as machines:
        machines.power_on("control-1", -YEAR, is_lost=True)
        machines.power_on("worker-1", 90)
        time.sleep(SELECTION_S)
        machines.wait_for({"control-1": None, "worker-1": None})
        machines.set_clock("control-1", 0)
        machines.wait_for({"control-1": 0, "worker-1": 0})


def test_clocks_that_have_drifted_for_a_year_agree_again(tmp_path: Path) -> None:
    with site(tmp_path, samples.ha()) as machines:
        for name, error_s in {"worker-1": 300, "control-3": 600, "control-1": -600, "control-2": 40}.items():
            machines.power_on(name, error_s)
        machines.wait_for(dict.fromkeys(ALL_RIGHT, 600))


def test_a_control_plane_of_0_5_with_a_flat_battery_moves_nobody(tmp_path: Path) -> None:
    with site(tmp_path, samples.ha()) as machines:
        machines.power_on("control-1", -YEAR, config=CONFIG_OF_0_5)
        machines.power_on("control-2", config=CONFIG_OF_0_5)
        machines.power_on("control-3", 90)
        machines.power_on("worker-1", 90)
        machines.wait_for(ALL_RIGHT | {"control-1": -YEAR})


def test_machines_compare_the_time_servers_of_a_site(tmp_path: Path) -> None:
    servers = tuple(str(node.address) for node in samples.ha().workers[:1] + samples.ha().control_planes[1:])
    with site(tmp_path, samples.ha(ntp=servers)) as machines:
        for name, error_s in {"worker-1": -YEAR, "control-2": 0, "control-3": 0}.items():
            machines.power_on(name, error_s, config="local stratum 1\ncmdport 0\nbindcmdaddress /")
        machines.power_on("control-1", YEAR)
        machines.wait_for({"control-1": 0})


@pytest.mark.parametrize(("errors_s", "expected_s"), [((0, 30), 0), ((None, 30), 30)])
def test_of_two_time_servers_the_first_that_answers_decides(
    tmp_path: Path, errors_s: tuple[int | None, int], expected_s: int
) -> None:
    servers = samples.ha().control_planes[1:]
    with site(tmp_path, samples.ha(ntp=tuple(str(node.address) for node in servers))) as machines:
        for node, error_s in zip(servers, errors_s, strict=True):
            if error_s is not None:
                machines.power_on(node.name, error_s, config="local stratum 1\ncmdport 0\nbindcmdaddress /")
        machines.power_on("worker-1", -YEAR)
        machines.wait_for({"worker-1": expected_s})
