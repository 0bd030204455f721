"""Follow the pages of the manual on small clusters. Several pages share one update, which takes a minute."""

import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from nodebake.agent.etcd import backups
from nodebake.builder.clusterfile import validation
from nodebake.protocol import paths
from tests.lab.harness import checks, updates
from tests.lab.harness.checks import get, items
from tests.lab.harness.lab import Lab
from tests.lab.harness.machine import Machine
from tests.lab.harness.operators import Operator, Procedure
from tests.lab.harness.scenario import BOOT, Baker, install, members, power_on, run_steps
from tests.lab.install import admission
from tests.support.builder.cluster_files import merged

HEAD = """\
apiVersion: nodebake/v1
name: life
machineNetwork: {subnet: 192.168.10.0/24}
addons: {metricsServer: false, localStorage: false}
"""
NUMBERS = {"control-1": 11, "control-2": 12, "control-3": 13, "worker-1": 21, "worker-2": 22}


FILES = ("/etc/kubernetes/pki/kube-apiserver.crt", "/etc/etcd/pki/server.crt", "/etc/etcd/pki/peer.crt")
PORTS = (6443, 2379, 2380)


def write_cluster(file: Path, *names: str, settings: str = "") -> None:
    line = '  - {{name: {0}, role: {1}, address: 192.168.10.{2}, mac: "52:54:00:00:10:{2}"}}\n'
    nodes = [line.format(name, "worker" if "worker" in name else "control-plane", NUMBERS[name]) for name in names]
    file.write_text(merged(f"{HEAD}nodes:\n{''.join(nodes)}", settings))


@contextmanager
def first_control_plane(bake: Baker) -> Iterator[Operator]:
    """Install control-1 of a cluster that also has worker-1. The lab has room for all machines of NUMBERS."""
    project = bake.project
    project.remember("life")
    file = project.clusters / "life.yaml"
    write_cluster(file, *NUMBERS)
    project.doit("os", f"cluster={file}")  # the lab mounts it before the page builds the cluster
    with Lab(project.root / "build/life", validation.load(file, now=datetime.now(UTC))) as lab:
        write_cluster(file, "control-1", "worker-1")
        operator = Operator(lab, project)
        detach = partial(lab.machine("control-1").eject, "cidata")
        by_hand = {2: None, 3: lambda: install(lab, "control-1"), 4: None, 6: detach}
        operator.follow("install-the-machines", by_hand=by_hand)
        yield operator


def test_the_procedures_for_keys_and_workers(bake: Baker) -> None:
    with first_control_plane(bake) as operator:
        run_steps(
            operator,
            renew_keys_and_install_two_workers,
            refuse_bundles_that_do_not_fit,
            let_the_timer_make_a_backup,
            make_room_in_etcd,
            copy_the_ca_of_the_kubelets,
            replace_a_worker,
            deny_one_worker_and_bring_back_the_other,
            restore_the_secret_store,
        )


def renew_keys_and_install_two_workers(operator: Operator) -> None:
    lab = operator.lab
    plane = lab.machine("control-1")
    old_token = lab.wait(lambda: tokens(lab).get("worker-1"), 60, "worker-1 has a token")
    old_serials = serials(plane)
    stolen = shutil.copyfile(lab.admin_conf, lab.folder / "stolen.conf")

    def add_worker() -> None:
        write_cluster(lab.cluster.file, "control-1", "worker-1", "worker-2")

    operator.project.doit("rekey", "control-1", f"cluster={lab.cluster.file}")
    operator.follow_together(
        Procedure("replace-an-expired-iso", {"NAME": "worker-1"}, {3: lambda: power_on(lab, "worker-1")}),
        Procedure("revoke-a-kubeconfig", {"NAME": "admin"}),
        Procedure("add-a-worker", {"NAME": "worker-2"}, {1: add_worker, 3: lambda: power_on(lab, "worker-2")}),
    )

    checks.wait_installed(lab, BOOT)
    checks.wait_ready(lab, BOOT, set(lab.machines))
    assert old_token not in tokens(lab).values()
    assert set(old_serials).isdisjoint(serials(plane))
    assert "Forbidden" in lab.kubectl("get", "nodes", f"--kubeconfig={stolen}", check=False).stderr
    # A CustomResourceDefinition that an API server accepts just before it stops is unusable for five minutes.
    times = "systemctl show --value -p InactiveExitTimestampMonotonic kube-apiserver nodebake-controller"
    api_server, controller = map(int, plane.run(times).stdout.split())
    assert api_server < controller, "the controller must wait for the restart of the API server"


def refuse_bundles_that_do_not_fit(operator: Operator) -> None:
    """A machine claims to have another artifact, with another version or architecture."""
    lab = operator.lab
    for name, file, edit, reason in (
        ("control-1", "versions", r'"kubernetes": "[^"]*/"kubernetes": "v1.30.0', "minor version"),
        ("control-1", "versions", r'"etcd": "[^"]*/"etcd": "v3.3.0', "minor version"),
        ("worker-1", "node", "amd64/arm64", "is a worker on arm64"),
    ):
        machine = lab.machine(name)
        files = (f"/etc/nodebake/{file}.json", paths.INSTALLED)
        machine.run("sed", "-i.true", f"s/{edit}/; s/^[0-9a-f]*$/other/", *files)
        updates.assert_refused(lab.machine("control-1"), f"{updates.BUNDLE} --yes", reason)
        for path in reversed(files):  # otherwise the finished rollout could reinstall the machine
            machine.run("mv", f"{path}.true", path)


def let_the_timer_make_a_backup(operator: Operator) -> None:
    """The timer must start a backup when the last one is six hours old."""
    plane = operator.lab.machine("control-1")
    listing = f"ls {paths.ETCD_BACKUPS}"
    before = plane.run(listing).stdout
    folder = f"/run/systemd/system/{backups.TIMER}.d"
    plane.run(f"mkdir -p {folder} && cat >{folder}/now.conf", stdin="[Timer]\nRandomizedDelaySec=0\n")
    plane.run(f"systemctl daemon-reload && systemctl stop {backups.TIMER}")
    plane.run(f"touch -d -6hours /var/lib/systemd/timers/stamp-{backups.TIMER} && systemctl start {backups.TIMER}")
    plane.wait(lambda: plane.run(listing).stdout != before, 120, "there is a new backup")


def make_room_in_etcd(operator: Operator) -> None:
    lab = operator.lab
    assert "control-1" in operator.follow("free-up-space-in-etcd") and not checks.items(lab, "csr")


def copy_the_ca_of_the_kubelets(operator: Operator) -> None:
    lab = operator.lab
    lab.kubectl("create", "namespace", "monitoring")
    operator.follow("verify-kubelet-certificates-in-prometheus")
    authority = lab.machine("control-1").read("/etc/kubernetes/pki/kubelet-serving-ca.crt")
    assert get(lab, "cm/kubelet-serving-ca", "-n=monitoring")["data"] == {"ca.crt": authority}


def replace_a_worker(operator: Operator) -> None:
    lab = operator.lab
    before = get(lab, "node/worker-1")["metadata"]["uid"]
    lab.machine("worker-1").crash()
    lab.reinstall("worker-1")
    admission.wait_until_silent(lab, "worker-1")
    operator.follow("replace-a-machine-or-its-disk", by_hand={2: lambda: install(lab, "worker-1")}, NAME="worker-1")
    assert get(lab, "node/worker-1")["metadata"]["uid"] != before


def deny_one_worker_and_bring_back_the_other(operator: Operator) -> None:
    """The certificate of worker-1 has expired. This step also backs up the secret store, two generations early."""
    lab = operator.lab
    shutil.copytree(secret_store(lab), lab.folder / "secret-store")
    worker = lab.machine("worker-1")
    file = "/var/lib/kubelet/pki/kubelet-client-current.pem"
    expired = worker.run(f"openssl x509 -in {file} -key {file} -days 0 && openssl pkey -in {file}").stdout
    worker.run(f"cat >{file} && sleep 2 && systemctl --no-block restart kubelet", stdin=expired)

    def deny_worker() -> None:
        write_cluster(lab.cluster.file, "control-1", "worker-1", "worker-2", settings="access: {denied: [worker-2]}")
        operator.project.doit("node:control-1", f"cluster={lab.cluster.file}")  # counts as a generation

    page = "rejoin-after-a-long-shutdown"
    operator.follow_together(
        Procedure("deny-a-machine", {"NAME": "worker-2"}, {1: deny_worker}),
        Procedure(page, {"NAME": "worker-1"}, {4: lambda: apply(operator, "worker-1")}),
    )

    checks.wait_ready(lab, 60, {"worker-1"})
    assert worker.run("cat", file).stdout != expired
    assert "answers 500" in lab.machine("worker-2").run("nodebake status", check=False).stdout
    lab.machine("worker-2").crash()


def restore_the_secret_store(operator: Operator) -> None:
    """The build folder is lost too, and the backup of the store is older than the history."""
    lab = operator.lab
    store = secret_store(lab)
    before = generation(lab)
    for folder in (store, lab.build):
        shutil.rmtree(folder)
    by_hand = {1: lambda: shutil.copytree(lab.folder / "secret-store", store)}
    operator.follow("restore-the-secret-store", by_hand=by_hand, NAME="worker-1 admin.conf")
    apply(operator, "control-1")
    lab.wait(lambda: generation(lab) > before, 60, "the new generation is applied, with the new administrator")


def test_the_procedures_for_control_planes(bake: Baker) -> None:
    with first_control_plane(bake) as operator:
        run_steps(operator, add_two_control_planes, remove_a_control_plane)


def add_two_control_planes(operator: Operator) -> None:
    """Two new control planes are a majority. They must join the existing etcd cluster, not start an empty one."""
    lab = operator.lab
    lab.kubectl("create", "configmap", "before")
    write_cluster(lab.cluster.file, "control-1", "control-2", "control-3", "worker-1")
    operator.follow("add-a-control-plane", by_hand={1: None, 3: lambda: install(lab, "control-2", "control-3")})
    assert [state for _, state, _ in members(lab.machine("control-3"))] == ["started"] * 3
    lab.kubectl("get", "configmap/before", "--context=life-control-3")


def remove_a_control_plane(operator: Operator) -> None:
    lab = operator.lab
    leaving = lab.machine("control-3")

    def retire() -> None:
        text = "was removed from the cluster file"
        leaving.wait(lambda: text in leaving.run("nodebake status", check=False).stdout, 120, text)
        operator.follow("retire-a-machine", leaving.name, {1: None, 3: leaving.crash})

    write_cluster(lab.cluster.file, "control-1", "control-2", "worker-1")
    operator.follow("remove-a-control-plane", by_hand={1: None, 3: retire}, NAME=leaving.name)
    assert {name for *_, name in members(lab.machine("control-1"))} == {"control-1", "control-2"}


def test_the_iso_of_the_only_control_plane_is_revoked(bake: Baker) -> None:
    with first_control_plane(bake) as operator:
        plane = operator.lab.machine("control-1")
        stolen_keys = plane.run("cat", paths.ETCD_BACKUP_KEY, paths.UPDATE_KEY, paths.WORKERS_KEY).stdout
        plane.run(f"cp /etc/kubernetes/scheduler.conf {paths.MACHINE_CERTIFICATE} /root")
        use_stolen_config = f"{paths.PROGRAMS}/kubectl --kubeconfig=/root/scheduler.conf get --raw=/api"
        plane.run(use_stolen_config)

        def apply_tarball() -> None:
            apply(operator, "control-1")

        by_hand = {1: None, 3: apply_tarball, 7: None, 8: None}
        output = operator.follow("revoke-a-control-planes-iso", by_hand=by_hand, NAME="control-1")

        assert "logged in" in plane.run(use_stolen_config, check=False).stderr
        assert plane.read("/root/machine.pem") != plane.read(paths.MACHINE_CERTIFICATE)
        assert plane.read(paths.UPDATE_KEY).split()[0] not in stolen_keys
        backup = re.findall(r"/\S+\.age", output)[-1]
        decrypt = f"{paths.PROGRAMS}/age --decrypt -i - -o /dev/null {backup}"
        assert "no identity matched" in plane.run(decrypt, stdin=stolen_keys, check=False).stderr


def apply(operator: Operator, name: str) -> str:
    source = operator.lab.build / f"nodes/{name}.tar"
    target = f"/proc/{operator.lab.machine(name).pid}/root/root/update/node.tar"
    return operator.follow(
        "apply-an-artifact-to-a-running-machine", name, {3: lambda: shutil.copyfile(source, target)}, NAME=name
    )


def generation(lab: Lab) -> int:
    return int(get(lab, "cm/nodebake-inventory", "-n=kube-system")["data"]["applied"])


def secret_store(lab: Lab) -> Path:
    return lab.cluster.file.with_suffix(".yaml.secrets")


def serials(machine: Machine) -> list[str]:
    """Return the serial numbers of a machine's certificates. Assert that its daemons use the ones on the disk."""
    on_disk = [machine.run(f"openssl x509 -noout -serial -in {file}").stdout.strip() for file in FILES]
    client = f"openssl s_client -cert {FILES[2]} -key {FILES[2].removesuffix('crt')}key -connect {machine.node.address}"
    served = [
        machine.run(f"{client}:{port} </dev/null 2>/dev/null | openssl x509 -noout -serial").stdout for port in PORTS
    ]
    assert [serial.strip() for serial in served] == on_disk
    return on_disk


def tokens(lab: Lab) -> dict[str, str]:
    """Return the ID of the bootstrap token in the cluster for each machine that has one."""
    secrets = items(lab, "secrets", "-n", "kube-system", "--field-selector=type=bootstrap.kubernetes.io/token")
    return {
        secret["metadata"]["labels"]["nodebake.local/machine"]: secret["metadata"]["name"].removeprefix(
            "bootstrap-token-"
        )
        for secret in secrets
    }
