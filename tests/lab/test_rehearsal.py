"""Run `doit rehearse` for a site with 5,000 bonded machines, a real operator, and ordinary mistakes."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import yaml

from nodebake.builder.lab import cgroups, host
from nodebake.builder.model.resources import resource
from tests.conftest import copy_project
from tests.lab import applications, workload
from tests.lab.outside import Host
from tests.lab.scenario import report
from tests.support.cluster_files import edit
from tests.support.doit_runs import BuildHost, add_cluster

SMALL = """\
apiVersion: nodebake/v1
name: site
machineNetwork: {subnet: 172.30.0.0/16, interface: eno1}
pools:
  - {name: control, role: control-plane, count: 1, firstAddress: 172.30.0.11}
  - {name: worker, role: worker, count: 1, firstAddress: 172.30.8.1}
images: [busybox.tar, objects/operator.tar]
extraObjects: [objects]
helmCharts: [{name: shop, namespace: shop, chart: shop}]
"""
LARGE = """\
media: {type: thin, isoPassphrase: true}
networking: {podSubnet: 10.128.0.0/11}
kubernetes: {etcd: {topology: external}}
kubelet: {config: {reservedSystemCPUs: 120-127}}
operatingSystem: {diskEncryption: true, disks: [{device: /dev/nvme1n1, mountPoint: /srv/data}]}
machineNetwork:
  interface: bond0
  netplan: {ethernets: {eno1: {}, eno2: {}}, bonds: {bond0: {interfaces: [eno1, eno2]}}}
pools:
  - {name: control, role: control-plane, count: 3, firstAddress: 172.30.0.11}
  - {name: etcd, role: etcd, count: 3, firstAddress: 172.30.0.21}
  - {name: worker, role: worker, count: 5000, firstAddress: 172.30.8.1}
helmCharts: [{name: shop, namespace: shop, chart: shop}, {name: online, chart: online}]
"""
ALERTMANAGER = "quay.io/prometheus/alertmanager:v0.33.1"  # compiled into the operator
RELOADER = "quay.io/prometheus-operator/prometheus-config-reloader:v0.93.0"
SIDECAR = "mesh.example.org/proxy:1"


def pod(command: str, **container: Any) -> dict[str, Any]:
    spec = workload.pod(command)
    spec["containers"][0] |= container
    return spec


def job(name: str, spec: dict[str, Any], **metadata: Any) -> dict[str, Any]:
    item = resource("batch/v1", "Job", name, spec={"template": {"spec": {**spec, "restartPolicy": "Never"}}})
    return {**item, "metadata": {"name": name, **metadata}}


def deployment(name: str, spec: dict[str, Any]) -> dict[str, Any]:
    template = {"metadata": {"labels": {"app": name}}, "spec": spec}
    return resource(
        "apps/v1", "Deployment", name, spec={"selector": {"matchLabels": {"app": name}}, "template": template}
    )


def injector() -> list[dict[str, Any]]:
    """Return a policy that adds a sidecar to the pods of `meshed` in dry runs, so its real pod never has one."""
    api = "admissionregistration.k8s.io/v1"
    rule = {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}
    container = 'Object.spec.containers{name: "proxy", image: "mesh.example.org/proxy" + ":1"}'
    patch = {"expression": f"Object{{spec: Object.spec{{containers: [{container}]}} }}"}
    policy = {
        "matchConstraints": {"resourceRules": [rule], "objectSelector": {"matchLabels": {"app": "meshed"}}},
        "matchConditions": [{"name": "late", "expression": "request.dryRun"}],
        "reinvocationPolicy": "Never",
        "mutations": [{"patchType": "ApplyConfiguration", "applyConfiguration": patch}],
    }
    return [
        resource(api, "MutatingAdmissionPolicy", "mesh", spec=policy),
        resource(api, "MutatingAdmissionPolicyBinding", "mesh", spec={"policyName": "mesh"}),
    ]


def write(path: Path, *objects: dict[str, Any]) -> str:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(yaml.safe_dump_all(json.loads(json.dumps(objects))))
    return str(path)


def write_chart(folder: Path, *objects: dict[str, Any]) -> None:
    write(folder / "Chart.yaml", {"apiVersion": "v2", "name": folder.name, "version": "1.0.0"})
    write(folder / "templates/all.yaml", *objects)


@pytest.fixture
def site(tmp_path: Path, warm_cache: None) -> BuildHost:
    """A site that was never built, and whose workloads work."""
    site = add_cluster(copy_project(tmp_path / "project"), "site", SMALL)
    folder = site.file.parent
    workload.archive(folder / "busybox.tar")
    (folder / "objects").mkdir()
    applications.prometheus_operator(folder / "objects")
    write_chart(folder / "shop", *workload.web())
    return site


@contextmanager
def leaving_nothing(site: BuildHost) -> Iterator[None]:
    def state() -> list[object]:
        return [
            {path: path.stat().st_mtime_ns for path in (*site.file.parent.rglob("*"), *site.build.rglob("*"))},
            list(site.project.root.glob("build/lab/runs/*")),
            [sorted(pattern.parent.glob(pattern.name)) for pattern in cgroups.folders("*")],
            host.run(["ip", "route"]).stdout,
        ]

    before = state()
    yield
    assert state() == before
    assert not host.run(["pgrep", "-af", str(site.project.root)], check=False).stdout


@pytest.fixture
def disks(tmp_path: Path) -> Iterator[list[str]]:
    """MAJOR:MINOR of the host's disks, and of a loop device that serves as one."""
    (tmp_path / "disk").write_bytes(bytes(1 << 20))
    loop = host.run(["losetup", "--find", "--show", tmp_path / "disk"]).stdout.strip()
    folders = [path for path in Path("/sys/block").iterdir() if "loop" not in path.name or loop == f"/dev/{path.name}"]
    yield [(folder / "dev").read_text().strip() for folder in folders if (folder / "dev").exists()]
    host.run(["losetup", "--detach", loop])


def test_a_rehearsal_finds_what_the_build_cannot(site: BuildHost, disks: list[str], tmp_path: Path) -> None:
    edit(site.file, LARGE)
    folder = site.file.parent
    download = pod("busybox wget http://plugins.example.org/all.tgz")
    write_chart(folder / "online", job("plugins", download, annotations={"helm.sh/hook": "pre-install"}))
    write(
        folder / "objects/mistakes.yaml",
        *injector(),
        deployment("meshed", pod("busybox sleep 9999")),
        deployment("api", pod("echo DATABASE_URL is not set; exit 7")),
        deployment("trainer", pod("busybox sleep 999", resources={"limits": {"nvidia.com/gpu": 1}})),
    )
    read_disks = " && ".join(
        f"busybox mknod /dev/{disk} b {disk.replace(':', ' ')} && "
        f"busybox head -c1 /dev/{disk} 2>&1 | busybox grep 'not permitted'"
        for disk in disks
    )
    vanishing = job("vanishing", pod("exit 1"))
    vanishing["spec"] |= {"backoffLimit": 0, "ttlSecondsAfterFinished": 0}
    extra = write(
        tmp_path / "extra.yaml",
        resource("monitoring.coreos.com/v1", "Alertmanager", "sample", spec={"replicas": 1}),
        vanishing,
        job("smoke-test", pod("until busybox wget -O- http://web.shop; do busybox sleep 1; done")),
        job("disks", pod(read_disks, securityContext={"privileged": True}), namespace="kube-system"),
    )
    assert not any(ALERTMANAGER in path.read_text() for path in folder.rglob("*.yaml"))
    with leaving_nothing(site):
        command = site.project.command("rehearse", extra, "--json", f"cluster={site.file}")
        done = subprocess.run(command, cwd=site.project.root, stdout=subprocess.PIPE, text=True)
    print(done.stdout)
    result = json.loads(done.stdout)
    assert (done.returncode, result["errors"]) == (1, [])
    assert not site.store.exists() and not site.build.exists()
    assert result["machines"] == ["control-1", "worker-1"]
    assert result["missing_images"] == [SIDECAR, RELOADER, ALERTMANAGER]
    rows = {row["name"]: row for row in result["workloads"]}
    assert {name: row["status"] for name, row in rows.items() if row["status"] != "ready"} == {
        "Deployment default/api": "failed",
        "Deployment default/meshed": "failed",
        "Deployment default/trainer": "not testable",
        "Helm release default/online": "failed",
        "Job default/plugins": "failed",
        "Job default/vanishing": "failed",
        "StatefulSet default/alertmanager-sample": "failed",
    }
    assert rows.keys() >= {"Job default/smoke-test", "Job kube-system/disks", "Helm release shop/shop"}
    assert "code 7" in rows["Deployment default/api"]["reason"]
    assert rows["Deployment default/api"]["log"] == ["DATABASE_URL is not set"]
    assert "plugins.example.org" in rows["Job default/plugins"]["log"][-1]
    assert "Insufficient nvidia.com/gpu" in rows["Deployment default/trainer"]["reason"]


def test_an_interrupted_rehearsal_leaves_nothing(site: BuildHost) -> None:
    """Close the terminal during the build, and press Ctrl-C while machines run. Repeat it during the cleanup."""
    for moment, signals in (("binaries:amd64", [signal.SIGHUP]), ("Waiting for", [signal.SIGINT] * 2)):
        with leaving_nothing(site):
            process = site.start("rehearse")
            assert process.stdout and any(moment in line for line in process.stdout)
            for number in signals:
                os.killpg(process.pid, number)
                time.sleep(0.1)
            output = site.finish(process)
        assert process.returncode == 130 and "Traceback" not in output, output


def test_a_built_site_rehearses_offline_and_stays_unchanged(site: BuildHost) -> None:
    """Also report the time of `doit lab` for the same machines, until the same workloads are ready."""
    site.doit("images", "os", "payload")  # downloads and layers are the same for both commands
    with closing(Host()) as outside:

        def doit(word: str) -> str:
            command = outside.command(*site.project.command(word, f"cluster={site.file}"))
            return subprocess.check_output(command, cwd=site.project.root, text=True)

        started = time.monotonic()
        try:
            doit("lab")
            report(f"doit lab, until the nodes are Ready: {time.monotonic() - started:.0f} s")
            kubectl = outside.command(f"{site.build}/lab/kubectl", f"--kubeconfig={site.build}/lab/kubeconfig")
            for words in ("wait deploy --all -A --for=condition=Available", "rollout status -n shop daemonset/web"):
                host.wait(partial(host.run, [*kubectl, *words.split()]), 600, words, interval=2)
            report(f"doit lab, until the workloads are ready: {time.monotonic() - started:.0f} s")
        finally:
            doit("lab:down")
        outside.run("ip", "address", "add", "172.30.0.11/16", "dev", "gw0")  # `doit lab` would refuse this host
        started = time.monotonic()
        with leaving_nothing(site):
            output = doit("rehearse")
        report(f"doit rehearse: {time.monotonic() - started:.0f} s")
        assert outside.sent == 0
    assert "Deployment default/prometheus-operator" in output and output.endswith(" ready\n"), output
