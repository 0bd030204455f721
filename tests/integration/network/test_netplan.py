"""Check network settings with Debian's netplan, as a build does."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from nodebake.builder.checks import netplan
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.debian import packages
from nodebake.builder.sources.debian.tools import Tools
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.progress import Lines
from nodebake.builder.util.statefile import StateFile
from tests.conftest import REMEMBERED
from tests.support import samples
from tests.support.builder.cluster_files import load, merged
from tests.support.cache import TEST_CACHE

pytestmark = pytest.mark.built
TEXT = """\
apiVersion: nodebake/v1
name: hall
machineNetwork:
  subnet: 10.60.0.0/24
  gateway: 10.60.0.1
  interface: br-mgmt
  netplan:
    ethernets: {ens1f0: {mtu: 9000}, ens1f1: {mtu: 9000}}
    bonds:
      bond0: {interfaces: [ens1f0, ens1f1], mtu: 9000, parameters: {mode: 802.3ad, up-delay: 200}}
    vlans:
      mgmt: {id: 60, link: bond0, mtu: 1500}
      storage: {id: 61, link: bond0, mtu: 9000}
      guests: {id: 62, link: bond0}
    bridges:
      br-mgmt: {interfaces: [mgmt]}
pools:
  - name: control
    role: control-plane
    count: 3
    firstAddress: 10.60.0.11
    extraNetworks: [{subnet: 10.61.0.0/24, firstAddress: 10.61.0.11, interface: storage}]
    machineNetwork:
      netplan: {vlans: {storage: {routes: [{to: default, via: 10.61.0.1, metric: 200}]}}}
"""


@pytest.fixture(scope="module")
def tools() -> Iterator[Tools]:
    host = BuildHost(build=TEST_CACHE, progress=Lines(), choices=StateFile(REMEMBERED))
    wanted = netplan.request(samples.ha())
    with packages.unpacked(wanted.names, wanted.scope, wanted.arch, samples.ha(), host) as folder:
        yield Tools(folder, 0)


def check(text: str, tools: Tools, folder: Path) -> None:
    cluster = load(folder, text)
    netplan.check_machine(cluster, cluster.node("control-2"), tools, folder)


def test_the_settings_reach_networkd(tools: Tools, tmp_path: Path) -> None:
    check(TEXT, tools, tmp_path)
    expected = {
        "bond0.netdev": {"Mode=802.3ad", "UpDelaySec=200ms"},
        "mgmt.network": {"Bridge=br-mgmt", "MTUBytes=1500"},
        "guests.network": {"LinkLocalAddressing=no"},
        "br-mgmt.network": {"Address=10.60.0.12/24", "Gateway=10.60.0.1"},
        "storage.network": {"Address=10.61.0.12/24", "Metric=200", "MTUBytes=9000"},
    }
    for name, lines in expected.items():
        assert lines <= set((tmp_path / f"run/systemd/network/10-netplan-{name}").read_text().splitlines())


def test_ipv6_reaches_networkd(tools: Tools, tmp_path: Path) -> None:
    text = merged(
        TEXT.replace("count: 3", "count: 3\n    firstAddress6: fd00:60::11"),
        'networking: {ipv6: {podSubnet: "fd00:244::/56", serviceSubnet: "fd00:96::/112"}}',
        'machineNetwork: {ipv6: {subnet: "fd00:60::/64", gateway: "fe80::1"}}',
    )
    check(text, tools, tmp_path)
    lines = (tmp_path / "run/systemd/network/10-netplan-br-mgmt.network").read_text().splitlines()
    assert {"Address=fd00:60::12/64", "Gateway=fe80::1", "LinkLocalAddressing=ipv6", "IPv6AcceptRA=no"} <= set(lines)


@pytest.mark.parametrize(
    ("old", "new", "place", "message"),
    [
        ("up-delay", "updelay", "10:84", "unknown key 'updelay'"),
        ("802.3ad", "lacp", "10:75", "unknown bond mode 'lacp'"),
        ("ens1f1]", "ens1f2]", "10:36", "'ens1f2' is not defined"),
        ("id: 62, ", "", "14:15", "missing 'id'"),
        ("metric: 200", "metric: low", "24:82", "invalid unsigned int value 'low'"),
        (", metric: 200", "", "16:16", "Conflicting default route"),
    ],
)
def test_an_error_has_its_place(old: str, new: str, place: str, message: str, tools: Tools, tmp_path: Path) -> None:
    with pytest.raises(BakeError, match=message) as error:
        check(TEXT.replace(old, new), tools, tmp_path)
    assert f".yaml:{place}" in str(error.value.where)
