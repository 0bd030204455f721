"""Tests that need a virtual machine with its own kernel: drives, network cards, limits, modules, reboots.

All tests share one cluster, and leave it as it is.
"""

import base64
import json
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from nodebake.builder.artifacts import seed
from nodebake.builder.model.resources import resource
from tests.lab.harness import checks, rootfs, workload
from tests.lab.harness.checks import get, wait_ready
from tests.lab.harness.container import Container
from tests.lab.harness.lab import Lab
from tests.lab.harness.machine import Machine
from tests.lab.harness.scenario import BOOT, power_on, report_times, switched_on, temporary_baker, wait_settled
from tests.lab.harness.virtual import VirtualMachine, virtual
from tests.lab.network.policy_checks import check_policies

pytestmark = pytest.mark.vm

WORKER = "worker-1"
OTHER_CARD = "52:54:00:00:99:01"
# Without these settings, the kubelet waits 10 minutes before it deletes an image, and 5 before it accepts pods again.
IMPATIENT_KUBELET = """\
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
imageMinimumGCAge: 1s
evictionPressureTransitionPeriod: 1s
"""


class OlderMachine(VirtualMachine):
    """A virtual machine with Debian 12 and its kernel."""

    root = replace(rootfs.VIRTUAL, suite="bookworm")


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """Yield a cluster whose worker is a virtual machine with an older kernel, after all checks have passed.

    The worker's seed is in the second CD drive, after another volume. It has an additional disk and an additional
    network card. The control plane is a container, because emulating its processor would take minutes.
    """
    folder = tmp_path_factory.mktemp("machines")
    with (
        temporary_baker(folder / "project") as bake,
        switched_on(bake, "worker", OlderMachine, {"control-1": Container}) as lab,
    ):
        machine = virtual(lab, WORKER)
        machine.disks.append(filled_disk(folder / "other.raw"))
        machine.other_cards.append(OTHER_CARD)
        machine.eject("cidata")
        machine.insert(medium(folder / "other.iso", "OTHER"))
        machine.insert(lab.build / "seeds" / f"{WORKER}.iso")
        wait_settled(lab, power_on(lab))
        yield lab


def filled_disk(path: Path) -> Path:
    with path.open("xb") as file:
        file.truncate(16 << 20)
    subprocess.run(["mkfs.ext4", "-q", "-L", "data", path], check=True)
    return path


def medium(path: Path, label: str, **documents: str) -> Path:
    """Write an ISO that does not belong to the machine.

    documents: contents of cloud-init's files; "_" in a name stands for "-"
    """
    note = path.with_suffix(".note")
    note.write_text("of another")
    contents: dict[str, bytes | Path] = {name.replace("_", "-"): text.encode() for name, text in documents.items()}
    seed.write_iso({**contents, "note": note}, path, label=label, mtime=1_790_000_000)
    return path


def settings(machine: Machine) -> dict[str, str]:
    """Return the kernel settings from the artifact's files in /etc/sysctl.d."""
    lines = machine.run("cat /etc/sysctl.d/9?-*.conf").stdout.splitlines()
    pairs = [line.split("=", 1) for line in lines if "=" in line and not line.startswith("#")]
    return {name.strip(): value.strip() for name, value in pairs}


def check_kernel_settings(machine: Machine) -> None:
    modules = [line for line in machine.read("/etc/modules-load.d/nodebake.conf").split() if line[0] != "#"]
    loaded = {line.split()[0] for line in machine.read("/proc/modules").splitlines()}
    assert set(modules) <= loaded and {"vxlan", "br_netfilter", "overlay"} <= set(modules), modules
    expected = settings(machine)
    values = machine.run("cat", *(f"/proc/sys/{name.replace('.', '/')}" for name in expected)).stdout.splitlines()
    assert {name: " ".join(value.split()) for name, value in zip(expected, values, strict=True)} == expected


def test_the_seed_is_found_among_other_disks(lab: Lab) -> None:
    machine = lab.machine(WORKER)
    devices = json.loads(machine.run("lsblk --json --output NAME,LABEL,FSTYPE,MOUNTPOINT").stdout)["blockdevices"]
    labels = {device["name"]: device["label"] for device in devices}
    assert labels["sr0"] == "OTHER" and labels["sr1"] == "cidata" and "data" in labels.values(), labels
    assert "first-boot: verifying /run/nodebake/media/cidata/node.tar" in machine.journal
    assert machine.run("findmnt --noheadings /run/nodebake/media/cidata", check=False).stdout == "", (
        "first boot must unmount the ISO"
    )


def test_the_network_card_is_found_by_its_mac_address(lab: Lab) -> None:
    machine = lab.machine(WORKER)
    (link,) = machine.node.network.links
    cards = {card["ifname"]: card for card in json.loads(machine.run("ip -json address").stdout)}
    assert cards[link.name]["address"] == link.mac
    addresses = [entry["local"] for entry in cards[link.name]["addr_info"] if entry["scope"] == "global"]
    assert addresses == [str(machine.node.address)]
    (other,) = [card for card in cards.values() if card.get("address") == OTHER_CARD]
    assert other["addr_info"] == [] and other["operstate"] == "DOWN"
    assert machine.run("netplan get ethernets").stdout.count("macaddress") == 1


def test_a_machine_has_its_own_identity_and_kernel(lab: Lab) -> None:
    machine = lab.machine(WORKER)
    assert len(machine.read("/etc/machine-id").strip()) == 32
    assert machine.run("ls /etc/ssh").stdout.count("ssh_host_") == 2, "one private key and its public key"
    assert machine.run("systemd-detect-virt").stdout == "qemu\n"
    assert machine.run("stat -f -c %T /sys/fs/cgroup").stdout == "cgroup2fs\n"


def test_a_worker_gets_the_time_from_its_control_plane(lab: Lab) -> None:
    machine = lab.machine(WORKER)
    (plane,) = lab.cluster.control_planes
    machine.wait(lambda: machine.run("test -e /run/systemd/timesync/synchronized"), 60, "a time server has answered")
    assert f"ServerAddress={plane.address}\n" in machine.run("timedatectl show-timesync").stdout


def test_metrics_are_verified_in_both_directions(lab: Lab) -> None:
    lab.wait(lambda: lab.kubectl("top", "node", WORKER), 60, "the node has metrics")
    lab.wait(lambda: "web-" in lab.kubectl("top", "pods").stdout, 60, "pods have metrics")
    settings = lab.kubectl("get", "-n=nodebake-metrics", "-oyaml", "deployments,apiservices").stdout
    assert "caBundle" in settings and "insecure" not in settings


def test_an_autoscaler_adds_a_pod(lab: Lab) -> None:
    labels = {"app": "scaled"}
    spec = workload.pod("while :; do :; done")
    spec["containers"][0]["resources"] = {"limits": {"cpu": "300m"}}
    deployment = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": spec}}
    checks.apply(lab, resource("apps/v1", "Deployment", "scaled", spec=deployment))
    lab.kubectl("autoscale", "deployment/scaled", "--max=2", "--cpu=20%")
    checks.wait_pods(lab, "app=scaled", 2)
    lab.kubectl("delete", "horizontalpodautoscaler,deployment", "scaled")


def test_network_policies_are_enforced(lab: Lab) -> None:
    check_policies(lab, lab.machine(WORKER))


def test_resource_limits_of_pods_are_enforced(lab: Lab) -> None:
    allocate = "busybox dd if=/dev/zero of=/dev/null bs=200M count=1"
    spin = "while :; do :; done"
    checks.apply(
        lab,
        pod("hungry", allocate, memory="32Mi"),
        pod("busy", spin, cpu="100m"),
    )
    lab.wait(lambda: exit_code(lab, "hungry") == 128 + 9, 60, "the pod over its memory limit is killed")
    killed = lab.machine(WORKER).run("journalctl --dmesg --grep=CONSTRAINT_MEMCG --output=cat").stdout
    assert f"kubepods-burstable-pod{uid(lab, 'hungry')}.slice" in killed, killed
    lab.wait(lambda: "nr_throttled" in cgroup(lab, "busy", "cpu.stat"), 60, "the busy pod runs")
    cpu_before, uptime_before = cpu_and_uptime(lab)
    lab.machine(WORKER).run("sleep 5")
    cpu_after, uptime_after = cpu_and_uptime(lab)
    assert 0 < (cpu_after - cpu_before) / (uptime_after - uptime_before) < 0.15, "at most a tenth of a processor"
    assert cgroup(lab, "busy", "pids.max").strip() == "4096"
    lab.kubectl("delete", "pod", "hungry", "busy", "--wait=false")


def test_containers_run_with_an_apparmor_profile(lab: Lab) -> None:
    """Containers run with AppArmor's default profile, even if the pod does not request it."""
    checks.apply(lab, pod("confined", "busybox cat /proc/self/attr/current"))
    lab.wait(lambda: exit_code(lab, "confined") >= 0, 120, "the pod has ended")
    output = lab.kubectl("logs", "confined").stdout
    assert output.startswith("cri-containerd.apparmor.d (enforce)\n"), output
    lab.kubectl("delete", "pod", "confined", "--wait=false")


def test_an_installed_machine_ignores_foreign_media_when_it_reboots(lab: Lab, tmp_path: Path) -> None:
    """Before the reboot, the machine's own ISO is replaced by one from an attacker."""
    machine = lab.machine(WORKER)
    check_kernel_settings(machine)
    paths = ("/etc/machine-id", "/var/lib/nodebake/journal", "/var/lib/nodebake/installed", "/proc/sys/kernel/hostname")
    before = {path: machine.read(path) for path in paths}
    boot = machine.read("/proc/sys/kernel/random/boot_id")
    machine.eject("cidata")
    documents = {
        "user_data": "#cloud-config\nhostname: stranger\nbootcmd: [touch /stranger]\nruncmd: [touch /stranger]\n",
        "meta_data": "instance-id: stranger\n",
        "network_config": "version: 2\nethernets: {any: {match: {name: 'e*'}, dhcp4: true}}\n",
    }
    machine.insert(medium(tmp_path / "stranger.iso", "cidata", **documents))
    machine.wait(
        lambda: machine.run("test -e /dev/disk/by-label/cidata").returncode == 0, 20, "the machine has detected the ISO"
    )
    machine.run("systemctl --no-block reboot")
    clock = checks.Clock()
    machine.wait(lambda: machine.read("/proc/sys/kernel/random/boot_id") != boot, 60, "it has rebooted")
    clock.mark("programs run again")
    wait_ready(lab, BOOT, None, clock)
    checks.wait_pods(lab, "app=web", 1, 180)
    address = get(lab, "service", "web")["spec"]["clusterIP"]
    lab.wait(lambda: checks.fetch_from_machine(lab, WORKER, f"http://{address}/"), 120, "the Service answers")
    clock.mark("Service answers")
    report_times(clock)
    assert {path: machine.read(path) for path in paths} == before
    assert machine.run("test -e /stranger", check=False).returncode == 1
    assert "cloud-init" not in machine.run("journalctl --boot --identifier=cloud-init --quiet").stdout
    assert "disabled" in machine.run("cloud-init status", check=False).stdout
    assert machine.run("systemctl --failed --no-legend --plain").stdout == ""
    check_kernel_settings(machine)
    checks.check_nothing_was_sent_outside(lab)
    machine.eject("cidata")
    machine.insert(lab.build / "seeds" / f"{WORKER}.iso")


def test_a_full_disk_does_not_delete_images_of_the_artifact(lab: Lab, tmp_path: Path) -> None:
    """If less than 15 % of the disk is free, the kubelet deletes old images, but never those of the artifact."""
    machine = lab.machine(WORKER)
    list_images = "/opt/nodebake/current/bin/ctr -n k8s.io images ls -q"
    images = set(machine.run(list_images).stdout.split())
    other = workload.archive(tmp_path / "other.tar", "lab.local/other:1")
    machine.run("base64 -d >/root/other.tar", stdin=base64.b64encode(other.read_bytes()).decode())
    machine.run("/opt/nodebake/current/bin/ctr -n k8s.io images import /root/other.tar && rm /root/other.tar")
    assert "lab.local/other:1" in machine.run(list_images).stdout
    drop_in = "/etc/kubernetes/kubelet.conf.d/90-impatient.conf"
    machine.run(
        f"mkdir -p $(dirname {drop_in}) && cat >{drop_in} && systemctl restart kubelet", stdin=IMPATIENT_KUBELET
    )
    machine.run("fallocate -l $(($(stat -f -c '%a * %S' /) * 9 / 10)) /full")
    machine.wait(lambda: "lab.local/other:1" not in machine.run(list_images).stdout, 240, "the other image is deleted")
    assert images <= set(machine.run(list_images).stdout.split())
    machine.run("rm /full")
    lab.wait(
        lambda: not checks.condition(get(lab, "node", WORKER), "DiskPressure"), 180, "the disk has free space again"
    )
    machine.run(f"rm {drop_in} && systemctl restart kubelet")
    checks.wait_pods(lab, "app=web", 1)  # the kubelet may have evicted pods
    checks.wait_pods(lab, "app=on-storage", 3)


def pod(name: str, command: str, **limits: str) -> dict[str, object]:
    spec = workload.pod(command, restartPolicy="Never")
    spec["containers"][0]["resources"] = {"limits": limits}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}


def exit_code(lab: Lab, name: str) -> int:
    """Return the exit code of the pod's container; -1 while it runs.

    The state's `reason` is unreliable: containerd may not notice that a container which ended early ran out of memory.
    """
    statuses = get(lab, "pod", name)["status"].get("containerStatuses", [{}])
    return int(statuses[0].get("state", {}).get("terminated", {}).get("exitCode", -1))


def uid(lab: Lab, name: str) -> str:
    """Return the pod's UID as it appears in the names of control groups."""
    return str(get(lab, "pod", name)["metadata"]["uid"]).replace("-", "_")


def cgroup(lab: Lab, name: str, file: str) -> str:
    """Return the content of a file in the pod's control group."""
    path = f"/sys/fs/cgroup/kubepods.slice/*/kubepods-*-pod{uid(lab, name)}.slice/{file}"
    return lab.machine(WORKER).run(f"cat {path}").stdout


def cpu_and_uptime(lab: Lab) -> tuple[float, float]:
    """Return the CPU time of the pod "busy" and the machine's uptime, both in seconds."""
    words = cgroup(lab, "busy", "cpu.stat").split()
    return int(words[words.index("usage_usec") + 1]) / 1e6, float(lab.machine(WORKER).read("/proc/uptime").split()[0])
