"""Cause the faults that operators meet first, and follow the manual's pages for them."""

import re
import shutil
from functools import partial

from tests.lab.harness import checks, workload
from tests.lab.harness.lab import Lab
from tests.lab.harness.operators import Operator
from tests.lab.harness.scenario import Baker, check_status_fits, install, power_on, run_steps, switched_on


def test_the_procedures_for_common_faults(bake: Baker) -> None:
    with switched_on(bake, "aid") as lab:
        install(lab)
        run_steps(
            Operator(lab, bake.project),
            add_a_missing_image,
            repair_dns,
            read_the_status,
            collect_an_archive,
            repair_a_node,
            shut_down_and_start,
            free_a_full_disk,
            keep_the_etcd_member,
            remove_the_worker,
        )


def add_a_missing_image(operator: Operator) -> None:
    lab = operator.lab
    checks.apply(lab, *workload.web())
    lab.wait(lambda: "ImagePullBackOff" in lab.kubectl("get", "pods").stdout, 120, "the pod lacks its image")
    [pod] = checks.items(lab, "pods")
    target = f"/proc/{lab.machine('control-1').pid}/root/root/image.tar"
    by_hand = {3: partial(shutil.copyfile, operator.project.clusters / "busybox.tar", target)}
    words = {"NAMESPACE": "default", "POD": pod["metadata"]["name"], "FILE": "/root/image.tar"}
    operator.follow("fix-imagepullbackoff", "control-1", by_hand, **words)
    assert f"\n{workload.IMAGE}  " in lab.machine("control-1").run("nodebake images").stdout


def repair_dns(operator: Operator) -> None:
    """Without kube-proxy, the worker sends queries to pods that no longer exist."""
    lab = operator.lab
    pod = wait_for_pod_with_dns(lab)
    lab.machine("worker-1").run("systemctl stop kube-proxy")
    lab.kubectl("delete", "pods", "-n=kube-system", "-l=k8s-app=kube-dns", "--grace-period=1")
    lookup = lab.kubectl("exec", pod, "--", "busybox", "nslookup", "kubernetes.default.svc.cluster.local", check=False)
    assert "Name:" not in lookup.stdout
    operator.follow("fix-dns", "worker-1", NAMESPACE="default", POD=pod)


def read_the_status(operator: Operator) -> None:
    for machine in operator.lab.machines.values():
        check_status_fits(machine)


def collect_an_archive(operator: Operator) -> None:
    """Each machine has leaked a line of a private key into its journal."""
    lab = operator.lab
    keys = {
        "etcd-1": "/etc/etcd/pki/peer.key",
        "control-1": "/etc/kubernetes/pki/kubernetes-ca.key",
        "worker-1": "/var/lib/kubelet/pki/kubelet-client-current.pem",
    }
    secrets = []
    for name, file in keys.items():
        secrets.append(lab.machine(name).run("cat", file).stdout.partition("PRIVATE KEY-----\n")[2].split()[0])
        lab.machine(name).run("systemd-cat --priority=warning", stdin=f"{name} leaks {secrets[-1]}\n")
    assert "incomplete" not in operator.follow("collect-a-support-archive", by_hand={2: None})
    for name in keys:
        unpack = f"tar -xOf /root/nodebake-aid-*.tar.gz --wildcards '*/machines/{name}.tar.gz' | tar -xzO"
        text = lab.machine("control-1").run(unpack).stdout
        assert set(re.findall(rf"{name} leaks (.*)", text)) == {"[removed]"}
        assert not any(secret in text for secret in secrets)


def repair_a_node(operator: Operator) -> None:
    lab = operator.lab
    before = checks.web_containers(lab)
    lab.machine("worker-1").run("systemctl stop kubelet containerd")
    wait_for_row(lab, "worker-1 worker not healthy NotReady")
    operator.follow("fix-a-notready-node", "worker-1", {3: None}, NAME="worker-1")
    wait_for_row(lab, "worker-1 worker healthy Ready v1")
    assert checks.web_containers(lab) == before


def shut_down_and_start(operator: Operator) -> None:
    lab = operator.lab

    def start_etcd_last() -> None:
        power_on(lab, "worker-1", "control-1")
        wait_for_row(lab, "control-1 control-plane not healthy unknown -", "etcd-1 etcd no report")
        power_on(lab, "etcd-1")

    by_hand = {
        4: lambda: power_off(lab, "worker-1"),
        5: lambda: power_off(lab, "control-1", "etcd-1"),
        6: start_etcd_last,
    }
    operator.follow("shut-down-and-restart-the-site", by_hand=by_hand)
    wait_for_row(lab, "etcd-1 etcd healthy - -", "worker-1 worker healthy Ready v1")
    wait_for_pod_with_dns(lab)


def free_a_full_disk(operator: Operator) -> None:
    """Containers share the host's disk, so the kubelet gets a file system of its own, in a sparse file."""
    worker = operator.lab.machine("worker-1")
    folder = "/var/lib/kubelet"
    worker.run(f"systemctl stop kubelet && mkfs.ext4 -q -d {folder} /root/disk 4G && mount -o loop /root/disk {folder}")
    worker.run(f"fallocate -l $(df -B1 --output=avail {folder} | tail -n 1) {folder}/forgotten.iso")
    worker.run("systemctl start kubelet")
    wait_for_row(operator.lab, "DiskPressure")
    by_hand = {4: partial(worker.run, f"rm {folder}/forgotten.iso")}
    output = operator.follow("free-up-disk-space", "worker-1", by_hand, NAME="worker-1", FOLDER=folder)
    assert re.search(rf"100% .* {folder}\n", output) and "forgotten.iso" in output


def keep_the_etcd_member(operator: Operator) -> None:
    refusal = operator.lab.machine("etcd-1").run("echo etcd-1 | nodebake retire", check=False)
    assert "etcd still needs its member etcd-1" in refusal.stderr


def remove_the_worker(operator: Operator) -> None:
    lab = operator.lab
    file = lab.cluster.file

    def retire() -> None:
        worker = lab.machine("worker-1")
        assert "files only" in operator.follow("retire-a-machine", worker.name, {1: None, 3: None})
        folders = "/etc/kubernetes /etc/nodebake /var/lib/nodebake-generations /var/lib/kubelet /var/lib/containerd"
        assert worker.run(f"find {folders} -xdev -type f").stdout == ""
        assert worker.run("pgrep -lx 'kubelet|containerd'", check=False).stdout == ""
        worker.crash()

    def remove_entry() -> None:
        wait_for_row(lab, "worker-1 worker no report")
        text = re.sub(r".*name: worker-1.*\n", "", file.read_text())
        file.write_text(text.replace("role: control-plane", "role: control-plane, taints: []"))

    operator.follow("remove-a-worker", by_hand={1: None, 3: retire, 4: remove_entry}, NAME="worker-1")
    assert "worker-1" not in lab.machine("control-1").run("nodebake status --cluster").stdout
    assert not checks.items(lab, "secrets", "-n=kube-system", "-l=nodebake.local/machine=worker-1")


def power_off(lab: Lab, *names: str) -> None:
    for name in names:
        lab.machine(name).shutdown()


def wait_for_pod_with_dns(lab: Lab) -> str:
    """Return the name of the test's pod, once the pod resolves the name of its Service."""
    address = checks.get(lab, "service/web")["spec"]["clusterIP"]

    def working_pod() -> str:
        [pod] = checks.wait_pods(lab, "app=web", 1)
        name: str = pod["metadata"]["name"]
        return name if checks.resolve(lab, name, "web.default.svc") == address else ""

    return lab.wait(working_pod, 120, "the pod has DNS")


def wait_for_row(lab: Lab, *texts: str) -> None:
    """Wait until `nodebake status --cluster` prints these words. Only a command may be wider than 80 columns."""

    def is_shown() -> bool:
        output = lab.machine("control-1").run("sleep 2; nodebake status --cluster", check=False).stdout
        assert all(len(line) <= 80 or "nodebake " in line for line in output.splitlines()), output
        return all(text in " ".join(output.split()) for text in texts)

    lab.wait(is_shown, 150, f"the status of the cluster has: {texts}")
