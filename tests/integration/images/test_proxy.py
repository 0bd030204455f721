"""A proxy in the environment gets only containerd's pulls from outside. test_overlays.py has the API server's test."""

import re
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from nodebake.agent.etcd import client as etcd
from nodebake.agent.host.files import write_atomic
from nodebake.builder.render import overlays, registries
from nodebake.protocol import paths
from tests.support import samples
from tests.support.content_service import content
from tests.support.machines.layout import Layout, on_loopback
from tests.support.servers import Server, serving


@pytest.fixture
def proxy(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    with serving() as server:
        for name in ("HTTP_PROXY", "HTTPS_PROXY", "http_proxy", "https_proxy"):
            monkeypatch.setenv(name, server.url)
        monkeypatch.delenv("NO_PROXY", raising=False)
        monkeypatch.setenv("no_proxy", "site.invalid")
        monkeypatch.setattr(urllib.request, "_opener", None)  # it remembers the environment
        yield server


def test_the_agent_reads_etcds_metrics_directly(proxy: Server) -> None:
    with serving() as member:
        etcd.metrics(f"{member.url}/metrics")
    assert (member.paths(), proxy.paths()) == (["/metrics"], [])


def test_no_client_of_the_agent_takes_a_proxy_from_the_environment() -> None:
    client = re.compile(r"urlopen\(|build_opener\((?!\s*urllib.request.ProxyHandler\({}\))")
    assert [module for module in overlays.agent_modules() if client.search(module.read_text())] == []


@pytest.mark.needs("root")
def test_containerd_uses_the_proxy_only_for_outside_registries(
    binaries: Path, proxy: Server, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """Go never uses a proxy for loopback addresses, so the control plane has the address 0.0.0.0."""
    cluster = on_loopback(samples.single())
    [node] = cluster.nodes
    machine = Layout(tmp_path_factory.mktemp("p") / "m", cluster, node, binaries)
    hosts = registries.default_hosts(cluster, node)
    write_atomic(machine.path(hosts.path), machine.moved((hosts.data or b"").decode()))
    for file in map(machine.path, (hosts.path, "/etc/nodebake/cluster-addresses")):
        file.write_text(file.read_text().replace(str(node.address), "0.0.0.0"))  # noqa: S104
    write_atomic(machine.path(paths.KUBELET_CERTIFICATE), content.certificate(machine, "node").read_bytes())
    with machine.running("containerd.service") as containerd:
        containerd.until("containerd successfully booted")
        for registry in ("site.invalid", "outside.invalid"):
            crictl = [f"{binaries}/crictl", f"--config={machine.path('/etc/crictl.yaml')}"]
            socket = f"unix://{machine.root}/run/containerd/containerd.sock"
            subprocess.run([*crictl, "-r", socket, "-i", socket, "pull", f"{registry}/app:1"], timeout=120)
        assert "dial tcp 0.0.0.0:6444" in containerd.said
    assert set(proxy.paths()) == {"CONNECT outside.invalid:443"}
