"""Renew the certificates of a machine that has nine days left, roll the update back, and repair expired ones."""

import re
import shutil
from dataclasses import replace
from datetime import UTC, datetime, timedelta

from nodebake.builder.clusterfile import validation
from nodebake.builder.credentials import certificates, store
from tests.lab.harness import updates
from tests.lab.harness.operators import Operator
from tests.lab.harness.scenario import BOOT, Baker, install, run_steps, switched_on, wait_healthy
from tests.support.security.certificates import data

MACHINE = "only"
AGE = timedelta(days=1096 - 9)
PORTS = (6443, 6444, 2379, 2380)


class OperatorWithOldKubeconfig(Operator):
    def update(self) -> str:
        lab = self.lab

        def carry() -> None:
            updates.on_workstation(lab, f"cp -r {lab.build}/updates/. .")

        file = "single-update-2.tar --kubeconfig=old.conf"
        return self.follow("update-the-cluster", by_hand={1: None, 3: carry, 5: None}, FILE=file)


def test_an_update_renews_the_certificates(bake: Baker) -> None:
    file = bake.write("single", "addons: {metricsServer: false}", "media: {installBy: 1090d}")
    now = datetime.now(UTC)
    store.open(store.default_directory(file), validation.load(file, now=now), now=now - AGE)
    bake.run("single")
    with switched_on(bake, "single") as lab:
        install(lab)
        run_steps(
            OperatorWithOldKubeconfig(lab, bake.project, has_plugin=True), renew, roll_back, repair_expired_certificates
        )


def days_left(operator: Operator) -> set[int]:
    """Return the days left of the certificates that the daemons serve, rounded."""
    machine = operator.lab.machine(MACHINE)
    client = (
        f"openssl s_client -cert /etc/etcd/pki/peer.crt -key /etc/etcd/pki/peer.key -connect {machine.node.address}"
    )
    outputs = [machine.run(f"{client}:{port} </dev/null | openssl x509 -noout -enddate").stdout for port in PORTS]
    ends = [datetime.strptime(output.strip(), "notAfter=%b %d %H:%M:%S %Y GMT") for output in outputs]
    return {round((end.replace(tzinfo=UTC) - datetime.now(UTC)) / timedelta(days=1)) for end in ends}


def renew(operator: Operator) -> None:
    lab = operator.lab
    machine = lab.machine(MACHINE)
    wait_healthy(machine)
    assert days_left(operator) == {9}
    assert "certificates: update the cluster before" in machine.run("nodebake status").stdout
    old = f"--kubeconfig={shutil.copyfile(lab.admin_conf, lab.folder / 'old.conf')}"
    output = operator.follow("renew-certificates", by_hand={2: None})
    plan = output.partition("built with Nodebake")[2]
    assert re.search("renewed certificates: admin.conf.*, only", plan)
    assert "expires on" not in plan and "revokes" not in plan and "replaced" not in plan
    wait_healthy(machine)
    assert days_left(operator) == {1096}
    assert "expires on" not in machine.run("nodebake status").stdout
    assert MACHINE in lab.kubectl("get", "nodes", old).stdout
    assert MACHINE in lab.kubectl("get", "nodes").stdout
    machine.wait(lambda: machine.run("nodebake status --cluster"), BOOT, "the cluster is healthy")
    status = updates.on_workstation(lab, f"kubectl nodebake status --cluster {old}")
    assert "this kubeconfig expires on" in status and "Certificates: rotate the CAs before" in status


def roll_back(operator: Operator) -> None:
    assert "finished" in updates.on_workstation(operator.lab, "kubectl nodebake update rollback --yes")
    wait_healthy(operator.lab.machine(MACHINE))
    assert days_left(operator) == {1096}


def repair_expired_certificates(operator: Operator) -> None:
    """Containers share the host's clock, so the machine gets certificates that have expired."""
    lab = operator.lab
    machine = lab.machine(MACHINE)
    now = datetime.now(UTC)
    secrets = store.open(store.default_directory(lab.cluster.file), lab.cluster, now=now, generate=False)
    expired = replace(secrets, renewed={MACHINE: now - timedelta(days=1100)})
    for file in certificates.for_node(lab.cluster, machine.node, expired):
        machine.run(f"cat >{file.path}", stdin=data(file).decode())
    machine.run("systemctl restart --no-block etcd kube-apiserver nodebake-content")
    lab.wait(lambda: lab.kubectl("get", "nodes", "--request-timeout=3s", check=False).returncode, 60, "the API is down")
    updates.build(lab, operator.project, "certificates: {validity: {leaf: 1095d}}")
    folder = updates.copy_tarball(machine, lab.build / f"nodes/{MACHINE}.tar")
    machine.run("nodebake", "apply", folder, timeout=BOOT)
    assert days_left(operator) == {1095}
    assert MACHINE in lab.kubectl("get", "nodes").stdout
