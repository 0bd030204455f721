"""The keys of the add-ons: defaults, and errors with their places."""

from __future__ import annotations

from pathlib import Path

import pytest

from nodebake.builder.model import addons
from tests.support.cluster_files import cluster, errors, load, node


@pytest.mark.parametrize(
    ("lines", "keys"),
    [
        ("", "networkPolicy metrics localStorage"),
        ("podNetwork: none", "metrics localStorage"),
        ("networkPolicy: false\nmetrics: false\nlocalStorage: false", ""),
        ("serviceAddresses: [192.168.10.200]\ningress: true", " ".join(addon.key for addon in addons.ALL)),
    ],
)
def test_one_line_switches_each_addon(tmp_path: Path, lines: str, keys: str) -> None:
    assert [addon.key for addon in addons.enabled(load(tmp_path, cluster(lines)))] == keys.split()


def test_addresses_are_ranges_networks_or_single(tmp_path: Path) -> None:
    text = cluster("serviceAddresses: [192.168.10.200-192.168.10.220, 192.168.10.64/30, 192.168.10.70]")
    ranges = load(tmp_path, text).service_addresses
    assert [(first.packed[3], last.packed[3]) for first, last in ranges] == [(200, 220), (64, 67), (70, 70)]


@pytest.mark.parametrize(
    ("lines", "column", "message"),
    [
        ("serviceAddresses: [192.168.11.1-192.168.11.9]", 20, "not within a network of the nodes"),
        ("serviceAddresses: [192.168.10.250-192.168.10.255]", 20, "not within a network of the nodes"),
        ("serviceAddresses: [192.168.10.20-192.168.10.21]", 20, "contains 192.168.10.21 (w1)"),
        ("serviceAddresses: [192.168.10.1]", 20, "(the gateway)"),
        ("serviceAddresses: [192.168.10.2]", 20, "(a time server)"),
        ("serviceAddresses: [192.168.10.9]\nvirtualIP: 192.168.10.9", 20, "(virtualIP)"),
        ("serviceAddresses: [192.168.10.64/30, 192.168.10.67]", 38, "overlaps 192.168.10.64-192.168.10.67"),
        ("serviceAddresses: [192.168.10.99-192.168.10.90]", 20, "ends before it begins"),
        ("serviceAddresses: [192.168.10.90-99]", 20, "not an IPv4 address"),
        ("ingress: true", 10, "gets no address"),
        ("networkPolicy: true\npodNetwork: none", 16, "needs podNetwork: flannel"),
        ("localStorage: true", 15, "neither a path nor false"),
        ("localStorage: /etc", 15, "would hide or expose"),
        ("storageClasses: [local-path]", 18, "is the StorageClass of localStorage"),
        (node("volumes: [{name: v, size: 1Gi, path: /srv}]") + "\nstorageClasses: [a]", 88, "contains /srv/volumes"),
    ],
)
def test_mistakes_have_a_place_and_a_remedy(tmp_path: Path, lines: str, column: int, message: str) -> None:
    network = "subnet: 192.168.10.0/24, interface: eno1, gateway: 192.168.10.1, ntp: [192.168.10.2]"
    [(*place, problem, remedy)] = errors(tmp_path, cluster(lines, network=network))
    assert place == [8, column] and message in problem and remedy
