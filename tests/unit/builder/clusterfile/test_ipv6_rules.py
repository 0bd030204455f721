"""Read, break and change the cluster file of the how-to for dual stack."""

from dataclasses import fields
from ipaddress import IPv6Address
from pathlib import Path
from textwrap import dedent

import pytest
from cryptography import x509

from nodebake.builder.artifacts import payload
from nodebake.builder.artifacts.node import inventory_document
from nodebake.builder.checks import changes
from nodebake.builder.credentials import certificates, store
from nodebake.builder.lab.rehearsal.miniature import derive
from nodebake.builder.model.history import History
from nodebake.builder.render import network
from nodebake.builder.report import firewall
from nodebake.builder.site import facts
from nodebake.builder.site.history import recorded
from nodebake.builder.util.errors import BakeErrors
from nodebake.protocol import versions
from nodebake.protocol.updates.facts import Topic, between, describe
from tests.support.builder.build_host import FILE, Host
from tests.support.builder.cluster_files import NOW, SMALL, dual_stack, errors, load, merged
from tests.support.builder.rendered import texts
from tests.support.manual import runbook

TEXT = dedent(runbook.section("use-dual-stack").partition("```yaml\n")[2].partition("```")[0])
POOL = 'firstAddress6: "fd00:10::21"'
ELSEWHERE = 'firstAddress6: "fd00:11::21", machineNetwork: {ipv6: {subnet: "fd00:11::/64"}}'


@pytest.mark.parametrize(
    ("old", "new", "line", "message"),
    [
        ("192.168.10.0/24", "fd00:10::/64", 6, "IPv6-only clusters are not supported"),
        ("address: 192.168.10.11, ", "", 9, "IPv6-only clusters are not supported"),
        ("firstAddress: 192.168.10.21, ", "", 11, "IPv6-only clusters are not supported"),
        ("ipv6: {podSubnet", "dnsDomain: a #", 7, "not dual-stack"),
        ("ipv6: {subnet", "#", 6, "has no IPv6 subnet"),
        ("/56", "/40", 4, "from /48 to /64"),
        ("/56", "/63", 4, "Use /62 or wider"),
        ("/112", "", 4, "not an IPv6 network"),
        ("fd00:96::", "fd00:96::1", 4, "Write fd00:96::/112"),
        ("fd00:96::", "fd00:244::", 4, "overlaps podSubnet"),
        ("fd00:96::", "fd00:10::", 7, "overlaps serviceSubnet"),
        ("fd00:244::", "fe80::", 4, "neither global"),
        ('10::1"', '11::1"', 7, "is not in fd00:10::/64"),
        ("::11", "::11%$(id)", 9, "not an IPv6 address"),
        ("::11", "::", 9, "needs a host address"),
        ("::11", "::1", 9, "the gateway already has"),
        ("::11", ":0::0023", 11, "control-1 already has"),
        ("::21", "::ffff:ffff:ffff:fffe", 11, "needs 3 consecutive"),
        (POOL, "", 11, "Set firstAddress6"),
        (POOL, ELSEWHERE, 11, "Set gateway"),
        (POOL, POOL + ", machineNetwork: {mtu: 1349}", 11, "at least 1350"),
        ("0/24", "0/24\n  interface: a\n  netplan: {ethernets: {a: {mtu: 1300}}}", 8, "at least 1350"),
        ("0/24", "0/24\n  interface: a\n  netplan: {ethernets: {a: {link-local: []}}}", 8, "needs a link-local"),
        ("nodes:", "operatingSystem: {kernelArgs: [ipv6.disable=1]}\nnodes:", 8, "needs IPv6"),
        (POOL, POOL + ", operatingSystem: {sysctls: {net.ipv6.conf.all.forwarding: 0}}", 11, "needs 1"),
        (
            "pools:\n  - {name: worker, role: worker",
            "kubernetes: {etcd: {topology: external}}\npools:\n  - {name: e, role: etcd",
            12,
            "stay on IPv4",
        ),
    ],
)
def test_a_mistake_gets_one_error(tmp_path: Path, old: str, new: str, line: int, message: str) -> None:
    [(actual_line, _, problem, remedy)] = errors(tmp_path, TEXT.replace(old, new))
    assert actual_line == line and message in f"{problem} {remedy}"


def test_addresses_are_canonical_in_all_files(tmp_path: Path) -> None:
    cluster = load(tmp_path, TEXT.replace("fd00:10::11", "FD00:0010:0::11"))
    plane = cluster.nodes[0]
    secrets = store.open(tmp_path / "secrets", cluster, now=NOW)
    assert inventory_document(cluster, secrets, 1)["kubelets"][0]["addresses"] == ["192.168.10.11", "fd00:10::11"]
    [pem] = [file.data for file in certificates.for_node(cluster, plane, secrets) if "/kube-apiserver.crt" in file.path]
    names = x509.load_pem_x509_certificate(pem or b"").extensions.get_extension_for_class(x509.SubjectAlternativeName)
    assert IPv6Address("fd00:10::11") in names.value.get_values_for_type(x509.IPAddress)
    assert firewall.address_groups(cluster)["workers"][1] == "fd00:10::21-fd00:10::23"


@pytest.mark.slow
def test_a_rehearsal_is_dual_stack_too(tmp_path: Path) -> None:
    small = derive(load(tmp_path, TEXT))
    [worker] = small.workers
    device = network.configuration(small.payload_view, worker)["ethernets"]["eth0"]
    assert device["addresses"][1] == "fd00:10::21/64" and device["link-local"] == ["ipv6"]
    assert device["routes"][1] == {"to": "::/0", "via": "fd00:10::1"}
    files = texts(small, worker)
    assert "NODE_IP6='fd00:10::21'" in files["/etc/nodebake/node.env"]
    assert "--node-ip=${NODE_IP},${NODE_IP6} " in files["/etc/systemd/system/kubelet.service"]


@pytest.mark.parametrize(
    ("before", "after", "message"),
    [
        (SMALL, merged(SMALL, dual_stack(SMALL)), "networking.ipv6"),
        (merged(SMALL, dual_stack(SMALL)), SMALL, "networking.ipv6"),
        (TEXT, TEXT.replace("/56", "/48"), "networking.ipv6"),
        (TEXT, TEXT.replace("::11", "::12"), "IPv6 address of control-1"),
    ],
    ids=["add", "remove", "widen", "address"],
)
def test_a_running_cluster_refuses_the_change(tmp_path: Path, before: str, after: str, message: str) -> None:
    old, new = (load(tmp_path, text) for text in (before, after))
    history = History().extended(changes.restricted_values(old, b""))
    with pytest.raises(BakeErrors) as caught:
        changes.check(new, history, changes.restricted_values(new, b""), ())
    [error] = caught.value.errors
    assert message in error.problem
    changes.check(new, history, changes.restricted_values(new, b""), str(error.remedy).split("accept=")[1].split(","))
    if old.ipv6 != new.ipv6:
        assert versions.fixed_setting_refusal(payload.versions(old), payload.versions(new), ())


@pytest.mark.slow
def test_the_plan_shows_a_new_gateway(tmp_path: Path) -> None:
    host = Host(tmp_path)
    for gateway in ("fd00:10::1", "fe80::1"):
        file = host.file("dual.yaml", TEXT.replace('"fd00:10::1"', f'"{gateway}"'))
        host.build(file)
        declared = facts.declared(host.create_build(file))
        assert declared[Topic.ADDRESSES]["worker-2"] == f"192.168.10.22/24 fd00:10::22/64 via {gateway}"
        assert declared[Topic.MACHINES]["worker-1"] == declared[Topic.MACHINES]["worker-2"]


@pytest.mark.slow
def test_the_plan_of_an_older_site_shows_only_the_new_settings_that_it_uses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = Host(tmp_path)
    newer = ("ipv6", "absent_architectures", "monitoring_namespace")
    with monkeypatch.context() as patch:
        patch.setattr(facts, "fields", lambda cluster: [field for field in fields(cluster) if field.name not in newer])
        host.build(host.file("ha.yaml", FILE))
    history = recorded(host.record(host.file("ha.yaml", merged(FILE, "monitoring: {namespace: watch}"))))
    assert "added settings: monitoring namespace (watch)" in describe(between(history.parent.facts, history.facts))
    assert changes.Restricted.IPV6 not in history.facts
