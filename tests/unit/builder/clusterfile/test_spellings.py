"""A value with one meaning gives the same cluster in any usual spelling. A refusal gives the true reason."""

from dataclasses import replace

import pytest

from nodebake.builder.clusterfile import locations
from tests.support.builder.cluster_files import cluster, errors, load, node

HASH = "$6$example$" + "a" * 86
USER = f"access: {{machineUsers: [{{name: %s, passwordHash: '{HASH}'}}]}}"
VOLUME = "\naddons: {storageClasses: [fast]}"
MACS = (
    "0200.0012.ab0b",
    "0200-0012-AB0B",
    "020000-12ab0b",
    "02000012AB0B",
    "02-00-00-12-AB-0B",
    "02 00 00 12 AB 0B",
    "2:0:0:12:ab:b",
)
NETPLAN = "machineNetwork: {netplan: {ethernets: {eno1: {match: {macaddress: %s}, set-name: eno1}}}}"
# Lines with a gap, the usual spelling, and other spellings
SPELLINGS = [
    (node("mac: %s"), "'02:00:00:12:ab:0b'", MACS),
    (node("mac: %s"), "'52:54:00:00:10:11'", ("52:54:00:00:10:11", "525400001011")),
    (node("mac: %s"), "'02:00:00:00:10:11'", ("020000001011",)),
    (node(NETPLAN), "'02:00:00:12:ab:0b'", ("0200.0012.ab0b",)),
    (node("serial: %s"), "'0123'", ("0123",)),
    (node("labels: {rack: %s}"), "'12'", ("12",)),
    (node("arch: %s"), "arm64", ("ARM64", "aarch64")),
    (node("machineNetwork: {mtu: %s}"), "9000", ("'9000'",)),
    (node("machineNetwork: {subnet: %s}"), "192.168.10.0/24", ("192.168.10.0/255.255.255.0",)),
    (node("machineNetwork: {search: [%s]}"), "corp.example", ("CORP.Example", "corp.example.")),
    (node("volumes: [{name: a, path: /srv/a, size: %s}]") + VOLUME, "0.5Ti", ("0.5TiB", "0.5 TiB")),
    (node("volumes: [{name: a, path: %s, size: 1G}]") + VOLUME, "/srv/a", ("/srv/a/",)),
    ("- {name: %s, role: worker, address: 192.168.10.99}", "x.corp.example", ("X.Corp.Example.",)),
    ("- {name: x, role: %s, address: 192.168.10.99}", "worker", ("Worker", "agent")),
    ("- {name: x, role: %s, address: 192.168.10.99}", "control-plane", ("master", "controlPlane", "control_plane")),
    ("- {name: x, role: worker, address: 192.168.10.99%s}", "", ("/24", "/255.255.255.0")),
    ("pools: [{name: gpu, role: worker, count: 2, firstAddress: 192.168.10.50%s}]", "", ("/24",)),
    (node("extraNetworks: [{subnet: 10.30.0.0/23, address: 10.30.0.5%s}]"), "", ("/23",)),
    ("pools: [{name: %s, role: worker, count: 2, firstAddress: 192.168.10.50, removed: [GPU-1]}]", "gpu", ("GPU",)),
    ("addons: {metricsServer: %s}", "false", ("False", "FALSE", "no", "Off", "'false'")),
    ("addons: {coreDNS: %s}", "true", ("True", "Yes", "on")),
    ("addons: {localStorage: %s}", "false", ("False", "no")),
    ("kubelet: {config: {serializeImagePulls: %s}}", "false", ("False",)),
    ("kubernetes: {controlPlaneEndpoint: '%s:6443'}", "api.example", ("API.Example.",)),
    ("kubernetes: {apiServer: {certSANs: ['*.%s']}}", "api.example", ("API.example",)),
    ("kubernetes: {version: %s}", "v1.36.8", ("1.36.8",)),
    ("registries: [{host: %s}]", "harbor.example:5000", ("Harbor.Example:5000",)),
    ("media: {payloadServer: '%s/Path'}", "http://files.example", ("HTTP://Files.Example",)),
    ("media: {installBy: %s}", "14d", ("14 days", "2W")),
    ("certificates: {caSubject: {country: %s}}", "'NO'", ("NO", "no")),
    ("operatingSystem: {files: [{path: /etc/a, source: a, permissions: %s}]}", "'0600'", ("0600", "0o600")),
]


@pytest.mark.parametrize(("lines", "usual", "others"), SPELLINGS)
def test_other_spellings_give_the_same_cluster(tmp_path, lines, usual, others):
    (tmp_path / "a").write_text("a\n")
    expected = replace(load(tmp_path, cluster(lines % usual)), warnings=())
    for other in others:
        assert replace(load(tmp_path, cluster(lines % other)), warnings=()) == expected, other


@pytest.mark.parametrize("name", ["first.last", "JSmith", "3rd-line", "_ops"])
def test_user_names_that_debian_allows(tmp_path, name):
    assert load(tmp_path, cluster(USER % name)).users[0].name == name


def test_an_administrator_is_no_account(tmp_path):
    assert load(tmp_path, cluster("access: {clusterAdmins: [operator, first.last]}")).admins == (
        "operator",
        "first.last",
    )


@pytest.mark.parametrize(
    ("lines", "reason"),
    [
        (USER % "ALL", "sudo would read ALL as an alias or keyword"),
        (USER % "Defaults", "sudo would read Defaults"),
        (USER % "Nobody", "is a system account"),
        (USER % "10.0.0.1", "does not support the user name"),
        ("access: {clusterAdmins: [a.rotation]}", "reserves the file name a.rotation.conf"),
        ("access: {consolePassword: $2y$05$abc}", "not a password hash of yescrypt ($y$) or SHA-512"),
        (node("mac: 200.12.ab0b"), "not a MAC address"),
        (node("mac: '02:00::12:ab:0b'"), "not a MAC address"),
        (node("labels: {Example.com/a: b}"), "has capital letters"),
        ("- {name: x, role: worker, address: 192.168.10.99/16}", "contradicts the subnet 192.168.10.0/24"),
        ("- {name: x, role: worker, address: 192.168.10.99/33}", "not an IPv4 address"),
        (node("extraNetworks: [{subnet: 10.30.0.0/23, address: 10.30.0.5/24}]"), "contradicts the subnet"),
        (node("labels: {a: }"), "has no value"),
        (node("machineNetwork: {gateway: 192.168.010.001}"), "has leading zeros"),
        ("images: ['Harbor.example/a:1']", "each spelling"),
        ("networking: {dnsDomain: \u212a.example}", "not a DNS name"),
    ],
)
def test_a_refusal_gives_the_true_reason(tmp_path, lines, reason):
    [(_, _, problem, _)] = errors(tmp_path, cluster(lines))
    assert reason in problem


def test_a_machine_in_capital_letters_has_its_place(tmp_path):
    load(tmp_path, cluster("- {name: GPU1, role: worker, address: 192.168.10.99}"))
    assert locations.parse(tmp_path / "c.yaml").entry_of("gpu1") == ("nodes", 4)
