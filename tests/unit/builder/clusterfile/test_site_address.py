"""A site address, from the cluster file to the files of the machines and of the administrators."""

from pathlib import Path

import pytest
import yaml

from nodebake.builder.credentials import certificates, store
from nodebake.builder.render import overlays
from nodebake.builder.render.network import configuration
from nodebake.builder.report import firewall
from tests.support.builder.cluster_files import NOW, errors, load, merged

TEXT = """\
apiVersion: nodebake/v1
name: ship
machineNetwork: {subnet: 192.168.10.0/24, gateway: 10.10.0.1, interface: eno1}
kubernetes: {virtualIP: 10.10.0.9}
nodes:
  - {name: inside, role: worker, address: 192.168.10.21}
pools:
  - name: control
    role: control-plane
    count: 3
    firstAddress: 192.168.10.11
    extraNetworks: [{subnet: 10.10.0.0/23, firstAddress: 10.10.0.11}]
"""
DEFAULT = {"to": "0.0.0.0/0", "via": "10.10.0.1"}
SERVICES = {"to": "10.96.0.0/16", "via": "192.168.10.11"}
DROP_IN = "/etc/systemd/system/kube-proxy.service.d/nodebake-site.conf"


@pytest.mark.parametrize("interface", ["", ", interface: eno1"])
def test_only_machines_in_the_sites_network_get_its_gateway(tmp_path: Path, interface: str) -> None:
    cluster = load(tmp_path, TEXT.replace("10.10.0.11", f"10.10.0.11{interface}"))
    outside, inside = (configuration(cluster, cluster.node(name))["ethernets"] for name in ("control-2", "inside"))
    assert outside["eno1"]["addresses"] == ["192.168.10.12/24", "10.10.0.12/23"]
    assert outside["eno1"]["routes"] == [DEFAULT, SERVICES]
    assert inside["eno1"]["routes"] == [SERVICES]


def test_the_gateway_may_be_on_another_interface(tmp_path: Path) -> None:
    cluster = load(tmp_path, TEXT.replace("10.10.0.11", "10.10.0.11, interface: eno2"))
    cards = configuration(cluster, cluster.node("control-2"))["ethernets"]
    assert (cards["eno1"]["routes"], cards["eno2"]["routes"]) == ([SERVICES], [DEFAULT])


def test_dhcp_replaces_only_the_machines_own_address(tmp_path: Path) -> None:
    cluster = load(tmp_path, merged(TEXT, "machineNetwork: {netplan: {ethernets: {eno1: {dhcp4: true}}}}"))
    assert configuration(cluster, cluster.node("control-2"))["ethernets"]["eno1"]["addresses"] == ["10.10.0.12/23"]


def test_only_machines_with_a_site_address_open_their_node_ports(tmp_path: Path) -> None:
    cluster = load(tmp_path, TEXT)
    outside, inside = (
        {file.path: file.data or b"" for file in overlays.node_files(cluster, node, generated="a", install_by="b")}
        for node in map(cluster.node, ("control-2", "inside"))
    )
    assert DROP_IN in outside and DROP_IN not in inside
    assert b" 10.10.0.9/23\n" in outside["/etc/nodebake/keepalived-addresses.conf"]


def test_administrators_use_the_site_addresses_although_certificates_lack_them(tmp_path: Path) -> None:
    cluster = load(tmp_path, TEXT)
    secrets = store.open(tmp_path / "secrets", cluster, now=NOW)
    config = yaml.safe_load(certificates.admin_conf(cluster, secrets, "admin"))
    servers = [entry["cluster"]["server"] for entry in config["clusters"]]
    assert servers == [f"https://10.10.0.{number}:6443" for number in (9, 11, 12, 13)]
    assert "10.10.0.11-10.10.0.13" in firewall.address_groups(cluster)["control planes"]
    other = load(tmp_path, TEXT.replace("10.10.0.11", "10.10.0.51"))
    before, after = (certificates.for_node(each, each.node("control-1"), secrets) for each in (cluster, other))
    assert before == after


@pytest.mark.parametrize(
    ("old", "new", "line", "message"),
    [
        ("gateway: 10.10.0.1", "gateway: 10.20.0.1", 3, "gateway 10.20.0.1 is not in 192.168.10.0/24 or 10.10.0.0/23"),
        ("10.10.0.9", "10.20.0.9", 4, "virtualIP 10.20.0.9 is not in 192.168.10.0/24 or 10.10.0.0/23"),
        ("10.10.0.9", "10.10.0.12", 12, "virtualIP already has the address 10.10.0.12"),
        ("kubernetes:", "addons: {serviceAddresses: [10.10.0.12]}\nkubernetes:", 4, "contains 10.10.0.12 (control-2)"),
    ],
)
def test_a_mistake_gets_one_error(tmp_path: Path, old: str, new: str, line: int, message: str) -> None:
    [(actual_line, _, problem, _)] = errors(tmp_path, TEXT.replace(old, new))
    assert actual_line == line and message in problem


def test_a_virtual_ip_that_workers_need_stays_in_the_clusters_subnet(tmp_path: Path) -> None:
    site = "extraNetworks: [{subnet: 10.10.0.0/23, address: 10.10.0.5}]"
    text = TEXT.replace("role: worker", f"role: load-balancer, {site}")
    [(_, _, problem, _)] = errors(tmp_path, merged(text, "kubernetes: {loadBalancer: nodes}"))
    assert problem == "virtualIP 10.10.0.9 is not a host address in 192.168.10.0/24"
