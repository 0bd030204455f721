"""Broken and correct server rooms from network namespaces, as the installer, first boot and status see them."""

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

import pytest

from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.install.checks import network_check
from nodebake.agent.status import collect
from nodebake.builder.render import overlays
from nodebake.builder.render.network import node_file
from nodebake.protocol.errors import InstallError
from tests.support.builder.cluster_files import load, merged
from tests.support.needs import require, unavailable
from tests.support.network.server_room import MACS, NAME, TEXT, Room, Verdict, settings_of

pytestmark = pytest.mark.slow

JUMBO = merged(TEXT, "machineNetwork: {mtu: 9000}")
UNNAMED = TEXT.replace(", interface: eno1", "")
SWAPPED = {"eno1": "wrong", "eno2": "right"}
TAKEN = f"the device {MACS['printer']} already has this machine's address 10.88.8.12"
INSTALLS = Verdict([], [], {})


@pytest.fixture(scope="module")
def room() -> Iterator[Room]:
    require("ip")
    if subprocess.run(["unshare", "-rn", "ip", "link", "add", "type", "veth"], capture_output=True).returncode:
        unavailable("this test needs user namespaces and a kernel module: sudo modprobe veth")
    with ExitStack() as stack:
        yield Room(stack)


@pytest.mark.parametrize(
    "devices",
    [{"router": [1]}, {"control": [11]}, {"router": [1], "control": [13, 10], "printer": [140, 142]}],
    ids=["first machine", "no gateway", "a running cluster has the virtual IP"],
)
def test_a_correct_site_installs(room: Room, tmp_path: Path, devices: dict[str, list[int]]) -> None:
    room.cable({"eno1": "right", "eno2": "right"}, **devices)
    assert room.install(tmp_path) == INSTALLS


@pytest.mark.parametrize("setting", ["{}", "{netplan: {ethernets: {eno1: {dhcp4: true}}}}"], ids=["static", "DHCP"])
def test_a_taken_address_stops(room: Room, tmp_path: Path, setting: str) -> None:
    room.cable(printer=[12])
    [stop] = room.install(tmp_path, merged(TEXT, f"machineNetwork: {setting}")).stops
    assert TAKEN in stop


def test_the_router_itself_can_have_taken_the_address(room: Room, tmp_path: Path) -> None:
    room.cable(router=[1, 12])
    [stop] = room.install(tmp_path).stops
    assert f"{MACS['router']} already has" in stop


def test_a_taken_address_in_an_extra_network_stops(room: Room, tmp_path: Path) -> None:
    extra = "extraNetworks: [{subnet: 10.9.0.0/24, firstAddress: 10.9.0.21, interface: eno2}]"
    room.cable({"eno1": "wrong", "eno2": "right"}, printer=[])
    room.devices["printer"].run("ip address add 10.9.0.21/24 dev eth0")
    [stop] = room.install(tmp_path, TEXT.replace("count: 1", f"count: 1, {extra}"), "worker-1").stops
    assert "this machine's address 10.9.0.21" in stop


def test_a_taken_virtual_ip_stops_the_machines_that_would_hold_it(room: Room, tmp_path: Path) -> None:
    room.cable(router=[1], control=[11], printer=[10])
    [stop] = room.install(tmp_path).stops
    assert f"the device {MACS['printer']} has the virtual IP 10.88.8.10" in stop
    assert room.install(tmp_path, name="worker-1") == INSTALLS


def test_swapped_cables_stop(room: Room, tmp_path: Path) -> None:
    room.cable(SWAPPED, router=[1])
    [stop] = room.install(tmp_path).stops
    assert "answers on eno2, but not on eno1" in stop


def test_swapped_cables_stop_although_a_control_plane_answers_on_both(room: Room, tmp_path: Path) -> None:
    room.cable(SWAPPED, router=[1], control=[11])
    room.connect("storage", "wrong", room.devices["control"], "eth1")
    stops = room.install(tmp_path).stops
    room.switch.run("ip link delete storage")
    assert "(10.88.8.1) answers on eno2, but not on eno1" in "".join(stops)


def test_a_wrong_vlan_only_warns(room: Room, tmp_path: Path) -> None:
    room.cable({"eno1": "wrong"}, router=[1], control=[11])
    stops, [warning], _ = room.install(tmp_path)
    assert not stops and "no answer from the gateway or the cluster (10.88.8.1, 10.88.8.11, 10.88.8.13)" in warning


def test_a_switch_without_jumbo_frames_stops(room: Room, tmp_path: Path) -> None:
    room.cable(router=[1], control=[11])
    room.server.run("ip link set eno1 mtu 9000")
    room.switch.run("ip link set router mtu 1500")
    assert room.install(tmp_path, JUMBO) == INSTALLS
    room.switch.run("ip link set control mtu 1500")
    [stop] = room.install(tmp_path, JUMBO).stops
    assert "packets of 1500 bytes reach 10.88.8.11, but packets of 9000 bytes do not" in stop
    room.switch.run("ip link set control mtu 1000")  # as if padded probes were dropped
    assert room.install(tmp_path, JUMBO) == INSTALLS


@pytest.mark.parametrize("devices", [{"router": [1]}, {"control": [13]}])
def test_the_cable_that_leads_to_the_site_is_chosen(room: Room, tmp_path: Path, devices: dict[str, list[int]]) -> None:
    room.cable(SWAPPED, **devices)
    assert room.install(tmp_path, UNNAMED) == Verdict([], [], {"auto": "Name=eno2"})


@pytest.mark.parametrize("vlan", ["right", "wrong"])
def test_equal_cables_are_left_to_the_operator(room: Room, tmp_path: Path, vlan: str) -> None:
    room.cable({"eno1": vlan, "eno2": vlan}, router=[1])
    [stop] = room.install(tmp_path, UNNAMED).stops
    assert "no interface is named" in stop


def test_a_port_that_spanning_tree_blocks_does_not_stop(room: Room, tmp_path: Path) -> None:
    room.cable(router=[1], printer=[12])
    room.switch.run("bridge link set dev eno1 state 0")
    assert not room.install(tmp_path).stops
    room.switch.run("bridge link set dev eno1 state 3")
    assert TAKEN in room.install(tmp_path).stops[0]


def test_a_router_with_proxy_arp_proves_nothing(room: Room, tmp_path: Path) -> None:
    room.cable({"eno1": "right", "eno2": "wrong"}, router=[1], control=[11], printer=[])
    for half in (0, 128):  # Linux's own proxy_arp ignores probes, but other routers answer them
        room.devices["router"].run(f"ip route add local 10.88.8.{half}/25 dev eth0")
    assert room.install(tmp_path) == INSTALLS
    room.devices["printer"].run("ip address add 10.88.8.12/24 dev eth0")
    [stop] = room.install(tmp_path).stops
    assert TAKEN in stop
    room.switch.run("ip link set router master wrong; ip link set printer nomaster")
    assert room.install(tmp_path, UNNAMED).interfaces == {"auto": "Name=eno1"}


def test_a_new_worker_changes_no_other_machine(tmp_path: Path) -> None:
    for name in (NAME, "worker-1"):
        before = settings_of(tmp_path, TEXT, name)
        after = settings_of(tmp_path, TEXT.replace("count: 1", "count: 2"), name)
        assert (after.addresses, after.neighbours) == (before.addresses, before.neighbours)


@pytest.fixture
def system(tmp_path: Path) -> System:
    """Return the files of the machine."""
    cluster = load(tmp_path, TEXT)
    node = cluster.node(NAME)
    files = [*overlays.node_files(cluster, node, generated="a", install_by="b"), node_file(cluster, node)]
    system = System(tmp_path / "root")
    for file in (*files, *overlays.settings(cluster, node.role, {"pause": "any"})):
        write_atomic(system.path(file.path), file.data or b"")
    return system


def first_boot(system: System) -> tuple[int, str]:
    try:
        network_check.check(system, system)
    except InstallError as error:
        return error.exit_code, f"{error.problem}\n{error.remedy}"
    return 0, ""


def status(system: System, problems: list[str]) -> str:
    state = collect.Status(mock.Mock(), mock.Mock(), problems=problems)
    with mock.patch.object(collect, "_run_checks", return_value=state):
        return "\n".join(collect.gather(system).warnings)


@pytest.mark.parametrize(("number", "problem"), [(12, TAKEN), (10, "has the virtual IP 10.88.8.10")])
def test_first_boot_stops_and_status_warns(room: Room, system: System, number: int, problem: str) -> None:
    room.cable(router=[1], printer=[number])
    room.server.run("ip address add 10.88.8.12/24 dev eno1")
    code, message = room.server.call(first_boot, system)
    assert code == 105 and problem in message
    write_atomic(system.path(message.partition("sudo touch ")[2]), "")
    assert room.server.call(first_boot, system) == (0, "")
    assert problem in room.server.call(status, system, [])


def test_the_answers_of_the_machine_and_of_its_cluster_are_no_conflict(room: Room, system: System) -> None:
    room.cable({"eno1": "right", "eno2": "right"}, control=[11, 10])
    room.server.run("ip address add 10.88.8.12/24 dev eno1")
    assert room.server.call(first_boot, system) == (0, "")
    assert room.server.call(status, system, []) == ""


def test_status_names_silence_only_if_the_machine_has_a_problem(room: Room, system: System) -> None:
    room.cable()
    room.server.run("ip address add 10.88.8.12/24 dev eno1")
    assert room.server.call(first_boot, system) == (0, "")
    assert room.server.call(status, system, []) == ""
    assert "check the cable and the VLAN" in room.server.call(status, system, ["etcd waits"])


def test_a_network_without_arp_is_not_taken_for_a_wrong_cable(room: Room, system: System) -> None:
    """The TUN device stands for WireGuard or InfiniBand. Linux answers for such an address on its Ethernet too."""
    room.cable(control=[11])
    room.server.run("ip tuntap add tunnel mode tun; ip link set tunnel up; ip address add 10.88.8.12/24 dev tunnel")
    card = system.path("/sys/class/net/eno1")
    write_atomic(card / "device", "")
    write_atomic(card / "addr_assign_type", "0")
    results = room.server.call(first_boot, system), room.server.call(status, system, ["etcd waits"])
    room.server.run("ip link delete tunnel")
    assert results == ((0, ""), "")


def test_a_tunnel_is_left_to_first_boot(room: Room, tmp_path: Path) -> None:
    """It carries nothing before the machine has its addresses."""
    devices = "{ethernets: {eno1: {}}, tunnels: {overlay: {mode: gretap, local: 10.9.0.21, remote: 10.9.0.11}}}"
    settings = f"machineNetwork: {{interface: overlay, netplan: {devices}}}"
    extra = "extraNetworks: [{subnet: 10.9.0.0/24, firstAddress: 10.9.0.21, interface: eno1}]"
    room.cable(control=[11])
    text = TEXT.replace("count: 1", f"count: 1, {settings}, {extra}")
    assert room.install(tmp_path, text, "worker-1") == INSTALLS
