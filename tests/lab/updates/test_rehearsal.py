"""Run `doit rehearse` for a site with 5,000 bonded machines, a real operator, a database, and ordinary mistakes."""

import json
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

from nodebake.builder.lab import cgroups, host
from nodebake.builder.model.resources import resource
from tests.conftest import copy_project
from tests.lab.applications import notes, third_party
from tests.lab.applications.releases import CHARTS
from tests.lab.harness import workload
from tests.lab.harness.outside import Host
from tests.lab.harness.scenario import report
from tests.support.applications import controllers
from tests.support.builder.cluster_files import edit
from tests.support.builder.doit_runs import BuildHost, add_cluster
from tests.support.sites.git import commit, git

SMALL = """\
apiVersion: nodebake/v1
name: site
machineNetwork: {subnet: 172.30.0.0/16, interface: eno1}
pools:
  - {name: control, role: control-plane, count: 1, firstAddress: 172.30.0.11}
  - {name: worker, role: worker, count: 1, firstAddress: 172.30.8.1}
images: [busybox.tar, objects/operator.tar]
extraObjects: [objects]
acknowledgedWarnings: [no-backup-target]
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
WITH_DATABASE = """\
apiVersion: nodebake/v1
name: site
machineNetwork: {subnet: 172.30.0.0/16, interface: eno1}
pools: [{name: control, role: control-plane, count: 1, firstAddress: 172.30.0.11}]
addons: {metricsServer: false, networkPolicy: false}
images: [busybox.tar, postgresql.tar, migrate.tar]
helmCharts: [{name: notes, chart: notes, valuesFile: values.json}]
"""
CONNECTION = [
    {"name": "PGHOST", "value": "notes-database"},
    {"name": "PGUSER", "value": "notes"},
    {"name": "PGPASSWORD", "valueFrom": {"secretKeyRef": {"name": "notes", "key": "password"}}},
]


def pod(command: str, /, **container: Any) -> dict[str, Any]:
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


def cron_job(name: str, spec: dict[str, Any]) -> dict[str, Any]:
    template = {"spec": {**job(name, spec)["spec"], "backoffLimit": 0}}
    return resource("batch/v1", "CronJob", name, spec={"schedule": "0 3 29 2 *", "jobTemplate": template})


def service(name: str, app: str, port: str | int) -> dict[str, Any]:
    return resource("v1", "Service", name, spec={"selector": {"app": app}, "ports": [{"port": 80, "targetPort": port}]})


def client(command: str) -> dict[str, Any]:
    """Return a pod that runs a shell command with access to the database of the chart `notes`."""
    return pod(command, image="lab.local/postgresql:1", env=CONNECTION, command=["sh", "-ec", command])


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
    third_party.prometheus_operator(folder / "objects")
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
        job("smoke-test", pod("busybox wget -O- http://web.shop")),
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
        "Images of Deployment default/prometheus-operator": "not testable",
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


def write_notes(folder: Path, migrations: list[str], query: str) -> None:
    """Write a version of an application. It starts only with its own schema, and queries one table."""
    (folder / "values.json").write_text(json.dumps({"migrations": migrations}))
    version = "psql -Atc 'SELECT version FROM schema_migrations WHERE NOT dirty'"
    start = (
        f"until found=$({version}) && test $found; do sleep 1; done; "
        f'test $found = {len(migrations)} || {{ echo "unknown schema $found"; exit 3; }}'
    )
    readers = [
        deployment(f"{table}-reader", client(f"{start}; psql -c '{query} FROM {table}'; exec sleep infinity"))
        for table in ("notes", "drafts")
    ]
    test = job("notes-test", client(f"psql -c '{query} FROM notes'"), annotations={"helm.sh/hook": "test"})
    test["spec"]["backoffLimit"] = 0
    write(folder / "notes/templates/readers.yaml", *readers, test)


def dead_ends() -> list[dict[str, Any]]:
    """Return valid objects that do not work, and a CronJob that does."""
    idle = "exec busybox sleep 9999"
    [claim] = workload.claim(None, "shared")
    claim["spec"]["accessModes"] = ["ReadWriteMany"]
    backend = {"service": {"name": "store", "port": {"number": 80}}}
    return [
        cron_job("backup", client("pg_dump >/dev/null")),
        cron_job("report", pod("echo no such bucket; exit 2")),
        deployment("unhealthy", pod(idle, livenessProbe={"tcpSocket": {"port": 81}, "initialDelaySeconds": 20})),
        deployment("pinned", {**pod(idle), "nodeSelector": {"kubernetes.io/hostname": "contrl-1"}}),
        service("selector-typo", "ntoes", 80),
        service("port-typo", "notes", "web"),
        resource("networking.k8s.io/v1", "Ingress", "no-backend", spec={"defaultBackend": backend}),
        claim,
    ]


def test_an_update_meets_existing_rows_and_its_rollback_a_migrated_schema(tmp_path: Path, warm_cache: None) -> None:
    site = add_cluster(copy_project(tmp_path / "project"), "site", WITH_DATABASE)
    folder = site.file.parent
    workload.archive(folder / "busybox.tar")
    notes.write_images(folder)
    shutil.copytree(CHARTS / "notes", folder / "notes")
    tables = f"{notes.CREATE_TABLE}; CREATE TABLE drafts (text text)"
    write_notes(folder, [tables], "SELECT text")
    (folder / ".gitignore").write_text("/*.tar\n")
    git(folder, "init")
    commit(folder)
    columns = "; ".join(f"ALTER TABLE {table} ADD COLUMN size integer DEFAULT 0" for table in ("notes", "drafts"))
    write_notes(folder, [tables, columns], "SELECT 100 / size")
    write(folder / "mistakes.yaml", *dead_ends())
    edit(site.file, "extraObjects: [mistakes.yaml]")
    seed = write(tmp_path / "seed.yaml", job("seed", client("psql -c \"INSERT INTO notes VALUES ('first')\"")))
    test = write(tmp_path / "test.yaml", job("one-row", client("test $(psql -Atc 'SELECT text FROM notes') = first")))
    with leaving_nothing(site):
        command = site.project.command("rehearse", test, f"seed={seed}", "from=HEAD", "--json", f"cluster={site.file}")
        done = subprocess.run(command, cwd=site.project.root, stdout=subprocess.PIPE, text=True)
    print(done.stdout)
    result = json.loads(done.stdout)
    assert (done.returncode, result["errors"], result["upgrade_tested"]) == (1, [], True)
    install, update, rollback = (
        {row["name"]: row for row in result["workloads"] if row["step"] == step}
        for step in ("install", "update", "rollback")
    )
    assert {row["status"] for row in install.values()} == {"ready"}
    assert install.keys() >= {"Job default/seed", "Job default/one-row", "helm test default/notes"}
    assert {name for name, row in update.items() if row["status"] != "ready"} == {
        "nodebake update",
        "Deployment default/notes-reader",
        "helm test default/notes",
        "Job default/notes-test",
        "CronJob default/report",
        "Deployment default/unhealthy",
        "Deployment default/pinned",
        "Service default/selector-typo",
        "Service default/port-typo",
        "Ingress default/no-backend",
        "PersistentVolumeClaim default/shared",
    }
    assert {row["status"] for row in update.values()} == {"ready", "failed"}
    assert update.keys() >= {"Deployment default/drafts-reader", "Job default/notes-migrate", "CronJob default/backup"}
    assert "division by zero" in update["Deployment default/notes-reader"]["log"][-1]
    assert update["CronJob default/report"]["log"] == ["no such bucket"]
    assert "liveness probe" in update["Deployment default/unhealthy"]["reason"]
    assert rollback["nodebake update"]["status"] == "failed"
    assert rollback["Deployment default/drafts-reader"]["log"] == ["unknown schema 2"]
    assert rollback["Job default/one-row"]["status"] == rollback["helm test default/notes"]["status"] == "ready"


def test_a_built_site_rehearses_offline_and_stays_unchanged(site: BuildHost) -> None:
    """As in the tutorial, the update starts from the base generation in Git, and adds the first chart."""
    site.file.write_text(SMALL.partition("helmCharts")[0])
    site.doit("node:control-1")
    git(site.file.parent, "init")
    commit(site.file.parent)
    site.file.write_text(SMALL + "kubelet: {maxPods: 90}")
    site.doit("validate", "--fetch")  # locks Helm
    with closing(Host()) as outside, leaving_nothing(site):
        outside.run("ip", "address", "add", "172.30.0.11/16", "dev", "gw0")  # `doit lab` would refuse this host
        command = outside.command(*site.project.command("rehearse", f"cluster={site.file}"))
        started = time.monotonic()
        done = subprocess.run(command, cwd=site.project.root, capture_output=True, text=True)
        report(f"doit rehearse: {time.monotonic() - started:.0f} s")
        print(done.stderr, done.stdout)
        assert outside.sent == 0
    for line in re.findall("The step .* took .*", done.stderr):
        report(line)
    assert done.returncode == 0 and "the update from generation 1" in done.stderr
    assert re.search("restarts.* kubelet", done.stderr)
    for row in ("ready +ready +ready +Deployment default/prometheus-operator", "- +ready +- +DaemonSet shop/web"):
        assert re.search(row, done.stdout)
    assert re.search("- +ready +ready +nodebake update", done.stdout)
    assert re.search(
        r"0 failed, 3 of \d+ not tested: Images of Deployment default/prometheus-operator.\n$", done.stdout
    )


def test_a_rehearsal_proves_a_controller_and_reports_an_unready_resource(tmp_path: Path, binaries: Path) -> None:
    """The controller is a script that starts one pod for the Widget. Nothing serves the Gadget."""
    site = add_cluster(copy_project(tmp_path / "project"), "site", WITH_DATABASE.partition("images:")[0])
    edit(site.file, "images: [busybox.tar, operator.tar]", "extraObjects: [operator.yaml]")
    folder = site.file.parent
    workload.archive(folder / "busybox.tar")
    workload.archive(folder / "operator.tar", "lab.local/operator:1.0", {"bin/kubectl": binaries / "kubectl"})
    owner = {"apiVersion": "a.example/v1", "kind": "Widget", "name": "a", "uid": "UID", "controller": True}
    started = resource("v1", "Pod", "widget-a", spec=pod("busybox sleep 9999"))
    started["metadata"]["ownerReferences"] = [owner]
    ready = json.dumps({"status": {"conditions": [{"type": "Ready", "status": "True"}]}})
    script = (
        "until uid=$(kubectl get widget a -o 'jsonpath={.metadata.uid}'); do busybox sleep 1; done; "
        f"echo '{json.dumps(started)}' | busybox sed s/UID/$uid/ | kubectl create --validate=false -f -; "
        f"kubectl patch widget a --type=merge -p '{ready}'; exec busybox sleep 9999"
    )
    operator = deployment("operator", pod(script, image="lab.local/operator:1.0") | {"serviceAccountName": "operator"})
    objects = [operator, resource("v1", "ServiceAccount", "operator")]
    for kind in ("Widget", "Gadget"):
        objects += [controllers.definition(kind), resource("a.example/v1", kind, "a")]
    for target, verb in (("pods", "create"), ("widgets.a.example", "get"), ("widgets.a.example", "patch")):
        objects += json.loads(json.dumps(controllers.rights(target, verb)).replace("shop", "default"))
    write(folder / "operator.yaml", *objects)
    warning = "unknown-images:Deployment/default/operator@1.0"
    assert warning in site.doit("validate", "--fetch")
    command = site.project.command("rehearse", "timeout=90", f"cluster={site.file}")
    done = subprocess.run(command, cwd=site.project.root, capture_output=True, text=True)
    print(done.stderr, done.stdout)
    assert done.returncode == 1 and f'  - "{warning}"' in done.stdout
    for row in ("ready +Images of Deployment default/operator", "ready +Widget", "failed +Gadget"):
        assert re.search(row, done.stdout)
    assert warning not in site.doit("validate")
    edit(site.file, "images: [operator.tar]")
    assert f"has started {workload.IMAGE}" in site.doit("_objects")
