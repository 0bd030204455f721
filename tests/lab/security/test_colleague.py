"""Read-only access to a cluster with one machine, from the grant to a restore of etcd."""

import json

from nodebake.protocol import paths
from tests.lab.harness.operators import Operator
from tests.lab.harness.scenario import BOOT, Baker, install, switched_on
from tests.lab.harness.updates import on_workstation

AS_DANA = "--kubeconfig dana.reader.conf"
STATUS = "kubectl nodebake status --cluster"


def test_a_colleague_reads_the_status_until_the_access_is_revoked(bake: Baker) -> None:
    bake.write("single", "addons: {metricsServer: false}")
    bake.run("single")
    with switched_on(bake, "single") as lab:
        install(lab)
        machine = lab.machine("only")
        operator = Operator(lab, bake.project, has_plugin=True)
        machine.wait(lambda: machine.run("nodebake status --cluster --strict"), BOOT, "the cluster is healthy")
        assert "nodebake-status" not in lab.kubectl("get", "configmaps", "-n=kube-system").stdout

        assert "Wrote dana.reader.conf" in operator.run("kubectl nodebake grant dana")
        lab.wait(lambda: operator.run(f"{STATUS} {AS_DANA}"), BOOT, "the status is published")
        assert "All machines are healthy" in on_workstation(lab, f"{STATUS} --strict {AS_DANA}")
        published = json.loads(operator.run(f"{STATUS} --json {AS_DANA} 2>/dev/null"))
        assert published == json.loads(machine.run("nodebake status --cluster --json").stdout)
        assert "no backup target" in on_workstation(lab, f"kubectl nodebake backup list {AS_DANA}", 1)
        assert "needs an administrator" in on_workstation(lab, f"kubectl nodebake reboot {AS_DANA}", 1)
        print(machine.run("bash", "-c", "time nodebake publish-status").stderr)

        backup = machine.run("nodebake backup").stdout.split()[1].rstrip(".,:")
        on_workstation(lab, "kubectl -n kube-system delete rolebinding nodebake:reader:dana")
        lab.wait(lambda: "revoked" in operator.run(f"{STATUS} {AS_DANA} || true"), 60, "the access is revoked")

        answer = f"{machine.read(paths.ETCD_JOINED_CLUSTER).strip()}\ny\n"
        machine.run("nodebake", "recover", backup, stdin=answer, timeout=2 * BOOT)
        search = "journalctl -u nodebake-update | grep 'deleted the RoleBinding nodebake:reader:dana'"
        machine.wait(lambda: machine.run(search), BOOT, "the restored binding is deleted")
        assert "revoked" in on_workstation(lab, f"{STATUS} {AS_DANA}", 1)
