"""A refusal names the real way out, and the file is valid after following it."""

import os
import re
from pathlib import Path

import pytest
import yaml

from nodebake.builder.clusterfile import validation
from nodebake.builder.commands import new
from nodebake.builder.render import network
from nodebake.builder.util.errors import BakeError, single_errors
from tests.support.builder.build_host import FILE, NOW
from tests.support.builder.cluster_files import cluster, errors, load, node

LOCAL = "subnet: 192.168.10.0/24, interface: eno1"
ROUTED = f"{LOCAL}, gateway: 192.168.10.1"
ISSUERS = "kubernetes: {apiServer: {authentication: {jwt: [{issuer: {url: 'https://192.168.10.2'}}, {issuer: {%s}}]}}}"


@pytest.mark.parametrize(
    ("settings", "lines"),
    [
        (f"{ROUTED}, nameservers: [10.96.4.53]", ""),
        (f"{ROUTED}, ntp: [10.244.0.123]", ""),
        (f"{LOCAL}, routes: [{{to: 10.96.4.0/24, via: 192.168.10.1}}]", ""),
        (LOCAL, node("extraNetworks: [{subnet: 10.96.4.0/24, address: 10.96.4.9}]")),
    ],
)
def test_a_site_that_uses_a_range_of_the_cluster_gets_another_range(tmp_path: Path, settings: str, lines: str) -> None:
    [(*_, remedy)] = errors(tmp_path, cluster(lines, network=settings))
    [(key, example)] = re.findall(r"set networking\.(\w+) .* such as (\S+/16)", remedy)
    load(tmp_path, cluster(lines, f"networking: {{{key}: {example}}}", network=settings))


def test_a_new_site_avoids_the_addresses_of_its_servers(tmp_path: Path) -> None:
    servers = "10.96.4.53,10.244.0.1,172.20.0.1"
    new.create_site(tmp_path, {"name": "a", "subnet": "192.168.10.0/24", "gateway": "192.168.10.1", "ntp": servers})
    networking = yaml.safe_load((tmp_path / "a.yaml").read_text())["networking"]
    assert networking == {"podSubnet": "172.21.0.0/16", "serviceSubnet": "172.22.0.0/16"}


@pytest.mark.parametrize("router", ["gateway: 192.168.10.1", "routes: [{to: 10.50.0.0/16, via: 192.168.10.1}]"])
@pytest.mark.parametrize("interface", ["", ", interface: ens3"])
def test_a_router_outside_the_subnet_needs_on_link(tmp_path: Path, router: str, interface: str) -> None:
    subnet = "subnet: 192.168.10.8/29, ntp: [10.50.0.1]"
    [(*_, remedy)] = errors(tmp_path, cluster(workers=0, network=f"{subnet}{interface}, {router}"))
    loaded = load(tmp_path, cluster(workers=0, network=f"{subnet}, {remedy.partition('instead: ')[2]}"))
    [device] = network.configuration(loaded, loaded.nodes[0])["ethernets"].values()
    assert device["addresses"] == ["192.168.10.11/29"]
    assert device["routes"][0].items() >= {"via": "192.168.10.1", "on-link": True}.items()


@pytest.mark.parametrize(
    ("settings", "issuer", "problem"),
    [
        (ROUTED, "url: 'https://sso.corp.example/realms/k8s'", "OIDC issuer sso.corp.example: p1 has no nameservers"),
        (LOCAL, "url: 'https://10.9.0.2:8443'", "OIDC issuer 10.9.0.2: p1 has no gateway"),
        (LOCAL, "url: 'https://192.168.10.3', discoveryURL: 'https://10.9.0.2/a'", "OIDC issuer 10.9.0.2"),
    ],
)
def test_an_issuer_must_be_reachable(tmp_path: Path, settings: str, issuer: str, problem: str) -> None:
    [(line, _, message, _)] = errors(tmp_path, cluster(ISSUERS % issuer, network=settings))
    assert line == 8 and problem in message
    load(tmp_path, cluster(ISSUERS % issuer, network=f"{ROUTED}, nameservers: [192.168.10.2]"))


@pytest.mark.parametrize("host", ["10.96.0.77", "192.168.10.11", "127.0.0.1", "192.168.10.3"])
def test_only_the_discovery_url_counts_and_may_be_in_the_cluster(tmp_path: Path, host: str) -> None:
    loaded = load(tmp_path, cluster(ISSUERS % f"url: 'https://sso.corp.example', discoveryURL: 'https://{host}/a'"))
    assert not [warning for warning in loaded.warnings if "unreachable" in warning.name]


def test_an_unreachable_trace_collector_is_a_warning(tmp_path: Path) -> None:
    kubelet = node("kubelet: {config: {tracing: {endpoint: 'a.example:4317'}}}")
    etcd = "kubernetes: {etcd: {extraArgs: {distributed-tracing-address: '10.9.0.2:4317'}}}"
    names = {warning.name for warning in load(tmp_path, cluster(kubelet, etcd)).warnings}
    assert names >= {"unreachable-server:a.example", "unreachable-server:10.9.0.2"}


@pytest.mark.parametrize(
    "text",
    [
        "all:\n  hosts:\n    node1: {ansible_host: 10.0.0.1}\n  children: {etcd: {hosts: {node1: }}}\n",
        "[kube_control_plane]\nnode1 ansible_host=10.0.0.1\n\n[etcd:children]\nkube_control_plane\n",
        "---\nkube_version: 1.36.8\nkube_network_plugin: calico\nkube_config_dir: '{{ base }}/kubernetes'\n",
        "clusterName: a\nendpoint: https://10.0.0.1:6443\nnodes:\n  - &first {hostname: a, ipAddress: 10.0.0.1}\n",
        "apiVersion: kubeadm.k8s.io/v1beta4\nkind: InitConfiguration\n---\nkind: ClusterConfiguration\netcd: {}\n",
        "apiVersion: k0sctl.k0sproject.io/v1beta1\nkind: Cluster\nspec: {hosts: []}\n",
    ],
)
def test_the_file_of_another_installer_gets_one_error(tmp_path: Path, text: str) -> None:
    with pytest.raises(BakeError) as caught:
        load(tmp_path, text)
    [error] = single_errors(caught.value)
    assert "comparison.md#migrate-from-another-installer" in str(error)


def test_the_search_for_another_installers_file_leaves_a_pipe_unread() -> None:
    """As in `doit diff <(git show HEAD:cluster.yaml)`."""
    reader, writer = os.pipe()
    with os.fdopen(reader):
        with os.fdopen(writer, "w") as stream:
            stream.write(FILE)
        assert validation.load(Path(f"/dev/fd/{reader}"), now=NOW).name == "ha"
