"""Follow the runbook through the life of one small cluster. The tests depend on their order."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from recipes.agent.etcd import backups
from recipes.agent.protocol import paths
from recipes.clusterfile import validation
from recipes.lab.lab import Lab
from tests.conftest import copy_project
from tests.lab import checks, updates
from tests.lab.checks import get
from tests.lab.operators import Operator
from tests.lab.scenario import BOOT, members, power_on
from tests.lab.test_apply import wait_max_pods
from tests.lab.test_rekey import serials, tokens

pytestmark = pytest.mark.long

HEAD = "name: life\nmachineNetwork: {subnet: 192.168.10.0/24}\nmetrics: false\nlocalStorage: false\n"
NUMBERS = {"control-1": 11, "control-2": 12, "control-3": 13, "worker-1": 21, "worker-2": 22}


def write_cluster(file: Path, *names: str, settings: str = "") -> None:
    line = '  - {{name: {0}, role: {1}, address: 192.168.10.{2}, mac: "52:54:00:00:10:{2}"}}\n'
    nodes = [line.format(name, "worker" if "worker" in name else "control-plane", NUMBERS[name]) for name in names]
    file.write_text(f"{HEAD}{settings}\nnodes:\n{''.join(nodes)}")


@pytest.fixture(scope="module")
def operator(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Operator]:
    project = copy_project(tmp_path_factory.mktemp("life"))
    project.remember("life")
    write_cluster(file := project.clusters / "life.yaml", *NUMBERS)
    with Lab(project.root / "build/life", validation.load(file, now=datetime.now(UTC))) as lab:
        write_cluster(file, "control-1", "worker-1")
        operator = Operator(lab, project)
        operator.follow("install-the-machines", by_hand={2: None, 3: lambda: install(lab, "control-1"), 4: None})
        yield operator


@pytest.fixture
def lab(operator: Operator) -> Lab:
    return operator.lab


def install(lab: Lab, *names: str) -> None:
    checks.wait_ready(lab, BOOT, set(names), power_on(lab, *names))
    for name in names:
        checks.wait_machine_installed(lab.machine(name), BOOT)


def apply(operator: Operator, name: str) -> str:
    source = operator.lab.build / f"nodes/{name}.tar"
    target = f"/proc/{operator.lab.machine(name).pid}/root/root/update/node.tar"
    return operator.follow(
        "apply-an-artifact-to-a-running-machine", name, {3: lambda: shutil.copyfile(source, target)}, NAME=name
    )


def generation(lab: Lab) -> int:
    return int(get(lab, "cm/nodebake-inventory", "-n=kube-system")["data"]["applied"])


def test_install_with_a_new_token(operator: Operator, lab: Lab) -> None:
    old = tokens(lab)["worker-1"]
    operator.follow(
        "install-a-machine-after-its-installby", by_hand={3: lambda: install(lab, "worker-1")}, NAME="worker-1"
    )
    assert old not in tokens(lab).values()


@pytest.mark.parametrize(
    ("name", "file", "edit", "reason"),
    [
        ("control-1", "versions", r'"kubernetes": "[^"]*/"kubernetes": "v1.30.0', "minor version"),
        ("control-1", "versions", r'"etcd": "[^"]*/"etcd": "v3.3.0', "minor version"),
        ("worker-1", "node", "amd64/arm64", "the machine is a worker on arm64"),
    ],
    ids=["kubernetes", "etcd", "architecture"],
)
def test_a_file_that_does_not_fit_is_refused(lab: Lab, name: str, file: str, edit: str, reason: str) -> None:
    """A machine claims to have another artifact, with another version or architecture."""
    machine = lab.machine(name)
    paths = (f"/etc/nodebake/{file}.json", "/var/lib/nodebake/installed")
    machine.run("sed", "-i.true", f"s/{edit}/; s/^[0-9a-f]*$/other/", *paths)
    try:
        updates.assert_refused(lab.machine("control-1"), "/root/update.iso --yes", reason)
    finally:
        for path in paths:
            machine.run("mv", f"{path}.true", path)


def test_an_update_is_read_from_a_device(lab: Lab) -> None:
    script = 'device=$(losetup -rf --show /root/update.iso); nodebake update "$device" --dry-run; losetup -d "$device"'
    assert "The checks have passed" in lab.machine("control-1").run(script, timeout=BOOT).stdout


def test_the_timer_makes_a_backup_when_the_last_one_is_six_hours_old(lab: Lab) -> None:
    plane = lab.machine("control-1")
    listing = f"ls {paths.ETCD_BACKUPS}"
    before = plane.run(listing).stdout
    folder = f"/run/systemd/system/{backups.TIMER}.d"
    plane.run(f"mkdir -p {folder} && cat >{folder}/now.conf", stdin="[Timer]\nRandomizedDelaySec=0\n")
    plane.run(f"systemctl daemon-reload && systemctl stop {backups.TIMER}")
    plane.run(f"touch -d -6hours /var/lib/systemd/timers/stamp-{backups.TIMER} && systemctl start {backups.TIMER}")
    plane.wait(lambda: plane.run(listing).stdout != before, 120, "there is a new backup")


def test_renew_certificates(operator: Operator, lab: Lab) -> None:
    before = serials(lab.machine("control-1"))
    operator.follow("renew-certificates", NAME="control-1 admin.conf")
    assert set(before).isdisjoint(serials(lab.machine("control-1")))


def test_the_controller_has_waited_for_the_restart_of_the_api_server(lab: Lab) -> None:
    """A CustomResourceDefinition that an API server accepts just before it stops is unusable for five minutes."""
    times = "systemctl show --value -p InactiveExitTimestampMonotonic kube-apiserver nodebake-controller"
    api_server, controller = map(int, lab.machine("control-1").run(times).stdout.split())
    assert api_server < controller


def test_revoke_a_kubeconfig(operator: Operator, lab: Lab, tmp_path: Path) -> None:
    stolen = shutil.copy(lab.admin_conf, tmp_path)
    operator.follow("revoke-a-kubeconfig", NAME="admin")
    assert "Forbidden" in lab.kubectl("get", "nodes", f"--kubeconfig={stolen}", check=False).stderr


def test_make_room(operator: Operator, lab: Lab) -> None:
    assert "control-1" in operator.follow("make-room-in-etcds-database") and not checks.items(lab, "csr")


def test_copy_the_ca_of_the_kubelets(operator: Operator, lab: Lab) -> None:
    lab.kubectl("create", "namespace", "monitoring")
    operator.follow("verify-the-kubelets-certificates-when-you-collect-metrics")
    authority = lab.machine("control-1").read("/etc/kubernetes/pki/kubelet-serving-ca.crt")
    assert get(lab, "cm/kubelet-serving-ca", "-n=monitoring")["data"] == {"ca.crt": authority}


def test_replace_a_worker(operator: Operator, lab: Lab) -> None:
    before = get(lab, "node/worker-1")["metadata"]["uid"]
    lab.machine("worker-1").crash()
    lab.reinstall("worker-1")
    operator.follow("replace-a-machine-or-its-disk", by_hand={2: lambda: install(lab, "worker-1")}, NAME="worker-1")
    assert get(lab, "node/worker-1")["metadata"]["uid"] != before


def test_bring_back_a_worker_whose_certificate_has_expired(operator: Operator, lab: Lab) -> None:
    worker = lab.machine("worker-1")
    file = "/var/lib/kubelet/pki/kubelet-client-current.pem"
    expired = worker.run(f"openssl x509 -in {file} -key {file} -days 0 && openssl pkey -in {file}").stdout
    worker.run(f"cat >{file} && sleep 2 && systemctl --no-block restart kubelet", stdin=expired)
    page = "bring-back-a-machine-that-was-off-for-months"
    operator.follow(page, by_hand={4: lambda: apply(operator, "worker-1")}, NAME="worker-1")
    checks.wait_ready(lab, 60, {"worker-1"})
    assert worker.run("cat", file).stdout != expired


def test_return_to_the_previous_payload(operator: Operator, lab: Lab) -> None:
    write_cluster(lab.cluster.file, "control-1", "worker-1", settings="maxPods: 90")
    apply(operator, "worker-1")
    write_cluster(lab.cluster.file, "control-1", "worker-1")
    wait_max_pods(lab, "worker-1", 90)
    operator.follow("return-to-the-previous-payload", "worker-1")
    wait_max_pods(lab, "worker-1", 100)


def test_restore_the_secret_store(operator: Operator, lab: Lab, tmp_path: Path) -> None:
    """The build folder is lost too, so the generation is too low."""
    store = lab.cluster.file.with_suffix(".yaml.secrets")
    backup = shutil.copytree(store, tmp_path / "backup")
    for _ in range(2):
        operator.project.doit("rekey", "admin.conf", f"cluster={lab.cluster.file}")
        operator.project.doit("admin", "certs:control-1", f"cluster={lab.cluster.file}")
    apply(operator, "control-1")
    before = generation(lab)
    working = lab.admin_conf.read_bytes()
    for folder in (store, lab.build):
        shutil.rmtree(folder)
    operator.follow("restore-the-secret-store", by_hand={1: lambda: shutil.copytree(backup, store)}, NAME="admin.conf")
    new = lab.admin_conf.read_bytes()
    apply(operator, "control-1")
    lab.admin_conf.write_bytes(working)
    operator.follow("use-artifacts-with-a-lower-generation", by_hand={1: None})
    lab.admin_conf.write_bytes(new)
    lab.wait(lambda: 0 < generation(lab) < before, 60, "the lower generation is applied")


def test_add_a_worker(operator: Operator, lab: Lab) -> None:
    write_cluster(lab.cluster.file, "control-1", "worker-1", "worker-2")
    operator.follow("add-a-worker", by_hand={1: None, 3: lambda: power_on(lab, "worker-2")}, NAME="worker-2")
    assert checks.condition(get(lab, "node/worker-2"), "Ready")


def test_deny_a_machine(operator: Operator, lab: Lab) -> None:
    write_cluster(lab.cluster.file, "control-1", "worker-1", "worker-2", settings="denied: [worker-2]")
    operator.follow("deny-a-machine", by_hand={1: None}, NAME="worker-2")
    assert "answers 500" in lab.machine("worker-2").run("nodebake status", check=False).stdout
    lab.machine("worker-2").crash()


def test_one_control_plane_becomes_three(operator: Operator, lab: Lab) -> None:
    """Two new control planes are a majority. They must join the existing etcd cluster, not start an empty one."""
    write_cluster(lab.cluster.file, "control-1", "control-2", "control-3", "worker-1")
    operator.follow("add-a-control-plane", by_hand={1: None, 3: lambda: install(lab, "control-2", "control-3")})
    assert [state for _, state, _ in members(lab.machine("control-3"))] == ["started"] * 3
    lab.kubectl("get", "namespace/monitoring", "--context=life-control-3")


def test_remove_a_control_plane(operator: Operator, lab: Lab) -> None:
    leaving = lab.machine("control-3")

    def switch_off() -> None:
        text = "was removed from the cluster file"
        leaving.wait(lambda: text in leaving.run("nodebake status", check=False).stdout, 120, text)
        leaving.crash()

    write_cluster(lab.cluster.file, "control-1", "control-2", "worker-1")
    operator.follow("remove-a-control-plane", by_hand={1: None, 3: switch_off}, NAME=leaving.name)
    assert {name for *_, name in members(lab.machine("control-1"))} == {"control-1", "control-2"}
