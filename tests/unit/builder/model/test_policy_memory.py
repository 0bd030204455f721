"""Test the memory that nodes reserve to enforce network policies, and the warnings if it is too small."""

import re
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest
import yaml

from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.host.systemd import Unit
from nodebake.agent.status import addons
from nodebake.builder.clusterfile import validation
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.render.settings import with_fields
from nodebake.protocol import paths
from nodebake.protocol.machine.daemons import NETWORK_POLICIES
from tests.support import samples
from tests.support.machines.layout import payload

KUBELET = "/etc/kubernetes/kubelet.yaml"


def load(folder: Path, workers: int, line: str = "", pool: str = "") -> Cluster:
    file = folder / "site.yaml"
    file.write_text(f"""apiVersion: nodebake/v1
name: site
networking: {{podSubnet: 10.128.0.0/11}}
machineNetwork: {{subnet: 172.16.0.0/16}}
pools:
  - {{name: control, role: control-plane, count: 5, firstAddress: 172.16.0.11}}
  - {{name: worker, role: worker, count: {workers}, firstAddress: 172.16.8.1, {pool}}}
{line}
""")
    return validation.load(file, now=datetime.now(UTC))


def warning(cluster: Cluster) -> str:
    return "".join(text for _, text, _ in cluster.warnings if "all pods in memory" in text)


def kubelet_file(cluster: Cluster) -> bytes:
    return next(file.data or b"" for file in payload(cluster, "worker") if file.path == KUBELET)


@pytest.mark.parametrize(
    ("workers", "line", "memory", "warns"),
    [
        (100, "", "256Mi", False),
        (100, "kubelet: {maxPods: 250}", "256Mi", True),
        (101, "", "640Mi", False),
        (1000, "", "640Mi", True),
        (1000, "kubelet: {maxPods: 30}", "640Mi", False),
        (1000, "kubelet: {config: {kubeReserved: 5}}", "640Mi", True),
        (1001, "", "2176Mi", False),
        (1001, "kubelet: {maxPods: 10}", "832Mi", False),
        (1001, "addons: {networkPolicy: false}", "256Mi", False),
    ],
)
def test_reservation_and_warning_follow_the_pods(
    tmp_path: Path, workers: int, line: str, memory: str, warns: bool
) -> None:
    cluster = load(tmp_path, workers, line)
    assert yaml.safe_load(kubelet_file(cluster))["kubeReserved"]["memory"] == memory
    assert bool(warning(cluster)) == warns


def test_the_printed_line_ends_the_warning_unless_a_pool_overrides_it(tmp_path: Path) -> None:
    [setting] = re.findall(r"Add (.*) to kubelet.config", warning(load(tmp_path, 500)))
    line = f"kubelet: {{config: {{{setting}}}}}"
    assert not warning(load(tmp_path, 500, line))
    assert "reserves 0.5G" in warning(load(tmp_path, 500, line, "kubelet: {config: {kubeReserved: {memory: 0.5G}}}"))


@pytest.mark.parametrize(
    ("scale", "fields", "warns"),
    [
        (100, "", True),
        (5000, "", False),
        (100, '{"kubeReserved": {"cpu": "1", "memory": "2e9"}}', False),
        (100, '{"kubeReserved": {"cpu": "1"}, "systemReserved": {"memory": "2Gi"}}', True),
        (5000, '{"kubeReserved": {"memory": "1000000000"}}', True),
    ],
)
def test_status_compares_the_real_use_with_the_reservation(
    tmp_path: Path, scale: int, fields: str, warns: bool
) -> None:
    system = System(tmp_path)
    drop_in = with_fields("kind: KubeletConfiguration\n", fields)
    write_atomic(system.path(KUBELET), kubelet_file(replace(samples.ha(), scale=scale, network_policy=True)))
    write_atomic(system.path("/etc/kubernetes/kubelet.conf.d/20-cluster-file.conf"), drop_in)
    write_atomic(system.path(paths.ADDON_LIST), "networkPolicy nodebake-policies\n")
    write_atomic(system.path(f"/sys/fs/cgroup/system.slice/{NETWORK_POLICIES}/memory.stat"), f"anon {1805 << 20}\n")
    [addon] = addons.check_all(system, [Unit(NETWORK_POLICIES, "active", "", 0, None, None)], has_api=False)
    assert addon.needs_attention == ("uses 1805 MiB" in addon.state) == warns
