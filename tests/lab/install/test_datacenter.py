"""Install a worker of clusters/hall.yaml on encrypted disks, update it, and pull a disk.

The control plane is a container on an untagged port. The lab's switch speaks no LACP, so the bond uses one card.
"""

import json
import sys
from pathlib import Path

import pytest
import yaml

from nodebake.builder.lab.host import wait
from nodebake.protocol import paths
from tests.conftest import Project
from tests.lab.harness import checks, updates, workload
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import Baker, run_steps, wait_healthy
from tests.lab.harness.server import FAILURES, Server, server
from tests.lab.install import timeserver
from tests.lab.network.trunks import OnTrunks, pod_answers, untagged_lab
from tests.support.builder.cluster_files import edit
from tests.support.manual.runbook import steps

PLANE = "control-1"
WORKER = "compute-1"
SECONDS = 1500  # for each wait
REFUSALS = (*FAILURES, "Nodebake: cannot", "first-boot: cannot")
CARDS = {"ens1f0": "enp0s2", "ens1f1": "enp0s3"}  # name in the cluster file -> name in QEMU
DATA_DISKS = [
    {"device": f"/dev/disk/by-id/virtio-{name}", "mountPoint": f"/var/lib/{name}"} for name in ("containerd", "kubelet")
]


class ServerOnTrunks(OnTrunks, Server):
    vlans = ("60=10.60.0.0/24", "61=10.61.0.0/24")


@pytest.mark.vm
@pytest.mark.needs("swtpm_setup")
@pytest.mark.timeout(7200)
def test_a_server_with_a_bridge_and_a_mirror_survives_an_update_and_a_pulled_disk(bake: Baker) -> None:
    file = bake.write(
        "hall",
        "images: [busybox.tar]",
        "addons: {networkPolicy: false, metricsServer: false, localStorage: false}",
        "operatingSystem: {diskEncryption: true}",
    )
    keep_two_machines(file)
    bake.run("hall")
    bake.project.share_choices("hall")
    with untagged_lab(bake.project, "hall") as lab:
        run_steps(lab, cable_the_hall, install, check_the_server, update, pull_the_first_disk, take_a_new_disk)


def keep_two_machines(file: Path) -> None:
    control, compute = yaml.safe_load(file.read_text())["pools"]
    no_devices = dict.fromkeys(("ethernets", "bonds", "vlans", "bridges"))
    control |= {"count": 1, "operatingSystem": {}, "machineNetwork": {"interface": "eth0", "netplan": no_devices}}
    compute["count"] = 1
    compute["operatingSystem"]["disks"] = DATA_DISKS
    compute["operatingSystem"]["kernelArgs"] = ["iommu=pt", "hugepagesz=2M", "hugepages=8"]  # the lab's server is small
    edit(file, f"pools: {json.dumps([control, compute])}")


def cable_the_hall(lab: Lab) -> None:
    for address in ("10.60.0.1/24", "10.60.0.2/24"):
        lab.namespaces.run(["ip", "address", "add", address, "dev", "lab"])
    lab.namespaces.start([sys.executable, "-I", timeserver.__file__, "10.60.0.2"])
    lab.machine(WORKER, ServerOnTrunks)
    machine = server(lab, WORKER)
    machine.tpm = machine.new_tpm()
    machine.disks = [
        machine.new_disk(size=9 << 30, serial=name) for name in ("first", "second", "containerd", "kubelet")
    ]
    machine.disks.append(machine.new_disk(size=2 << 40, serial="above-maxSize"))
    # 802.3ad uses only cards that report their speed.
    machine.extra_arguments = ["-global", "virtio-net-device.speed=10000", "-global", "virtio-net-device.duplex=full"]


def install(lab: Lab) -> None:
    machine = server(lab, WORKER)
    machine.power_on()
    for expected, present in CARDS.items():
        machine.expect(f"instead of {expected}:")
        machine.send(f"{present}\r")
    machine.expect("step 2 of 5")
    machine.expect("step 5 of 5", SECONDS, REFUSALS)
    lab.machine(PLANE).power_on()
    machine.expect("first-boot: checking programs", SECONDS, REFUSALS)
    output(lab, f"test -e {paths.INSTALLED}")
    checks.apply(lab, *workload.web())
    assert machine.disks[-1].path.stat().st_blocks == 0


def check_the_server(lab: Lab) -> None:
    status = check_health(lab)
    assert status.count("is up to date") == 2, status
    assert " iommu=pt hugepagesz=2M hugepages=8 " in output(lab, "cat /proc/cmdline")
    assert output(lab, "cd /sys/class/net && cat mgmt/mtu storage/mtu").split() == ["1500", "9000"]
    assert output(lab, "cat /sys/class/net/bond0/bonding/xmit_hash_policy").startswith("layer2+3")
    assert not output(lab, "ip -4 address show guests")
    sources = output(lab, "df --output=source / /var/lib/containerd /var/lib/kubelet").split()[1:]
    assert len(set(sources)) == 3 and all(source.startswith("/dev/mapper/") for source in sources), sources
    assert "login: " in server(lab, WORKER).console
    assert not output(lab, "systemctl --failed --no-legend --plain")


def update(lab: Lab) -> None:
    """Bring a new image, a kernel argument, and another option of the bond below the machine's address."""
    project = Project(lab.build.parents[1])
    bundle = updates.build(
        lab,
        project,
        'operatingSystem: {extraPackages: [tree], kernelArgs: ["console=ttyS1,115200", transparent_hugepage=never]}',
        "machineNetwork: {netplan: {bonds: {bond0: {parameters: {transmit-hash-policy: layer3+4}}}}}",
    )
    project.share_choices("hall")
    plane = lab.machine(PLANE)
    wait_healthy(plane)
    command = f"nodebake update {updates.carry(plane, bundle)} --yes --canary=10 --timeout={SECONDS}"
    print(plane.run(command, timeout=2 * SECONDS).stdout)
    check_the_update(lab)


def pull_the_first_disk(lab: Lab) -> None:
    """The second disk has the new slot and the newest data, and starts without the ISO."""
    machine = server(lab, WORKER)
    output(lab, "echo kept >/srv/file && sync")
    machine.crash()
    machine.eject("cidata")
    machine.disks[0] = machine.new_disk(size=9 << 30, serial="spare")
    machine.power_on()
    machine.expect("starting with only one boot disk", SECONDS, REFUSALS)
    machine.expect("login: ", SECONDS, REFUSALS)
    assert "the boot mirror is degraded" in check_health(lab)
    assert output(lab, "cat /srv/file") == "kept\n"
    check_the_update(lab)


def take_a_new_disk(lab: Lab) -> None:
    command = steps("replace-a-mirrored-boot-disk")[2].commands.replace("/dev/sdX", "/dev/disk/by-id/virtio-spare")
    lab.machine(WORKER).run(command, timeout=SECONDS)
    output(lab, "sysctl dev.raid.speed_limit_min=2000000 dev.raid.speed_limit_max=2000000")
    output(lab, "grep -F '[UU]' /proc/mdstat")
    assert "degraded" not in check_health(lab)


def check_the_update(lab: Lab) -> None:
    output(lab, "tree --version")
    assert "nodebake.slot=b" in output(lab, "cat /proc/cmdline")
    assert "[never]" in output(lab, "cat /sys/kernel/mm/transparent_hugepage/enabled")
    assert output(lab, "cat /sys/class/net/bond0/bonding/xmit_hash_policy").startswith("layer3+4")


def check_health(lab: Lab) -> str:
    """Check the chosen cards, the storage network and the way to a pod. Return the worker's healthy status."""
    wait(lambda: pod_answers(lab, SECONDS), SECONDS, "the control plane reaches the pod", 10)
    assert sorted(output(lab, "cat /sys/class/net/bond0/bonding/slaves").split()) == list(CARDS.values())
    output(lab, "ping -c 1 -w 20 -I storage 10.61.0.254")
    status = output(lab, "nodebake status")
    assert all(f"interface {name}: " in status for name in CARDS), status
    return status


def output(lab: Lab, command: str) -> str:
    """Repeat a command until it succeeds, and return its output. A busy worker may miss SSH's timeouts."""
    return wait(lambda: lab.machine(WORKER).run(command), SECONDS, command, 10).stdout
