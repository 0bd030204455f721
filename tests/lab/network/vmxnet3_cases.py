"""flanneld's offload setting on a machine whose eth0 is a VMXNET3. test_vmxnet3.py runs these cases."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.builder.cluster_files import SMALL, dual_stack, load, merged
from tests.support.builder.rendered import texts

PROGRAM = "/usr/local/lib/nodebake/disable-tunnel-offload"
INTERFACES = ("flannel.1", "flannel-v6.1", "eth0")


def shell(script: str) -> str:
    return subprocess.run(["sh", "-e"], input=script, stdout=subprocess.PIPE, text=True, check=True).stdout


def offloading(*interfaces: str) -> list[str]:
    return [name for name in interfaces if "tx-checksum-ip-generic: on" in shell(f"ethtool --show-offload {name}")]


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> str:
    cluster = load(tmp_path_factory.mktemp("cluster"), merged(SMALL, dual_stack(SMALL)))
    return texts(cluster, cluster.nodes[0])[PROGRAM]


@pytest.fixture(autouse=True)
def tunnels() -> Iterator[None]:
    """Create flannel's tunnels on a bridge, which hides the card's driver from them."""
    shell("""
        ip link add br0 up type bridge
        ip link set eth0 up master br0
        ip link add flannel.1 up type vxlan id 1 dev br0 dstport 8472
        ip link add flannel-v6.1 up type vxlan id 1 dev br0 dstport 8472 local fd00::1
    """)
    yield
    shell("ip link delete br0")


def test_only_the_tunnels_lose_their_offload(program: str) -> None:
    assert offloading(*INTERFACES) == list(INTERFACES)
    for _ in range(2):  # the tunnels outlast a restart of flanneld
        shell(program)
        assert offloading(*INTERFACES) == ["eth0"]


def test_the_driver_without_a_card_changes_nothing(program: str) -> None:
    card = Path("/sys/class/net/eth0/device").resolve()
    driver = (card / "driver").resolve()
    (driver / "unbind").write_text(card.name)
    shell(program)
    (driver / "bind").write_text(card.name)
    assert offloading(*INTERFACES) == list(INTERFACES)
