"""Routes and extra networks, from the cluster file to netplan."""

from pathlib import Path

import pytest

from nodebake.builder.checks import netplan
from nodebake.builder.render.network import configuration, node_file
from nodebake.protocol import paths
from nodebake.protocol.machine import restarts
from tests.support import samples
from tests.support.builder.cluster_files import cluster, errors, load, node

SHARED = (
    "subnet: 192.168.10.0/24, interface: br0, netplan: {ethernets: {eno1: {}, eno2: {}},"
    " bridges: {br0: {interfaces: [eno1]}}, vlans: {guests: {id: 3, link: eno1}}}"
)
NETPLAN = "machineNetwork: {netplan: {ethernets: {eno1: %s}}}"
EXTRA = "extraNetworks: [{subnet: 10.30.0.0/24, "


def test_a_nodes_netplan_is_merged_and_its_mac_gets_the_reserved_address(tmp_path: Path) -> None:
    own = 'mac: "52:54:00:00:00:01", machineNetwork: {netplan: {vlans: null, bridges: {br0: {dhcp4: yes}}}}'
    loaded = load(tmp_path, cluster(node(own), network=SHARED))
    config = configuration(loaded, loaded.node("x"))
    bridge = config["bridges"]["br0"]
    assert "vlans" not in config and "addresses" not in bridge and bridge["dhcp-identifier"] == "mac"
    assert bridge["macaddress"] == config["ethernets"]["eno1"]["match"]["macaddress"] == "52:54:00:00:00:01"
    assert configuration(loaded, loaded.node("p1"))["vlans"]["guests"]["link-local"] == []


def test_cards_can_be_matched_by_driver_or_by_a_mac_in_upper_case(tmp_path: Path) -> None:
    cards = "{match: {driver: ixgbe}}, b: {match: {macaddress: '52:54:00:00:00:AB'}, set-name: b}"
    loaded = load(tmp_path, cluster(node(NETPLAN % cards)))
    assert configuration(loaded, loaded.node("x"))["ethernets"]["b"]["match"] == {"macaddress": "52:54:00:00:00:ab"}


@pytest.mark.parametrize(("change", "needs_drain"), [("id: 4", True), ("id: 3, dhcp4: true", False)])
def test_a_node_is_drained_before_a_device_is_deleted(change: str, needs_drain: bool, tmp_path: Path) -> None:
    def files(network: str) -> restarts.Files:
        loaded = load(tmp_path, cluster(network=network))
        texts = {
            paths.NETWORK: (node_file(loaded, loaded.node("w1")).data or b"").decode(),
            paths.NODE_JSON: '{"role": "worker"}',
            paths.VERSIONS: '{"kubernetes": "v1.36.0", "runc": "v1.4.0"}',
        }
        return {path: restarts.Content(text) for path, text in texts.items()}

    assert restarts.impact(files(SHARED), files(SHARED.replace("id: 3", change))).needs_drain == needs_drain


def test_machines_that_differ_only_in_addresses_are_checked_once(tmp_path: Path) -> None:
    pool = "pools: [{name: s, role: worker, count: 50, firstAddress: 192.168.10.101}]"
    assert len(netplan.samples(load(tmp_path, cluster(node("machineNetwork: {mtu: 9000}"), pool, network=SHARED)))) == 2


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("interface: br0", "interface: br1", "netplan does not define br1"),
        ("interface: br0", "interface: eno1", "it is part of br0"),
        ("id: 3", "id: 3, mtu: 9000", "larger mtu than eno1"),
        ("id: 3", "id: 3, addresses: [10.3.0.1/24]", "already has the address 10.3.0.1"),
        ("[eno1]", "[eno1], dhcp4: true", "no address can be reserved"),
        ("[eno1]", "[]", "br0 has no physical interface"),
        ("[eno1]", "[eno1], activation-mode: manual", "br0 would stay down"),
        ("eno1: {}", "eno1: {activation-mode: off}", "eno1 would stay down"),
        ("eno1: {}", "eno1: {optional: true}", "eno1 cannot be optional"),
        ("guests", "guests-of-the-hall", "not a network interface name"),
    ],
)
def test_mistakes_that_netplan_accepts_are_found(old: str, new: str, message: str, tmp_path: Path) -> None:
    [(_, _, problem, _)] = errors(tmp_path, cluster(network=SHARED.replace(old, new)))
    assert message in problem


@pytest.mark.parametrize("settings", ["dhcp4: true", "routes: [{to: default, via: 192.168.10.1, metric: 5}]"])
def test_netplans_routes_make_a_server_reachable(settings: str, tmp_path: Path) -> None:
    network = "subnet: 192.168.10.0/24, interface: eno1, ntp: [10.9.9.9], netplan: {ethernets: {eno1: {%s}}}"
    load(tmp_path, cluster(network=network % settings))
    assert "cannot reach" in errors(tmp_path, cluster(network=network % ""))[0][2]


def test_a_spare_card_and_another_vlan_may_stay_down(tmp_path: Path) -> None:
    network = SHARED.replace("[eno1]", "[eno1, eno2]").replace("eno2: {}", "eno2: {activation-mode: off}")
    load(tmp_path, cluster(network=network.replace("id: 3", "id: 3, activation-mode: manual")))


def test_other_control_planes_do_not_change_a_machines_network() -> None:
    worker = samples.ha().workers[0]
    assert node_file(samples.ha(), worker) == node_file(samples.ha(nodes=samples.ha().nodes[1:]), worker)


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        ("machineNetwork: {routes: [{to: 10.50.0.0/16, via: 10.1.1.1}]}", "not a host address in 192.168.10.0/24"),
        ("machineNetwork: {routes: [{to: 10.244.1.0/24, via: 192.168.10.1}]}", "is in podSubnet"),
        (EXTRA + "interface: ens2}]", "needs address"),
        (EXTRA + "address: 10.31.0.1, interface: ens2}]", "does not have them"),
        (
            EXTRA + "address: 10.30.0.1, interface: b}, {subnet: 9.0.0.0/8, address: 9.0.0.1, interface: b}]",
            "in use",
        ),
        (
            EXTRA + "address: 10.30.0.1, interface: eno1}, {subnet: 9.0.0.0/8, address: 9.0.0.1}]",
            "has a site address",
        ),
        ("extraNetworks: [{subnet: 192.168.10.0/25, address: 192.168.10.7}]", "overlaps 192.168.10.0/24"),
        (EXTRA + "address: 10.30.0.5}], machineNetwork: {gateway: 10.9.0.1}", "not in 192.168.10.0/24 or 10.30.0.0/24"),
        (EXTRA + "address: 10.30.0.5}], machineNetwork: {gateway: 10.30.0.5}", "the gateway already has the address"),
        (NETPLAN % "{match: {name: 5}}", "must be a string"),
        (NETPLAN % "{}, a: {match: {macaddress: '52:54:00:00:00:01'}, set-name: a, optional: true}", "be optional"),
        (NETPLAN % "{addresses: [192.168.10.11/24]}", "p1 already has the address"),
        (NETPLAN % "5", "must be a mapping"),
        (NETPLAN % "{routes: [default]}", "must be a mapping"),
        (NETPLAN % "{auth: {password: x}}", "is a secret"),
        (NETPLAN % "{renderer: NetworkManager}", "only with systemd-networkd"),
        ("machineNetwork: {netplan: {network: {}}}", "must not have the key network"),
        ("extraNetworks: [{subnet: 10.96.0.0/24, address: 10.96.0.5, interface: ens2}]", "overlaps 10.96.0.0/16"),
        (
            "operatingSystem: {disks: [{device: /dev/a, mountPoint: /srv/a}, {device: /dev/a, mountPoint: /srv/b}]}",
            "another disk",
        ),
        ("operatingSystem: {disks: [{device: /dev/a, mountPoint: /var/lib/etcd}]}", "no service of this worker"),
        ("operatingSystem: {disks: [{device: /dev/a, mountPoint: /var/lib/kubelet/pods}]}", "would hide or expose"),
    ],
)
def test_an_error_has_its_place(entry: str, message: str, tmp_path: Path) -> None:
    [(line, _, problem, _)] = errors(tmp_path, cluster(node(entry)))
    assert line == 8 and message in problem
