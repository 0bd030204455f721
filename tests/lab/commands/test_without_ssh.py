"""Operate a cluster with `kubectl nodebake`. Its only machine also has the only API server."""

import json
import os
from concurrent.futures import ThreadPoolExecutor

from tests.lab.harness import workload
from tests.lab.harness.lab import Lab
from tests.lab.harness.operators import Operator
from tests.lab.harness.scenario import BOOT, Baker, install, run_steps, switched_on, wait_healthy
from tests.lab.harness.updates import built_releases, change_payloads, on_workstation, releases
from tests.support.builder.cluster_files import edit
from tests.support.builder.doit_runs import last_bundle

MACHINE = "only"


def test_a_cluster_is_operated_with_only_a_kubeconfig(bake: Baker) -> None:
    bake.write("single", "addons: {metricsServer: false}")
    bake.run("single")
    with switched_on(bake, "single") as lab:
        install(lab)
        run_steps(
            Operator(lab, bake.project, has_plugin=True),
            update_from_pieces,
            kill_the_plugin_at_the_prompt,
            name_a_damaged_piece,
            transfer_files,
            find_the_user_in_the_audit_log,
            reboot,
            find_nothing_left,
            use_kubectl_after_a_login,
            roll_back,
        )


def update_from_pieces(operator: Operator) -> None:
    lab = operator.lab
    machine = lab.machine(MACHINE)
    change_payloads(operator.project, os.urandom(3_000_000).hex())  # restarts the API server, and fills a piece
    edit(lab.cluster.file, "kubelet: {maxPods: 90}", "media: {maxFileSize: 2M}")
    operator.project.doit(f"cluster={lab.cluster.file}", "update")
    on_workstation(lab, f"cp -r {lab.build}/{{updates/.,kubectl-nodebake}} {lab.admin_conf} .")
    assert max(file.stat().st_size for file in lab.folder.glob("blobs/*")) == 2_000_000
    machine.wait(lambda: machine.run("nodebake status --cluster"), BOOT, "the cluster is healthy")
    assert releases(lab) != built_releases(lab)
    output = operator.follow("operate-the-cluster-without-ssh", FILE=last_bundle(lab.build).name)
    assert "uploading: 100%" in output and "doit update since=" in output, output
    assert releases(lab) == built_releases(lab)
    wait_healthy(machine)


def kill_the_plugin_at_the_prompt(operator: Operator) -> None:
    lab = operator.lab
    start = "mkfifo keys; touch plan; kubectl nodebake update *-update-*.tar <>keys >plan 2>&1 &"
    wait = "until grep -F '[y/N]' plan; do kill -0 $! || { cat plan; exit 1; }; sleep 1; done"
    on_workstation(lab, f"{start} {wait}; kill -KILL $!")
    lab.wait(lambda: state(lab) == "finished", 60, "the plan is withdrawn")
    lab.wait(lambda: not files_and_units(lab), 60, "the upload is gone")


def name_a_damaged_piece(operator: Operator) -> None:
    piece = max(operator.lab.folder.glob("blobs/*"))
    script = f"truncate -s -1 {piece}; kubectl nodebake update --dry-run *-update-*.tar"
    assert f": blobs/{piece.name} is damaged" in on_workstation(operator.lab, script, 1)


def transfer_files(operator: Operator) -> None:
    lab = operator.lab
    archive = workload.archive(lab.folder / "my $HOME %n.tar", "lab.local/app:1")
    operator.follow("add-container-images", FILE=f"'{archive}'")
    operator.follow("back-up-etcd", by_hand={2: None}, FILE="backup.age")
    digest = on_workstation(lab, "sha256sum backup.age").split()[0]
    assert digest in lab.machine(MACHINE).run("sha256sum /var/lib/nodebake-backups/*.age").stdout
    assert "about.txt" in on_workstation(lab, "kubectl nodebake diagnose; tar -tf nodebake-*.tar.gz")


def find_the_user_in_the_audit_log(operator: Operator) -> None:
    lab = operator.lab
    expected = lab.machine(MACHINE).run("nodebake admit stranger", check=False)
    assert expected.stderr in on_workstation(lab, "kubectl nodebake admit stranger", expected.returncode)
    search = "grep -h 'command=admit.*command=stranger' /var/log/kubernetes/*.log"
    assert "nodebake:admin:admin" in lab.wait(lambda: lab.machine(MACHINE).run(search).stdout, 60, "it is logged")
    lab.wait(lambda: not jobs_and_pods(lab), BOOT, "Kubernetes has deleted the killed plug-in's Job")


def reboot(operator: Operator) -> None:
    lab = operator.lab
    machine = lab.machine(MACHINE)
    wait_healthy(machine)
    command = ThreadPoolExecutor(1).submit(on_workstation, lab, "echo y | kubectl nodebake reboot")
    lab.wait(lambda: machine.wants_reboot or command.done(), 2 * BOOT, "the machine reboots")
    assert not command.done(), command.result()
    assert "console or with SSH" in on_workstation(lab, "kubectl nodebake status", 1)
    machine.power_on()
    assert "finished" in command.result().partition("waiting for the API server")[2]


def find_nothing_left(operator: Operator) -> None:
    operator.lab.wait(lambda: not jobs_and_pods(operator.lab), BOOT, "no pod is left")
    assert files_and_units(operator.lab) == ""


def use_kubectl_after_a_login(operator: Operator) -> None:
    assert MACHINE in operator.lab.machine(MACHINE).run("bash", "-lc", "kubectl get nodes").stdout


def roll_back(operator: Operator) -> None:
    lab = operator.lab
    machine = lab.machine(MACHINE)
    wait_healthy(machine)
    assert "not confirmed" in on_workstation(lab, "echo n | kubectl nodebake update rollback", 1)
    output = on_workstation(lab, "echo y | kubectl nodebake update rollback")
    assert "finished rolling back" in output and "Wrote the receipt" in output, output
    assert releases(lab) != built_releases(lab)
    wait_healthy(machine)
    assert "finished rolling back" in on_workstation(lab, "kubectl nodebake update")


def state(lab: Lab) -> str:
    rollout = lab.kubectl("get", "-n=kube-system", "cm/nodebake-update", "-o=jsonpath={.data.rollout}").stdout
    return str(json.loads(rollout)["state"])


def jobs_and_pods(lab: Lab) -> str:
    return lab.kubectl("get", "jobs,pods", "-n=kube-system", "-l=job-name", "-o=name").stdout


def files_and_units(lab: Lab) -> str:
    return lab.machine(MACHINE).run("find /tmp /var/tmp /root /run/systemd/transient -name '*kubectl-nodebake*'").stdout
