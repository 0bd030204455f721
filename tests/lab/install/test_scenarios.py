"""Tests of the first boot of small clusters of containers, and of the cluster that results."""

import time
from collections.abc import Iterator
from functools import partial

import pytest

from tests.lab.harness import checks, rootfs
from tests.lab.harness.checks import items, ready_nodes
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import (
    BOOT,
    Baker,
    Debian12,
    Debian13,
    Debian14,
    install,
    power_on,
    report,
    shorten_wait_for_network,
    snapshot,
    switched_on,
    temporary_baker,
    wait_console,
    wait_settled,
)
from tests.lab.security import benchmark

READ_VIP = (
    "python3 -c 'import ssl,urllib.request as u;"
    'c=ssl.create_default_context(cafile="/etc/kubernetes/pki/kubernetes-ca.crt");'
    'print(u.urlopen("https://192.168.10.9:6443/readyz",context=c,timeout=3).read().decode(),end="")\''
)


def test_a_machine_with_another_machines_iso_is_refused(bake: Baker) -> None:
    """First boot refuses the ISO. With the right ISO, the agent refuses a defect. Neither may change the disk."""
    with switched_on(bake, "worker") as lab:
        machine = lab.machine("control-1")
        shorten_wait_for_network(machine)  # cloud-init finds no card with the MAC address
        machine.write("/etc/group", machine.read("/etc/group") + "other:x:801:\n")
        machine.insert(lab.build / "seeds" / "worker-1.iso")
        machine.power_on()
        wait_console(machine, "no network interface has the MAC address 52:54:00:00:10:15 of worker-1")
        for path in ("/opt/nodebake", "/etc/kubernetes/kubelet.yaml", "/etc/nodebake", "/usr/local/bin/nodebake"):
            assert machine.run(f"test -e {path}", check=False).returncode == 1, f"{path} is there"
        machine.wait(lambda: not machine.run("ls /run/nodebake/media/cidata").stdout, 15, "the ISO is unmounted")
        machine.crash()

        machine.insert(lab.build / "seeds" / "control-1.iso")
        machine.power_on()
        wait_console(machine, "ID 801 belongs to 'other'")
        assert machine.run("find /opt /var/lib/nodebake* -mindepth 1").stdout == "/var/lib/nodebake/first-boot\n"

        machine.run("groupdel other && systemctl --no-block restart nodebake-first-boot")
        checks.wait_machine_installed(machine, BOOT)
        machine.wait(lambda: not machine.run("ls -A /run/nodebake/blobs").stdout, 30, "the payload has left memory")
        checks.check_nothing_was_sent_outside(lab)


def test_a_network_configuration_that_a_power_cut_has_emptied_is_written_again(bake: Baker) -> None:
    """A container loses no data when it crashes. So the test does what a power cut has done to a virtual machine."""
    with switched_on(bake, "worker") as lab:
        machine = lab.machine("worker-1")
        shorten_wait_for_network(machine)
        machine.power_on()
        wait_console(machine, "looking for this machine's artifact")
        machine.run("systemctl disable --now nodebake-first-boot")
        machine.run("truncate --size=0 /etc/systemd/network/10-cloud-init-nic0.network")
        machine.crash()

        machine.power_on()
        lab.wait(lambda: machine.wants_reboot, BOOT, "the machine reboots by itself")
        machine.power_on()
        wait_console(machine, "starting the services")
        assert str(machine.node.address) in machine.run("ip -brief address show nic0").stdout


def test_the_virtual_ip_moves_to_the_second_load_balancer(bake: Baker) -> None:
    with switched_on(bake, "balanced") as lab:
        install_balancers(lab)
        checks.wait_virtual_ip(lab)  # although no check of the API can pass yet
        install(lab, "control-1")
        first = lab.machine(checks.wait_virtual_ip(lab))
        first.run("systemctl stop api-balancer")
        second = lab.machine(checks.wait_virtual_ip(lab, former=first.name))
        lab.wait(lambda: lab.machine("control-1").run(READ_VIP).stdout == "ok", 30, "the API answers at the address")

        first.run("systemctl start api-balancer")
        second.crash()
        crashed = time.monotonic()
        checks.wait_virtual_ip(lab)
        report(f"the address moved after {time.monotonic() - crashed:.1f} s")
        lab.wait(lambda: lab.machine("control-1").run(READ_VIP).stdout == "ok", 30, "the API answers at the address")


def install_balancers(lab: Lab) -> None:
    power_on(lab, "balancer-1", "balancer-2")
    for name in ("balancer-1", "balancer-2"):
        machine = lab.machine(name)
        machine.wait(partial(machine.run, "systemctl is-active api-vip"), BOOT, "keepalived runs")


# ---- tests that share one cluster, and leave it as it is


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """A working cluster with Debian 12 and 14. Its machines get their payloads from a web server."""
    with (
        temporary_baker(tmp_path_factory.mktemp("project")) as bake,
        switched_on(bake, "thin", other_kinds={"control-1": Debian12, "worker-1": Debian14}) as lab,
    ):
        assert lab.serve(lab.build / "payloads").rstrip("/") == lab.cluster.payload_server
        wait_settled(lab, power_on(lab))
        yield lab


def test_the_machines_form_a_cluster(lab: Lab) -> None:
    assert ready_nodes(lab) == set(lab.machines)
    planes = {node.name for node in lab.cluster.control_planes}
    for node in items(lab, "nodes"):
        labels = node["metadata"]["labels"]
        role = "control-plane" if node["metadata"]["name"] in planes else "worker"
        assert labels[f"node-role.kubernetes.io/{role}"] == ""
    assert all(checks.condition(request, "Approved") for request in items(lab, "csr"))
    for name in lab.machines:
        assert lab.machine(name).run("systemctl", "--failed", "--no-legend", "--plain").stdout == ""
        # The machine's own cloud-init validates user-data, and since Debian 13 also network-config.
        output = lab.machine(name).run("cloud-init", "schema", "--system").stdout
        assert output.count("Valid schema") == 2 or output == "Valid cloud-config: system userdata\n", output
        output = lab.machine(name).run("nodebake status --json").stdout
        assert f"/api/v1/nodes/{name}" in output


@pytest.mark.parametrize("name", ["control-1", "worker-1"])
def test_running_first_boot_again_changes_nothing(lab: Lab, name: str) -> None:
    machine = lab.machine(name)
    before = snapshot(machine)
    for command in ("sh /var/lib/nodebake/first-boot install", "systemctl restart nodebake-first-boot.service"):
        machine.run(command)
        assert snapshot(machine) == before
    assert machine.run("test -e /etc/cloud/cloud-init.disabled").returncode == 0


def test_kubectl_reaches_kubelets_with_verification(lab: Lab) -> None:
    for node in items(lab, "nodes"):
        name = node["metadata"]["name"]
        assert '"cpu"' in lab.kubectl("get", "--raw", f"/api/v1/nodes/{name}/proxy/stats/summary").stdout
        # This endpoint has the figures for `kubectl top`.
        metrics = lab.kubectl("get", "--raw", f"/api/v1/nodes/{name}/proxy/metrics/resource").stdout
        assert "node_cpu_usage_seconds_total" in metrics


def test_only_root_can_read_the_kubeconfig_on_a_machine(lab: Lab) -> None:
    machine = lab.machine("control-1")
    path = "/etc/kubernetes/admin.conf"
    login = ". /etc/profile"
    mode = f"stat --format='%a %U' {path}"
    assert machine.run(f"{login}; echo $KUBECONFIG; {mode}").stdout == "/etc/kubernetes/root.conf\n600 root\n"
    original = machine.read(path)
    machine.write(path, (lab.build / "admin.conf").read_text())
    try:
        machine.run(f"chmod 644 {path} && systemd-tmpfiles --create")
        assert machine.run(mode).stdout == "600 root\n"
        assert "control-1" in machine.run(f"{login}; kubectl get nodes").stdout
    finally:
        machine.write(path, original)


def test_all_findings_of_the_cis_benchmark_are_explained(lab: Lab) -> None:
    count = benchmark.assert_explained(lab, "control-1", "master", "etcd", "controlplane", "node")
    assert count["PASS"] >= 87 and count["WARN"] == len(benchmark.explained_checks())
    benchmark.assert_explained(lab, "worker-1", "node")


def test_a_restarted_kubelet_keeps_its_pods_running(lab: Lab) -> None:
    machine = lab.machine("worker-1")
    before = checks.web_containers(lab)
    machine.run("systemctl restart kubelet")
    time.sleep(5)
    machine.run("nodebake health")
    assert machine.run("systemctl show --property=NRestarts kubelet").stdout == "NRestarts=0\n"
    assert "worker-1" in ready_nodes(lab)
    assert checks.web_containers(lab) == before


@pytest.mark.parametrize("name", ["control-1", "worker-1"])
def test_no_package_is_changed_and_no_library_of_the_machine_is_loaded(lab: Lab, name: str) -> None:
    machine = lab.machine(name)
    assert isinstance(machine, Debian13)
    assert f"VERSION_CODENAME={machine.root.suite}\n" in machine.read("/etc/os-release")
    assert machine.read("/var/lib/dpkg/status") == (rootfs.obtain(machine.root) / "var/lib/dpkg/status").read_text()
    maps = machine.run("find /proc/[0-9]*/exe -lname '/run/nodebake_layers/*' -printf '%h/maps\\n'", check=False).stdout
    libraries = [word for word in machine.run("cat", *maps.split(), check=False).stdout.split() if ".so" in word]
    assert libraries and [path for path in libraries if not path.startswith("/run/nodebake_layers/")] == []
