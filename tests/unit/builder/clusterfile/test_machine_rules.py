"""The settings of a machine's operating system in the cluster file."""

from pathlib import Path

import pytest

from nodebake.builder.clusterfile import kernel_args, machine_fields
from nodebake.builder.clusterfile.fields import Malformed
from nodebake.builder.clusterfile.machine_rules import REQUIRED_SYSCTLS
from nodebake.builder.model.machine import MachineSettings, OperatorFile
from nodebake.builder.render import overlays
from tests.support import samples
from tests.support.builder.cluster_files import cluster, errors, load, node


def test_mappings_merge_and_lists_add_up(tmp_path: Path) -> None:
    (tmp_path / "a").write_text("text")
    entry = 'sysctls: {vm.b: 3}, kernelModules: [nbd, m], files: [{path: /etc/b, source: a, permissions: "0755"}]'
    shared = "sysctls: {vm.a: 1, vm.b: 2}, kernelModules: [m], files: [{path: /etc/a, source: a, restart: [cron]}]"
    loaded = load(tmp_path, cluster(node(f"operatingSystem: {{{entry}}}"), f"operatingSystem: {{{shared}}}"))
    first = OperatorFile("/etc/a", b"text", 0o644, ("cron.service",))
    second = OperatorFile("/etc/b", b"text", 0o755)
    assert loaded.node("w1").system == MachineSettings((first,), (("vm.a", "1"), ("vm.b", "2")), ("m",))
    assert loaded.node("x").system == MachineSettings((first, second), (("vm.a", "1"), ("vm.b", "3")), ("m", "nbd"))


def test_kernel_arguments_keep_their_order_and_a_node_replaces_the_serial_console(tmp_path: Path) -> None:
    entry = node("operatingSystem: {kernelArgs: [hugepagesz=1G, hugepages=8, console=ttyS2]}")
    loaded = load(tmp_path, cluster(entry, "operatingSystem: {kernelArgs: [console=ttyS1, hugepages=8]}"))
    assert loaded.node("w1").kernel_args == "console=ttyS1 hugepages=8"
    assert loaded.node("x").kernel_args == "hugepages=8 hugepagesz=1G hugepages=8 console=ttyS2"


def test_only_kernel_arguments_that_break_the_start_are_refused() -> None:
    usual = """intel_iommu=on isolcpus=managed_irq,2-7 8250.nr_uarts=8 vfio-pci.ids=10de:1eb8 init_on_alloc=1 rootwait
        ipv6.disable=1 modprobe.blacklist=nouveau memmap=4G$12G console=ttyS1,115200n8 console=tty0 panic_on_warn"""
    assert list(map(kernel_args.parse, usual.split())) == usual.split()
    harmful = """root=/dev/sda ro init=/bin/sh rd.luks=0 nodebake.slot=b panic=0 rd.systemd.unit=a cloud-init=disabled
        modprobe.blacklist=a,dm-crypt softdog.soft_noboot=1 console=null console=ttyS1,11520 single 1 -- a="b" a=*"""
    for argument in (*harmful.split(), "a b", "a\n", "a=nodebake.trial=1"):
        with pytest.raises(Malformed):
            kernel_args.parse(argument)


def test_a_file_that_containerd_ignores_gives_a_warning(tmp_path: Path) -> None:
    (tmp_path / "a").write_text("text")
    line = "operatingSystem: {files: [{path: /etc/containerd/conf.d/20-site.%s, source: a}]}"
    usual = load(tmp_path, cluster(line % "toml")).warnings
    [(_, warning, _)] = set(load(tmp_path, cluster(line % "part")).warnings) - set(usual)
    assert "c.yaml:8:34: containerd ignores" in warning
    assert usual == load(tmp_path, cluster()).warnings


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("operatingSystem: {files: [{path: /etc/sysctl.d/a.conf, source: a}]}", "Use operatingSystem.sysctls"),
        ("operatingSystem: {files: [{path: /etc/systemd, source: a}]}", "manages this path"),
        ("operatingSystem: {files: [{path: /etc/passwd/a, source: a}]}", "Use access.machineUsers"),
        ("operatingSystem: {files: [{path: /etc/a/../shadow, source: a}]}", "not a valid file path"),
        ("operatingSystem: {files: [{path: /usr/bin/a, source: a}]}", "outside /etc/"),
        ("operatingSystem: {files: [{path: /etc/a, source: missing}]}", "no such file"),
        ("operatingSystem: {files: [{path: /etc/a, source: key}]}", "private key"),
        (
            "operatingSystem: {files: [{path: /etc/a, source: a}, {path: /etc/a/b, source: a}]}",
            "already gets the file /etc/a",
        ),
        ('operatingSystem: {files: [{path: /etc/a, source: a, permissions: "4755"}]}', "only root can write"),
        ("operatingSystem: {files: [{path: /etc/a, source: a, restart: [reboot.target]}]}", "cannot restart"),
        ("operatingSystem: {units: [cron]}", "with its suffix"),
        ("operatingSystem: {units: [a@.service]}", "not a valid unit name"),
        ("operatingSystem: {units: [etcd.service]}", "reserved for Nodebake"),
        (
            "operatingSystem: {units: [a@b.timer], files: [{path: /etc/systemd/system/a@.timer, source: a}]}",
            "no [Install] section",
        ),
        ("operatingSystem: {sysctls: {net.ipv4.ip_forward: 0}}", "Kubernetes needs 1"),
        ('operatingSystem: {sysctls: {vm.a: ""}}', "one line"),
        ("operatingSystem: {kernelArgs: [console=ttyS1,115200]}", "Quote an item with a comma"),
        ("operatingSystem: {kernelArgs: [console=ttyS0, console=ttyS1]}", "only one serial console"),
        (f"operatingSystem: {{kernelArgs: [{'a' * 500}, {'b' * 500}]}}", "900 characters"),
        ("operatingSystem: {type: none, kernelArgs: [nosmt]}", "boot loader of your own Linux"),
        ("operatingSystem: {disks: [{device: /dev/sdb, mountPoint: /var/lib/etcd.img}]}", "would hide"),
        ("access: {machineUsers: [{name: a}]}", "nobody can log in as a"),
        ("operatingSystem: {kernelModules: [a b]}", "modprobe.d"),
        ("operatingSystem: {trustedCAs: [a]}", "cannot read a certificate"),
        (
            f'access: {{machineUsers: [{{name: a, sshAuthorizedKeys: ["{samples.SSH_KEY}"], passwordHash: hunter2}}]}}',
            "mkpasswd",
        ),
    ],
)
def test_an_error_has_its_place_and_a_remedy(line: str, message: str, tmp_path: Path) -> None:
    (tmp_path / "a").write_text("text")
    (tmp_path / "key").write_text("-----BEGIN PRIVATE" + " KEY-----")
    [(number, _, problem, remedy)] = errors(tmp_path, cluster(line))
    assert number == 8 and message in f"{problem} {remedy}" and "hunter2" not in problem


def test_the_copies_of_all_machines_must_fit_into_an_update(tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(bytes(1 << 20))
    pool = "pools: [{name: v, role: worker, count: 61, firstAddress: 192.168.10.100}]"
    [(number, _, problem, _)] = errors(tmp_path, cluster(pool, "operatingSystem: {files: [{path: /etc/a, source: a}]}"))
    assert number == 8 and "larger than 64 MiB" in problem


def test_no_file_of_an_overlay_can_be_replaced() -> None:
    accepted = []
    for tree in overlays.OVERLAYS.iterdir():
        if tree.name in (overlays.OS, overlays.INITRD):  # the operator may replace files of any operating system
            continue
        for file in tree.rglob("*"):
            try:
                accepted.append(machine_fields.file_path(f"/{file.relative_to(tree)}".removesuffix(".j2")))
            except Malformed:
                continue
            if file.is_dir():
                accepted.pop()
    assert accepted == []


def test_the_required_sysctls_are_those_of_the_overlays() -> None:
    lines = "".join(file.read_text() for file in overlays.OVERLAYS.glob("*/etc/sysctl.d/*")).splitlines()
    assert {f"{name} = {value}" for name, value in REQUIRED_SYSCTLS.items()} <= set(lines)
