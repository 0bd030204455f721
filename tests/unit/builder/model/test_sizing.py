"""Settings that depend on the number of workers: their values, in rendered files and in the documentation."""

import re
from collections import Counter
from dataclasses import replace
from ipaddress import ip_network
from typing import Any

import pytest
import yaml

from nodebake.builder.model import distribution, sizing
from nodebake.builder.model.cluster import SCALES, Cluster, Node, Role, scale_of
from tests.support import samples
from tests.support.machines.layout import payload
from tests.support.manual import runbook

SIZES = runbook.section("cluster-sizing")


def of_size(workers: int) -> Cluster:
    """Return a cluster with the settings for this number of workers. It has only a few nodes."""
    return replace(samples.ha(), scale=scale_of(workers))


def text(cluster: Cluster, role: Role, path: str) -> str:
    (data,) = (file.data for file in payload(cluster, role) if file.path == path)
    assert data is not None
    return data.decode()


def flags(cluster: Cluster, unit: str) -> dict[str, str]:
    return dict(re.findall(r"--([a-z-]+)=(\S+)", text(cluster, "control-plane", f"/etc/systemd/system/{unit}.service")))


def config(cluster: Cluster, name: str) -> Any:
    return yaml.safe_load(text(cluster, "control-plane", f"/etc/kubernetes/{name}.yaml"))


@pytest.mark.parametrize(
    ("workers", "reading", "writing"),
    [(1, 400, 200), (100, 400, 200), (101, 1500, 500), (1000, 1500, 500), (1001, 3000, 1000), (5000, 3000, 1000)],
)
def test_limits_of_an_api_server_grow_in_steps(workers: int, reading: int, writing: int) -> None:
    limits = flags(of_size(workers), "kube-apiserver")
    assert (limits["max-requests-inflight"], limits["max-mutating-requests-inflight"]) == (str(reading), str(writing))


@pytest.mark.parametrize(
    ("nodes", "replicas", "memory"),
    [(1, 1, 170), (2, 2, 170), (32, 2, 170), (33, 3, 170), (1000, 63, 210), (5005, 313, 760)],
)
def test_coredns_grows_with_the_nodes(nodes: int, replicas: int, memory: int) -> None:
    assert (sizing.dns_replicas(nodes), sizing.dns_memory(nodes * 100)) == (replicas, memory)


@pytest.mark.parametrize("workers", SCALES)
def test_constant_settings_are_in_the_rendered_files(workers: int) -> None:
    cluster = of_size(workers)
    manager = flags(cluster, "kube-controller-manager")
    etcd = flags(cluster, "etcd")
    assert (manager["kube-api-qps"], manager["kube-api-burst"]) == ("200", "400")
    scheduler = config(cluster, "scheduler")["clientConnection"]
    assert (scheduler["qps"], scheduler["burst"]) == (200, 400)
    assert (etcd["quota-backend-bytes"], etcd["auto-compaction-retention"]) == (str(8 * 1024**3), "8h")
    assert flags(cluster, "kube-apiserver")["etcd-compaction-interval"] == "300s"
    kubelet = config(cluster, "kubelet")
    assert (kubelet["nodeLeaseDurationSeconds"], kubelet["nodeStatusReportFrequency"]) == (40, "300s")
    conntrack = config(cluster, "kube-proxy")["conntrack"]
    assert (conntrack["maxPerCore"], conntrack["min"]) == (32 * 1024, 128 * 1024)


def test_the_documentation_has_what_the_kubelet_reserves() -> None:
    kubelet = config(samples.ha(), "kubelet")
    reserved = (kubelet["kubeReserved"], kubelet["systemReserved"])
    cpus = sum(int(entry["cpu"].removesuffix("m")) for entry in reserved) / 1000
    amounts = [*(entry["memory"] for entry in reserved), kubelet["evictionHard"]["memory.available"]]
    memory = sum(int(amount.removesuffix("Mi")) for amount in amounts)
    assert f"{cpus} CPUs and {memory} MiB" in SIZES


def test_loads() -> None:
    """5,000 Nodes of 15 kB every 5 min, each sent to 5,000 watchers."""
    assert sizing.watch_events(5000) == pytest.approx(5000 / 300 * 5000)
    assert sizing.watch_bytes(5000) == pytest.approx(1.25e9)


@pytest.mark.parametrize("nodes", [1, 2, 256, 257, 5005])
def test_pod_prefix_is_the_smallest_that_has_room(nodes: int) -> None:
    prefix = sizing.pod_prefix(nodes, 24)
    assert 2 ** (24 - prefix) >= nodes
    assert prefix == 24 or 2 ** (24 - prefix - 1) < nodes
    assert ip_network((0, prefix)).prefixlen == prefix


def test_downloads_of_many_machines_are_spread() -> None:
    """The period grows in steps, so that one more machine seldom changes the artifacts of the others."""
    size = 117_500_000  # one second of the server
    assert [sizing.fetch_window_s(machines, size) for machines in (1, 100, 101, 200, 201)] == [0, 0, 200, 200, 400]
    assert sizing.fetch_window_s(5005, size) == 900, (
        "limited, because a machine that is replaced later waits just as long"
    )
    assert len({sizing.spread_count(machines) for machines in range(101, 5006)}) == 6


def test_workers_start_their_downloads_evenly_spread() -> None:
    nodes = [samples.node(f"worker-{i}", "worker", 1)._replace(media="thin") for i in range(5000)]
    planes = [node._replace(media="thin") for node in samples.ha().control_planes]
    cluster = samples.ha(nodes=(*planes, *nodes), payload_server="http://10.0.0.1")

    def after(node: Node) -> int:
        download = distribution.fetch(cluster, node, size=181_000_000)
        assert download is not None
        return download.after

    times = [after(node) for node in nodes]
    assert {after(node) for node in planes} == {0}, "workers wait for them"
    assert max(Counter(times).values()) < 20 and max(times) < 900, "the average is 5.6 in each second"
    per_period = Counter(time // 90 for time in times)
    assert all(400 < count < 600 for count in per_period.values()) and len(per_period) == 10
    assert after(nodes[17]) == times[17] == after(nodes[17]._replace(serial="X"))
