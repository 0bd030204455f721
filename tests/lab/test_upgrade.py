"""Update six machines to the next minor version of Kubernetes, under load. The first run compiles the older version."""

from __future__ import annotations

import json
import re
import time
from datetime import UTC, datetime
from pathlib import Path

import pytest

from recipes.clusterfile import validation
from recipes.lab.lab import Lab
from recipes.render.resources import resource
from recipes.sources import golang
from recipes.sources.components import load_components
from tests.conftest import Project, copy_project
from tests.lab import checks, updates, workload
from tests.lab.checks import get, items
from tests.lab.scenario import BOOT, CLUSTERS, power_on, report, stored_writes, writing

pytestmark = pytest.mark.long

OLD = "v1.36.8"
KUBERNETES = load_components()["kubernetes"]
# Sends five requests in a second, each over a new connection, and prints "+" or "-" for each one.
CLIENT = """
import os, sys, time, urllib.request
while not os.path.exists("/run/stop-client"):
    try:
        print("+" if urllib.request.urlopen(sys.argv[1], timeout=5).read() else "-", end="")
    except OSError:
        print("-", end="")
    time.sleep(0.2)
"""


def bake_older(project: Project, scratch: Path) -> Path:
    """Bake the cluster with the older Kubernetes, and return its cluster file. Later builds use the pinned version."""
    components = project.root / "recipes/sources/components.yaml"
    module = project.root / "recipes/sources/modules/kubernetes"
    pinned = {path: path.read_text() for path in (components, *module.iterdir())}
    assert KUBERNETES.modules is not None
    packages = sorted(KUBERNETES.modules.packages.values())
    for name, text in golang.module_at(
        pinned[module / "go.mod"], OLD, packages, scratch, lambda: None, title=OLD
    ).items():
        (module / name).write_text(text)
    components.write_text(pinned[components].replace(f"version: {KUBERNETES.version}", f"version: {OLD}", 1))
    workload.archive(project.clusters / "busybox.tar")
    file = project.clusters / "ha.yaml"
    file.write_text((CLUSTERS / "ha.yaml").read_text())
    project.remember("ha")
    project.doit("source=modules")
    for path, text in pinned.items():
        path.write_text(text)
    return file


def start_service(lab: Lab) -> str:
    """Start two web servers, of which one has to stay. Return the URL of their Service."""
    servers, service = workload.web()
    pod = servers["spec"]["template"]["spec"]
    pod["terminationGracePeriodSeconds"] = 10  # the server ignores SIGTERM, and answers until then
    pod["containers"][0]["readinessProbe"] = {"tcpSocket": {"port": 8080}, "periodSeconds": 2, "timeoutSeconds": 5}
    budget = resource(
        "policy/v1", "PodDisruptionBudget", "web", spec={"minAvailable": 1, "selector": servers["spec"]["selector"]}
    )
    checks.apply(
        lab, resource("apps/v1", "Deployment", "web", spec={**servers["spec"], "replicas": 2}), service, budget
    )
    checks.wait_pods(lab, "app=web", 2)
    url = f"http://{get(lab, 'service/web')['spec']['clusterIP']}/"
    lab.wait(lambda: checks.fetch_from_machine(lab, "control-3", url), 60, "the Service answers")
    return url


def test_a_drain_waits_for_a_budget_and_the_old_version_is_emulated(tmp_path: Path) -> None:
    """Two machines only claim to run the older version, so nothing has to be compiled."""
    project = copy_project(tmp_path)
    workload.archive(project.clusters / "busybox.tar")
    file = project.clusters / "worker.yaml"
    file.write_text((CLUSTERS / file.name).read_text())
    project.remember("worker")
    project.doit(f"cluster={file}")
    with Lab(project.root / "build/worker", validation.load(file, now=datetime.now(UTC))) as lab:
        checks.wait_ready(lab, BOOT, None, power_on(lab, "control-1", "worker-1"))
        checks.wait_installed(lab, BOOT)
        plane = lab.machine("control-1")
        spec = workload.pod("exec busybox sleep 9999")
        checks.apply(lab, resource("v1", "Pod", "kept", labels={"app": "kept"}, spec=spec))
        lab.kubectl("create", "pdb", "kept", "--selector=app=kept", "--min-available=1")
        for machine in lab.machines.values():
            machine.run(f"sed -i s/{KUBERNETES.version}/{OLD}/ /etc/nodebake/versions.json")
        project.doit("rekey", *lab.machines, f"cluster={file}")
        plane.start("nodebake", "update", updates.carry(plane, updates.build(lab, project)), "--yes")
        lab.wait(lambda: '"emulationMinor": "36"' in lab.kubectl("get", "--raw=/version").stdout, BOOT, "it emulates")
        updates.wait_message(plane, "draining worker-1: cannot evict the pod default/kept")
        assert '"emulationMinor": "37"' in lab.kubectl("get", "--raw=/version").stdout
        assert get(lab, "node/worker-1")["spec"]["unschedulable"]
        lab.kubectl("delete", "pdb/kept")
        updates.wait_message(plane, "finished")
        assert not items(lab, "pods") and not any(node["spec"].get("unschedulable") for node in items(lab, "nodes"))


def test_a_minor_update_loses_nothing(tmp_path: Path) -> None:
    project = copy_project(tmp_path / "project")
    file = bake_older(project, tmp_path)
    with Lab(project.root / "build/ha", validation.load(file, now=datetime.now(UTC))) as lab:
        checks.wait_ready(lab, BOOT, None, power_on(lab, *(node.name for node in lab.cluster.nodes)))
        checks.wait_installed(lab, BOOT)
        url = start_service(lab)
        plane = lab.machine("control-1")
        outsider = lab.machine("control-3")
        lab.kubectl("cordon", "control-2")
        differences = project.doit("diff").stdout
        assert f"kubernetes: {OLD} -> {KUBERNETES.version}" in differences and "drain: yes" in differences
        iso = updates.carry(plane, updates.build(lab, project))
        before = {pod for pod, _ in checks.containers(lab)}
        client = outsider.start("python3", "-c", CLIENT, url)
        started = time.monotonic()
        with writing(lab, "worker-3") as load:
            output = plane.run(f"nodebake update {iso} --yes", timeout=updates.WHOLE).stdout
        seconds = time.monotonic() - started
        outsider.run("touch /run/stop-client")
        answers = client.communicate(timeout=30)[0]
        report(
            f"{seconds:.0f} s; {len(load.acknowledged)} writes acknowledged, {len(load.failed)} failed, longest gap "
            f"{load.longest:.1f} s; {answers.count('-')} of {len(answers)} requests to the Service failed\n{output}"
        )
        assert load.acknowledged <= stored_writes(lab) and len(load.acknowledged) > 100
        assert answers.count("-") < len(answers) / 100
        nodes = items(lab, "nodes")
        assert {node["status"]["nodeInfo"]["kubeletVersion"] for node in nodes} == {KUBERNETES.version}
        assert [node["metadata"]["name"] for node in nodes if node["spec"].get("unschedulable")] == ["control-2"]
        assert len(re.findall("^ending the emulation", output, re.MULTILINE)) == 3
        version = json.loads(lab.kubectl("get", "--raw=/version").stdout)
        assert version["emulationMinor"] == version["minor"]
        for pod in checks.wait_pods(lab, "app=web", 2):
            assert pod["metadata"]["name"] not in before and pod["status"]["containerStatuses"][0]["restartCount"] == 0
        updates.assert_refused(plane, "rollback", "a new minor version has stored data")
