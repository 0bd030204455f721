"""Tests of whole clusters of containers, from power-on: ways to start, failures, and recovery.

Each test reports how long its steps took. `pytest tests/lab -m ""` runs all tests, including the slow ones.
"""

from __future__ import annotations

import shutil
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from recipes.lab.background import ready_nodes
from recipes.lab.container import Container
from recipes.lab.lab import Lab
from recipes.lab.machine import Machine, wait
from tests.lab import benchmark, checks, workload
from tests.lab.checks import check_cluster, get, items, wait_ready
from tests.lab.operators import Operator
from tests.lab.scenario import (
    BOOT,
    MESSAGES,
    Baker,
    Debian12,
    Debian14,
    advised_command,
    cut_power_at,
    lease_holder,
    power_on,
    report,
    report_times,
    snapshot,
    stored_writes,
    switched_on,
    wait_moved,
    wait_settled,
    writing,
)

# ---- tests that share one cluster with three control planes and three workers, and must leave it working


@pytest.fixture(scope="module")
def ha(bake: Baker) -> Iterator[Lab]:
    """Six machines with three distributions, which were switched on together and form a working cluster."""
    distributions = {"control-1": Debian12, "worker-1": Debian12, "control-2": Debian14, "worker-2": Debian14}
    with switched_on(bake, "ha", other_kinds=distributions) as lab:
        wait_settled(lab, power_on(lab))
        yield lab


def test_six_machines_form_a_cluster(ha: Lab) -> None:
    assert ready_nodes(ha) == set(ha.machines)
    planes = {node.name for node in ha.cluster.control_planes}
    for node in items(ha, "nodes"):
        labels = node["metadata"]["labels"]
        role = "control-plane" if node["metadata"]["name"] in planes else "worker"
        assert labels[f"node-role.kubernetes.io/{role}"] == ""
    tokens = ("secrets", "-n", "kube-system", "--field-selector=type=bootstrap.kubernetes.io/token")
    wait(lambda: items(ha, *tokens) == [], 180, "the tokens are deleted")
    assert all(checks.condition(request, "Approved") for request in items(ha, "csr"))
    for name in ha.machines:
        assert ha.machine(name).run("systemctl", "--failed", "--no-legend", "--plain").stdout == ""
        # The machine's own cloud-init validates user-data, and since Debian 13 also network-config.
        output = ha.machine(name).run("cloud-init", "schema", "--system").stdout
        assert output.count("Valid schema") == 2 or output == "Valid cloud-config: system userdata\n", output
        assert f"/api/v1/nodes/{name} is healthy" in ha.machine(name).run("nodebake status").stdout


@pytest.mark.parametrize("name", ["control-1", "worker-1"])
def test_running_first_boot_again_changes_nothing(ha: Lab, name: str) -> None:
    machine = ha.machine(name)
    before = snapshot(machine)
    for command in ("sh /var/lib/nodebake/first-boot install", "systemctl restart nodebake-first-boot.service"):
        machine.run(command)
        assert snapshot(machine) == before
    assert machine.run("test -e /etc/cloud/cloud-init.disabled").returncode == 0


def test_kubectl_reaches_kubelets_with_verification(ha: Lab) -> None:
    for node in items(ha, "nodes"):
        name = node["metadata"]["name"]
        assert '"cpu"' in ha.kubectl("get", "--raw", f"/api/v1/nodes/{name}/proxy/stats/summary").stdout
        # This endpoint has the figures for `kubectl top`.
        metrics = ha.kubectl("get", "--raw", f"/api/v1/nodes/{name}/proxy/metrics/resource").stdout
        assert "node_cpu_usage_seconds_total" in metrics


def test_only_root_can_read_the_kubeconfig_on_a_machine(ha: Lab) -> None:
    machine = ha.machine("control-1")
    path = "/etc/kubernetes/admin.conf"
    login = ". /etc/profile"
    mode = f"stat --format='%a %U' {path}"
    assert machine.run(f"{login}; echo ${{KUBECONFIG-none}}; {mode}").stdout == "none\n600 root\n"
    original = machine.read(path)
    machine.write(path, (ha.build / "admin.conf").read_text())
    try:
        machine.run(f"chmod 644 {path} && systemd-tmpfiles --create")
        assert machine.run(mode).stdout == "600 root\n"
        assert "control-1" in machine.run(f"{login}; kubectl get nodes").stdout
    finally:
        machine.write(path, original)


@pytest.mark.long
def test_all_findings_of_the_cis_benchmark_are_explained(ha: Lab) -> None:
    count = run_benchmark(ha, "control-1", "master", "etcd", "controlplane", "node")
    assert count["PASS"] >= 87 and count["WARN"] == len(benchmark.explained_checks())
    run_benchmark(ha, "worker-1", "node")


def run_benchmark(
    lab: Lab, name: str, *targets: str, selects: Callable[[str], bool] = lambda check: True
) -> Counter[str]:
    """Run kube-bench on a machine, and return the number of checks for each result.

    Assert that no check fails or is skipped, and that hardening.md explains exactly the checks that warn.

    selects: returns whether to consider a check; all by default
    """
    machine = lab.machine(name)
    assert isinstance(machine, Container)
    results = {check: state for check, state in benchmark.run_checks(machine, *targets).items() if selects(check)}
    count = Counter(results.values())
    report(f"{name}: {count}")
    warnings = {check for check, state in results.items() if state == "WARN"}
    assert {check: state for check, state in results.items() if state not in ("PASS", "WARN")} == {}
    assert warnings == {check for check in benchmark.explained_checks() if check in results}
    return count


def test_a_restarted_kubelet_keeps_its_pods_running(ha: Lab) -> None:
    machine = ha.machine("worker-2")
    before = checks.containers(ha)
    machine.run("systemctl restart kubelet")
    time.sleep(5)
    machine.run("nodebake health")
    assert machine.run("systemctl show --property=NRestarts kubelet").stdout == "NRestarts=0\n"
    assert "worker-2" in ready_nodes(ha)
    assert checks.containers(ha) == before


def test_a_killed_control_plane_loses_no_acknowledged_write(ha: Lab) -> None:
    """Kill the machine whose controller-manager leads, during constant writes through a worker's load balancer."""
    leader = lease_holder(ha, "kube-controller-manager")
    leases = [name for name in ("kube-controller-manager", "kube-scheduler") if lease_holder(ha, name) == leader]
    with writing(ha, "worker-2") as load:
        time.sleep(5)
        ha.machine(leader).crash()
        killed = time.monotonic()
        for lease in leases:
            wait_moved(ha, lease, leader)
            report(f"{lease} moved from {leader} after {time.monotonic() - killed:.1f} s")
            assert time.monotonic() - killed < 26, "a lease expires after 24 s; the rest is for the check itself"
        time.sleep(max(0.0, 20 - (time.monotonic() - killed)))
    report(f"{len(load.acknowledged)} writes acknowledged, {len(load.failed)} failed: {load.failed}")
    assert load.acknowledged <= stored_writes(ha), "an acknowledged write is gone"
    assert len(load.acknowledged) > 100
    assert len(load.failed) <= 20, load.failed
    ha.kubectl("delete", "cm", "-l", "app=writer", "--wait=false")
    clock = power_on(ha, leader)
    wait_ready(ha, BOOT, {leader}, clock)
    report_times(clock)


def test_a_deleted_image_is_restored(ha: Lab) -> None:
    machine = ha.machine("worker-3")
    crictl = "/opt/nodebake/current/bin/crictl"
    image = f"{crictl} inspecti -q {workload.IMAGE}"
    pods = [pod["metadata"]["name"] for pod in items(ha, "pods") if pod["spec"]["nodeName"] == "worker-3"]
    ha.kubectl("delete", "pod", "--grace-period=0", "--force", *pods, check=False)
    machine.wait(lambda: machine.run(f"{crictl} rmi {workload.IMAGE}").returncode == 0, 30, "the image is deleted")
    machine.wait(lambda: machine.run(image).returncode == 0, 120, "the image comes back")
    assert '"pinned": true' in machine.run(image).stdout
    checks.wait_pods(ha, "app=web", 3)


def test_a_reinstalled_machine_joins_again_and_renews_its_certificates(ha: Lab) -> None:
    """Reinstall a machine from the same artifact. Certificates that last two minutes show that they are renewed."""
    for node in ha.cluster.control_planes:
        unit = "/etc/systemd/system/kube-controller-manager.service"
        ha.machine(node.name).run(f"sed -i 's/--cluster-signing-duration=.*h /--cluster-signing-duration=2m /' {unit}")
        ha.machine(node.name).run("systemctl daemon-reload && systemctl restart kube-controller-manager.service")
    machine = ha.machine("worker-3")
    machine.crash()
    ha.kubectl("delete", "node", "worker-3")
    machine = ha.reinstall("worker-3")
    clock = power_on(ha, "worker-3")
    wait_ready(ha, BOOT, {"worker-3"}, clock)
    report_times(clock)
    current = "readlink /var/lib/kubelet/pki/kubelet-client-current.pem"
    first = machine.run(current).stdout
    wait(lambda: machine.run(current).stdout != first, 180, "the client certificate is renewed")
    renewals = [
        request
        for request in items(ha, "csr")
        if request["spec"]["username"] == "system:node:worker-3"
        and request["spec"]["signerName"] == "kubernetes.io/kube-apiserver-client-kubelet"
    ]
    assert renewals and all(checks.condition(request, "Approved") for request in renewals)
    assert "worker-3" in ready_nodes(ha)


# ---- machines that are refused


@pytest.mark.long
def test_a_machine_with_another_machines_iso_is_refused(bake: Baker) -> None:
    """Boot worker-1 from the ISO of worker-2.

    First boot starts late: cloud-init finds no card with the MAC address, and systemd waits two minutes for a network.
    """
    with switched_on(bake, "ha") as lab:
        machine = lab.machine("worker-1")
        machine.insert(lab.build / "seeds" / "worker-2.iso")
        machine.power_on()
        message = "no network card has the MAC address 52:54:00:00:10:16 of worker-2"
        machine.wait(lambda: message in machine.console, 300, "first boot refuses the ISO")
        for path in ("/opt/nodebake", "/etc/kubernetes/kubelet.yaml", "/etc/nodebake", "/usr/local/bin/nodebake"):
            assert machine.run(f"test -e {path}", check=False).returncode == 1, f"{path} is there"
        assert machine.run("test -d /run/nodebake/media/cidata && ls /run/nodebake/media/cidata").stdout == ""
        machine.crash()
        machine.insert(lab.build / "seeds" / "worker-1.iso")
        machine.power_on()
        machine.wait(
            lambda: "checking that this machine is worker-1" in machine.console, 120, "first boot accepts the ISO"
        )
        machine.wait(
            lambda: " health waiting" in machine.run("cat /var/lib/nodebake/journal").stdout,
            120,
            "first boot continues",
        )
        status = machine.run("nodebake status", check=False)
        assert status.returncode == 1 and "worker-1: worker of cluster ha" in status.stdout
        assert "no API server answers" in status.stdout
        checks.check_nothing_was_sent_outside(lab)


# ---- other ways to start a cluster


def test_a_single_machine(bake: Baker) -> None:
    """At first the agent refuses the machine, which must not leave anything on its disk."""
    with switched_on(bake, "single") as lab:
        machine = lab.machine("only")
        machine.write("/etc/group", machine.read("/etc/group") + "other:x:801:\n")
        clock = power_on(lab)
        machine.wait(lambda: "801 is 'other'" in machine.console, 120, "the agent refuses")
        assert machine.run("find /opt /var/lib/nodebake -mindepth 1").stdout == "/var/lib/nodebake/first-boot\n"
        machine.run("groupdel other && systemctl --no-block restart nodebake-first-boot")
        wait_settled(lab, clock)
        assert not machine.run("ls -A /run/nodebake/payloads").stdout, "the payload is still in memory"


@pytest.mark.long
@pytest.mark.parametrize("kind", [Debian12, Container, Debian14], ids=lambda kind: kind.root.suite)
def test_six_machines_with_the_same_distribution(bake: Baker, kind: type[Container]) -> None:
    """No package is installed or upgraded, and no program of the payload loads a library of the machine."""
    with switched_on(bake, "ha", kind) as lab:
        packages = lab.machine("worker-1").read("/var/lib/dpkg/status")
        wait_settled(lab, power_on(lab))
        for machine in lab.machines.values():
            assert f"VERSION_CODENAME={kind.root.suite}\n" in machine.read("/etc/os-release")
            assert machine.read("/var/lib/dpkg/status") == packages
            maps = machine.run(
                "find /proc/[0-9]*/exe -lname '/opt/nodebake/*' -printf '%h/maps\\n'", check=False
            ).stdout
            libraries = [
                word for word in machine.run("cat", *maps.split(), check=False).stdout.split() if ".so" in word
            ]
            assert libraries and [path for path in libraries if not path.startswith("/opt/nodebake/")] == []


@pytest.mark.long
def test_workers_start_first_and_the_last_control_plane_much_later(bake: Baker) -> None:
    with switched_on(bake, "ha") as lab:
        clock = power_on(lab, "worker-1", "worker-2", "worker-3")
        time.sleep(60)
        for name in ("worker-1", "worker-2", "worker-3"):
            assert "health waiting" in lab.machine(name).run("cat /var/lib/nodebake/journal").stdout
        power_on(lab, "control-1", "control-2")
        lab.machine("control-2").run(advised_command(lab.machine("control-2"), "start without: sudo "))
        wait_ready(lab, BOOT, set(lab.machines) - {"control-3"}, clock)
        time.sleep(60)
        power_on(lab, "control-3")
        wait_settled(lab, clock)


@pytest.mark.long
def test_control_planes_start_one_at_a_time(bake: Baker) -> None:
    with switched_on(bake, "ha") as lab:
        clock = power_on(lab, "control-1")
        time.sleep(30)
        power_on(lab, "control-2")
        lab.machine("control-1").run(advised_command(lab.machine("control-1"), "start without: sudo "))
        wait_ready(lab, BOOT, {"control-1", "control-2"}, clock)
        power_on(lab, "worker-1", "worker-2", "worker-3")
        wait_ready(lab, BOOT, set(lab.machines) - {"control-3"}, clock)
        power_on(lab, "control-3")
        wait_settled(lab, clock)


@pytest.mark.long
def test_group_mode_approves_every_request_with_a_valid_token(bake: Baker) -> None:
    with switched_on(bake, "group") as lab:
        wait_settled(lab, power_on(lab))
        requests = [request for request in items(lab, "csr") if "client" in request["spec"]["signerName"]]
        assert {request["status"]["conditions"][0]["reason"] for request in requests} == {"AutoApproved"}


@pytest.mark.long
def test_images_survive_garbage_collection(bake: Baker) -> None:
    """Make the kubelet collect images as if the disk were full. The payload's images are pinned and remain."""
    with switched_on(bake, "single") as lab:
        machine = lab.machine("only")
        pressure = "imageGCHighThresholdPercent: 2\nimageGCLowThresholdPercent: 1\nimageMinimumGCAge: 1s\n"
        head = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n"
        machine.write("/etc/kubernetes/kubelet.conf.d/95-pressure.conf", head + pressure)
        wait_ready(lab, BOOT, None, power_on(lab))
        ctr = "/opt/nodebake/current/bin/ctr -n k8s.io images"
        before = set(machine.run(f"{ctr} ls -q").stdout.split())
        machine.wait(lambda: "over the high threshold" in machine.journal, 420, "images are collected")
        time.sleep(10)
        assert set(machine.run(f"{ctr} ls -q").stdout.split()) >= before
        check_cluster(lab)


@pytest.mark.long
def test_external_etcd(bake: Baker) -> None:
    with switched_on(bake, "external") as lab:
        wait_settled(lab, power_on(lab))
        # The checks of etcd's files, which kube-bench expects on the API server's machine.
        files = ("1.1.7", "1.1.8", "1.1.11", "1.1.12")
        members = run_benchmark(
            lab, "etcd-1", "etcd", "master", selects=lambda check: check in files or check[:2] == "2."
        )
        assert members == {"PASS": 11}
        planes = run_benchmark(
            lab, "control-1", "master", "controlplane", "node", selects=lambda check: check not in files
        )
        assert members["PASS"] + planes["PASS"] >= 87


@pytest.mark.long
def test_the_virtual_ip_moves_to_the_second_load_balancer(bake: Baker) -> None:
    with switched_on(bake, "balanced") as lab:
        wait_settled(lab, power_on(lab))
        owners = [name for name in ("balancer-1", "balancer-2") if has_virtual_ip(lab, name)]
        assert len(owners) == 1, owners
        other = {"balancer-1": "balancer-2", "balancer-2": "balancer-1"}[owners[0]]
        lab.machine(owners[0]).crash()
        crashed = time.monotonic()
        wait(lambda: has_virtual_ip(lab, other), 30, f"the address moves to {other}")
        report(f"the address moved after {time.monotonic() - crashed:.1f} s")
        wait(lambda: lab.machine("worker-1").run(READ_VIP, check=False).stdout == "ok", 30, "the API answers there")
        time.sleep(60)
        assert ready_nodes(lab) == {node.name for node in lab.cluster.kubelets}


READ_VIP = (
    "python3 -c 'import ssl,urllib.request as u;"
    'c=ssl.create_default_context(cafile="/etc/kubernetes/pki/kubernetes-ca.crt");'
    'print(u.urlopen("https://192.168.10.9:6443/readyz",context=c,timeout=3).read().decode(),end="")\''
)


def has_virtual_ip(lab: Lab, name: str) -> bool:
    return "192.168.10.9/" in lab.machine(name).run("ip -o -4 address").stdout


@pytest.mark.long
def test_thin_media_get_the_payload_from_a_second_iso(bake: Baker) -> None:
    with switched_on(bake, "thin") as lab:
        for machine in lab.machines.values():
            machine.insert(lab.payload_volume)
        clock = power_on(lab)
        wait_ready(lab, BOOT, None, clock)
        report_times(clock)


@pytest.mark.long
def test_thin_media_get_the_payload_from_a_web_server(bake: Baker) -> None:
    with switched_on(bake, "thin") as lab:
        assert lab.serve(lab.build / "payloads").rstrip("/") == lab.cluster.payload_server
        clock = power_on(lab)
        wait_ready(lab, BOOT, None, clock)
        report_times(clock)


@pytest.mark.long
def test_a_tarball_can_be_installed_without_cloud_init(bake: Baker) -> None:
    with switched_on(bake, "single") as lab:
        machine = lab.machine("only")
        machine.eject("cidata")
        machine.write("/etc/cloud/cloud-init.disabled", "")
        machine.write("/etc/systemd/network/10-by-hand.network", NETWORK)
        clock = power_on(lab)
        machine.run("mkdir -p /root/medium")
        medium = Path(f"/proc/{machine.pid}/root/root/medium")
        shutil.copyfile(lab.build / "nodes" / "only.tar", medium / "node.tar")
        shutil.copyfile(bake("single").root / "overlays/common/opt/nodebake/first-boot", medium / "first-boot")
        machine.wait(
            lambda: "192.168.10.11/" in machine.run("ip -o -4 address").stdout, 60, "the machine has its address"
        )
        output = Operator(lab, bake(lab.cluster.name)).follow(
            "install-without-cloud-init", machine.name, {1: None, 2: None}, DIR="/root/medium"
        )
        assert "is up and healthy" in output and "removed /root/medium/node.tar" in output
        assert not (medium / "node.tar").exists()
        wait_ready(lab, BOOT, None, clock)
        report_times(clock)


NETWORK = """\
[Match]
Name=nic* e*

[Network]
Address=192.168.10.11/24
LinkLocalAddressing=no

[Route]
Destination=10.96.0.0/16
Gateway=192.168.10.1
"""


def cut_at_each_step(machine: Machine) -> None:
    for message in MESSAGES[:-1]:  # a finished machine does not begin again
        cut_power_at(machine, message)


@pytest.mark.long
def test_first_boot_continues_after_power_cuts_on_each_role(bake: Baker) -> None:
    with switched_on(bake, "roles") as lab:
        with ThreadPoolExecutor() as pool:
            list(pool.map(cut_at_each_step, lab.machines.values()))
        wait_settled(lab, power_on(lab))


@pytest.mark.long
def test_pods_keep_running_while_etcd_has_no_majority(ha: Lab) -> None:
    address = get(ha, "service", "web")["spec"]["clusterIP"]
    ha.machine("control-1").crash()
    ha.machine("control-2").crash()
    time.sleep(15)
    assert ha.kubectl("get", "nodes", "--request-timeout=5s", check=False).returncode != 0
    results = checks.poll(lambda: checks.fetch_from_machine(ha, "worker-1", f"http://{address}/") != "", 20)
    assert all(results), results
    clock = power_on(ha, "control-1", "control-2")
    wait_ready(ha, BOOT, None, clock)
    report_times(clock)


@pytest.mark.long
def test_no_write_is_lost_when_the_etcd_leader_fails(ha: Lab) -> None:
    leader = etcd_leader(ha)
    with writing(ha, "worker-1") as load:
        time.sleep(3)
        ha.machine(leader).crash()
        time.sleep(20)
        power_on(ha, leader)
        wait_ready(ha, BOOT, {leader})
    assert load.acknowledged <= stored_writes(ha) and len(load.acknowledged) > 100
    ha.kubectl("delete", "cm", "-l", "app=writer", "--wait=false")
    leader = etcd_leader(ha)
    with writing(ha, "worker-1") as load:
        ha.machine(leader).disconnect()
        time.sleep(30)
        ha.machine(leader).reconnect()
        wait(lambda: ready_nodes(ha) == set(ha.machines), BOOT, "all nodes are Ready again")
    assert load.acknowledged <= stored_writes(ha)
    report(f"disconnected {leader}: {len(load.acknowledged)} writes acknowledged, {len(load.failed)} failed")
    ha.kubectl("delete", "cm", "-l", "app=writer", "--wait=false")


def etcd_leader(lab: Lab) -> str:
    def leader() -> str:
        for node in lab.cluster.etcd_members:
            machine = lab.machine(node.name)
            if machine.is_on:
                metrics = machine.run(
                    "python3 -c 'import urllib.request as u; print(u.urlopen(\"http://127.0.0.1:2381/metrics\").read().decode())'"
                ).stdout
                if "\netcd_server_is_leader 1" in metrics:
                    return node.name
        return ""

    return wait(leader, 60, "etcd has a leader")


@pytest.mark.long
def test_pods_of_a_killed_worker_move_to_other_nodes(ha: Lab) -> None:
    replicas = {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "moving"},
        "spec": {
            "replicas": 3,
            "selector": {"matchLabels": {"app": "moving"}},
            "template": {
                "metadata": {"labels": {"app": "moving"}},
                "spec": workload.pod(
                    "exec busybox sleep 100000",
                    tolerations=[
                        {
                            "key": f"node.kubernetes.io/{state}",
                            "operator": "Exists",
                            "effect": "NoExecute",
                            "tolerationSeconds": 5,
                        }
                        for state in ("not-ready", "unreachable")
                    ],
                ),
            },
        },
    }
    checks.apply(ha, replicas)
    pods = checks.wait_pods(ha, "app=moving", 3)
    killed = pods[0]["spec"]["nodeName"]
    ha.machine(killed).crash()
    crashed = time.monotonic()

    def moved() -> bool:
        alive = [pod for pod in items(ha, "pods", "-l", "app=moving") if pod["spec"].get("nodeName") != killed]
        return len([pod for pod in alive if checks.condition(pod, "Ready")]) >= 3

    wait(moved, 180, "the pods run elsewhere")
    report(f"pods of {killed} run elsewhere after {time.monotonic() - crashed:.1f} s")
    clock = power_on(ha, killed)
    wait(lambda: killed in ready_nodes(ha), BOOT, f"{killed} is Ready")
    clock.mark("Ready again")
    report_times(clock)
    ha.kubectl("delete", "deployment", "moving")


@pytest.mark.long
def test_the_cluster_recovers_after_a_power_cut_of_all_machines(ha: Lab) -> None:
    for machine in ha.machines.values():
        machine.crash()
    clock = power_on(ha)
    wait_ready(ha, BOOT, None, clock)
    names = checks.nodes_for_pods(ha)
    checks.wait_pods(ha, "app=web", len(names), 180)
    address = get(ha, "service", "web")["spec"]["clusterIP"]
    wait(lambda: checks.fetch_from_machine(ha, "worker-1", f"http://{address}/") in names, 120, "the Service answers")
    clock.mark("Service answers")
    report_times(clock)
