"""Routes and extra networks, from the cluster file to netplan."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from nodebake.builder.render.network import node_file
from tests.support import samples
from tests.support.cluster_files import cluster, errors, load, node

POOL = """\
pools:
- name: s
  role: worker
  count: 2
  firstAddress: 192.168.10.31
  machineNetwork:
    links: [{name: eno1}, {name: eno2}]
    bond: 802.3ad
    vlan: 20
    routes: [{to: 10.50.0.0/16, via: 192.168.10.254}]
  extraNetworks:
  - {subnet: 10.30.0.0/24, firstAddress: 10.30.0.31, interface: ens2, mtu: 9000}
  - {subnet: 10.40.0.0/24, firstAddress: 10.40.0.31, vlan: 40, routes: [{to: 10.60.0.0/16, via: 10.40.0.1}]}"""
GENERATOR = "/usr/libexec/netplan/generate"
EXTRA = "extraNetworks: [{subnet: 10.30.0.0/24, "


@pytest.mark.needs(GENERATOR)
def test_netplan_accepts_the_file_of_an_update(tmp_path: Path) -> None:
    loaded = load(tmp_path, cluster(POOL))
    file = tmp_path / "etc/netplan/50-cloud-init.yaml"
    file.parent.mkdir(parents=True)
    file.write_bytes(node_file(loaded, loaded.node("s-2")).data or b"")
    subprocess.run([GENERATOR, "--root-dir", tmp_path], check=True)
    expected = {
        "eno2": {"Bond=bond0"},
        "bond0": {"VLAN=vlan20", "VLAN=vlan40"},
        "vlan20": {"Address=192.168.10.32/24", "Destination=10.50.0.0/16", "Gateway=192.168.10.254"},
        "vlan40": {"Address=10.40.0.32/24", "Destination=10.60.0.0/16"},
        "ens2": {"Address=10.30.0.32/24", "MTUBytes=9000"},
    }
    for device, lines in expected.items():
        assert lines <= set((tmp_path / f"run/systemd/network/10-netplan-{device}.network").read_text().splitlines())


def test_other_control_planes_do_not_change_a_machines_network() -> None:
    worker = samples.ha().workers[0]
    assert node_file(samples.ha(), worker) == node_file(samples.ha(nodes=samples.ha().nodes[1:]), worker)


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        ("machineNetwork: {routes: [{to: 10.50.0.0/16, via: 10.1.1.1}]}", "not a host address in 192.168.10.0/24"),
        ("machineNetwork: {routes: [{to: 10.244.1.0/24, via: 192.168.10.1}]}", "is in podSubnet"),
        (EXTRA + "vlan: 3}]", "needs address"),
        (EXTRA + "address: 10.31.0.1, vlan: 3}]", "does not have them"),
        (EXTRA + "address: 10.30.0.1}]", "neither a card nor a VLAN"),
        (EXTRA + "address: 10.30.0.1, interface: eno1}]", "already in use"),
        (EXTRA + "address: 10.30.0.1, vlan: 3, mtu: 9000}]", "larger mtu"),
        (EXTRA + "address: 10.30.0.1, vlan: 3}], machineNetwork: {vlan: 3}", "already has the VLAN 3"),
        (EXTRA + "address: 10.30.0.1, links: [{name: a}, {name: b}]}]", "need a bond"),
        ("extraNetworks: [{subnet: 10.96.0.0/24, address: 10.96.0.5, vlan: 3}]", "overlaps 10.96.0.0/16"),
        (
            "operatingSystem: {disks: [{device: /dev/a, mountPoint: /srv/a}, {device: /dev/a, mountPoint: /srv/b}]}",
            "another disk",
        ),
    ],
)
def test_an_error_has_its_place(entry: str, message: str, tmp_path: Path) -> None:
    [(line, _, problem, _)] = errors(tmp_path, cluster(node(entry)))
    assert line == 8 and message in problem
