"""An update and its rollback remove the state files that the kubelet would refuse, and no others."""

import re
import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.cli import main as cli
from nodebake.agent.install import services
from nodebake.agent.install.artifact import Reason
from nodebake.protocol import paths
from nodebake.protocol.machine import kubelet_state, restarts
from tests.support.builder.cluster_files import cluster, load
from tests.support.builder.rendered import texts
from tests.support.kubernetes.manager_settings import CHANGES, STATIC_CPU, STATIC_MEMORY
from tests.support.machines.machine import Machine

CPU = f"{paths.KUBELET_DATA}/cpu_manager_state"
MEMORY = f"{paths.KUBELET_DATA}/memory_manager_state"
MAIN, DROP_IN = kubelet_state.CONFIGURATION


def files_of(folder: Path, fields: str) -> dict[str, str]:
    loaded = load(folder, cluster(f"kubelet: {{config: {{{fields}}}}}"))
    return texts(loaded, loaded.node("w1"))


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        *((old, new, [CPU if "cpu" in new else MEMORY]) for old, new in CHANGES),
        (STATIC_CPU, f"{STATIC_CPU}, reservedSystemCPUs: 0-1", [CPU]),
        (STATIC_CPU, f"{STATIC_CPU}, kubeReserved: {{cpu: '2'}}", [CPU]),
        (STATIC_CPU, f"{STATIC_CPU}, kubeReserved: {{memory: 1Gi}}, cpuManagerReconcilePeriod: 5s", []),
        (STATIC_MEMORY % "712Mi", STATIC_MEMORY % "712Mi" + ", serializeImagePulls: false", []),
        ("", "cpuManagerPolicy: none, reservedSystemCPUs: 0-1", []),
    ],
)
def test_only_outdated_state_drains_a_node(tmp_path: Path, old: str, new: str, expected: list[str]) -> None:
    before = files_of(tmp_path, old)
    after = files_of(tmp_path, new)
    assert kubelet_state.outdated(before, after) == kubelet_state.outdated(after, before) == expected
    same = {paths.VERSIONS: '{"kubernetes": "v1.37.0", "runc": "v1"}', paths.NODE_JSON: '{"role": "worker"}'}
    contents = [{path: restarts.Content(text) for path, text in (files | same).items()} for files in (before, after)]
    assert restarts.impact(*contents).needs_drain == bool(expected)


def test_an_update_and_its_rollback_stop_the_kubelet_and_remove_its_state(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = Mock()
    monkeypatch.setattr(services, "run", run)
    monkeypatch.setattr("nodebake.agent.install.main.services.remove_kubelet_state", services.remove_kubelet_state)
    assert machine.install(machine.artifact("a", {MAIN: "maxPods: 9\n"})) == 0
    machine.write(CPU, "none")
    machine.write(MEMORY, "None")
    update = machine.artifact("b", {MAIN: "maxPods: 9\n", DROP_IN: f"{STATIC_CPU}\n"})
    assert machine.install(update, Reason.UPDATE) == 0
    assert not machine.path(CPU).exists() and machine.path(MEMORY).exists()
    machine.write(CPU, "static")
    assert cli.main(["install", "--reason=rollback"]) == 0
    assert not machine.path(CPU).exists() and machine.path(MEMORY).exists()
    assert [call.args[0] for call in run.call_args_list] == [["systemctl", "stop", "kubelet.service"]] * 2


@pytest.mark.parametrize("has_containers", [False, True])
def test_the_state_of_an_earlier_boot_is_removed(tmp_path: Path, has_containers: bool) -> None:
    unit = files_of(tmp_path, "")["/etc/systemd/system/kubelet.service"]
    [script] = re.findall(r"ExecStartPre=/bin/sh -c '([^']*)'", unit)
    names = {"cpu_manager_state", "memory_manager_state", "dra_manager_state"}
    data = tmp_path / "var/lib/kubelet"
    data.mkdir(parents=True)
    for name in names:
        (data / name).touch()
    if has_containers:
        (tmp_path / "run/containerd/io.containerd.runtime.v2.task/k8s.io").mkdir(parents=True)
    subprocess.run(["sh", "-c", script.replace(" /", " ./")], cwd=tmp_path, check=True)
    assert {path.name for path in data.iterdir()} == (names if has_containers else {"dra_manager_state"})
