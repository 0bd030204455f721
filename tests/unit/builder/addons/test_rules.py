"""The keys of the add-ons: defaults, and errors with their places."""

from pathlib import Path

import pytest

from nodebake.builder import addons
from tests.support.builder.cluster_files import cluster, errors, load, node


@pytest.mark.parametrize(
    ("lines", "keys"),
    [
        ("", "networkPolicy metricsServer localStorage"),
        ("networking: {podNetwork: none}", "metricsServer localStorage"),
        ("addons: {networkPolicy: false, metricsServer: false, localStorage: false}", ""),
        ("addons: {serviceAddresses: [192.168.10.200], ingress: true}", " ".join(addon.key for addon in addons.ALL)),
    ],
)
def test_one_line_switches_each_addon(tmp_path: Path, lines: str, keys: str) -> None:
    assert [addon.key for addon in addons.enabled(load(tmp_path, cluster(lines)))] == keys.split()


def test_addresses_are_ranges_networks_or_single(tmp_path: Path) -> None:
    text = cluster("addons: {serviceAddresses: [192.168.10.200-192.168.10.220, 192.168.10.64/30, 192.168.10.70]}")
    ranges = load(tmp_path, text).service_addresses
    assert [(first.packed[3], last.packed[3]) for first, last in ranges] == [(200, 220), (64, 67), (70, 70)]


@pytest.mark.parametrize(
    ("lines", "column", "message"),
    [
        ("addons: {serviceAddresses: [192.168.11.1-192.168.11.9]}", 29, "not within a network of the nodes"),
        ("addons: {serviceAddresses: [192.168.10.250-192.168.10.255]}", 29, "not within a network of the nodes"),
        ("addons: {serviceAddresses: [192.168.10.20-192.168.10.21]}", 29, "contains 192.168.10.21 (w1)"),
        ("addons: {serviceAddresses: [192.168.10.1]}", 29, "(the gateway)"),
        ("addons: {serviceAddresses: [192.168.10.2]}", 29, "(a time server)"),
        ("addons: {serviceAddresses: [192.168.10.9]}\nkubernetes: {virtualIP: 192.168.10.9}", 29, "(virtualIP)"),
        ("addons: {serviceAddresses: [192.168.10.64/30, 192.168.10.67]}", 47, "overlaps 192.168.10.64-192.168.10.67"),
        ("addons: {serviceAddresses: [192.168.10.99-192.168.10.90]}", 29, "ends before it begins"),
        ("addons: {serviceAddresses: [192.168.10.90-99]}", 29, "not an IPv4 address"),
        ("addons: {ingress: true}", 19, "gets no address"),
        ("addons: {networkPolicy: true}\nnetworking: {podNetwork: none}", 25, "needs networking.podNetwork: flannel"),
        ("addons: {localStorage: true}", 24, "neither a path nor false"),
        ("addons: {localStorage: /etc}", 24, "would hide or expose"),
        ("addons: {storageClasses: [local-path]}", 27, "is the StorageClass of localStorage"),
        (
            node("volumes: [{name: v, size: 1Gi, path: /srv}]") + "\naddons: {storageClasses: [a]}",
            88,
            "contains /srv/volumes",
        ),
    ],
)
def test_mistakes_have_a_place_and_a_remedy(tmp_path: Path, lines: str, column: int, message: str) -> None:
    network = "subnet: 192.168.10.0/24, interface: eno1, gateway: 192.168.10.1, ntp: [192.168.10.2]"
    [(*place, problem, remedy)] = errors(tmp_path, cluster(lines, network=network))
    assert place == [8, column] and message in problem and remedy
