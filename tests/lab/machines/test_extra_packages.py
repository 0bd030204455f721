"""Start one machine with packages that server operators commonly add, after following the build's warnings."""

import json
import lzma
import re
import subprocess
from datetime import UTC, datetime
from pathlib import Path

import pytest

from nodebake.builder.artifacts.operating_system.tree import Definition
from nodebake.builder.clusterfile import validation
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.debian import packages
from nodebake.builder.util.progress import Lines
from tests.conftest import Project
from tests.lab.etcd.etcd_machine import REFUSALS
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import Baker
from tests.lab.harness.server import Server, server
from tests.support import samples
from tests.support.dependencies import debs

pytestmark = [pytest.mark.vm, pytest.mark.long]

PACKAGES = """auditd cifs-utils cron ethtool haveged htop ipmitool iptables irqbalance lldpd logrotate lvm2 mtr-tiny
    multipath-tools nftables nvme-cli open-vm-tools prometheus-node-exporter qemu-guest-agent rsync rsyslog snmpd
    smartmontools sysstat tmux vim zabbix-agent"""
IGNORED = "prometheus-node-exporter"  # nobody follows its warning
ACTIVE = "apparmor auditd cron haveged lldpd lvm2-monitor multipathd rsyslog snmpd sysstat zabbix-agent"
WITHOUT_OWN_UNITS = "grep -Ev '^nodebake-(backup|etcd|warn)'"  # timers start them, although no control plane runs
DROP_IN = "[Service]\nExecStartPre=+chown zabbix:zabbix /var/log/zabbix-agent -R\n"


def write_driver(project: Project, target: Path) -> None:
    """Write a vendor's package with an unsigned module that needs drm.ko, as graphics drivers do."""
    host = BuildHost(build=project.root / "build", progress=Lines(), choices=project.lock("packages"))
    base = packages.obtain(Definition.read("amd64", "standard").packages, "amd64", samples.ha(), host)
    kernel = next(deb for deb in base if re.match(r"linux-image-\d", deb.name))
    script = 'dpkg-deb --fsys-tarfile "$0" | tar -xO --wildcards "*/vgem.ko.xz"'
    module = lzma.decompress(subprocess.check_output(["sh", "-c", script, kernel.path]))
    release = kernel.origin.component.removeprefix("linux-image-")
    files = {f"lib/modules/{release}/updates/vgem.ko": module.removesuffix(b"~Module signature appended~\n")}
    debs.build(target, files, Depends=f"{kernel.origin.component}, tree (>= 2)")


def warnings_in(output: str) -> dict[str, str]:
    return {name: text for text, name in re.findall(r"(?m)(the package .*) \[package-setup:(\S+)\]$", output)}


def remedies(warnings: dict[str, str], place: str) -> list[str]:
    """Return the lines that the warnings ask to add to a file or key."""
    text = " ".join(text for name, text in warnings.items() if name != IGNORED)
    return re.findall("`(.*?)`", " ".join(re.findall(f"add ((?:`[^`]*`,? )+)to {place}", text)))


def build_disk(bake: Baker) -> Path:
    """Build the machine's disk image, and return the cluster file."""
    folder = bake.project.clusters
    results = bake.project.root / "build/packages"
    bake.write("packages")
    write_driver(bake.project, folder / "driver.deb")
    system: dict[str, object] = {"extraPackages": [*PACKAGES.split(), "driver.deb"], "kernelModules": ["vcan", "vgem"]}
    bake.write("packages", f"operatingSystem: {json.dumps(system)}")
    warnings = warnings_in(bake.run("packages", "os"))
    assert "`u prometheus`" in warnings[IGNORED] and f"`{IGNORED}.service`" in warnings[IGNORED]
    assert "`chown zabbix:zabbix /var/log/zabbix-agent -R`" in warnings["zabbix-agent"]
    assert "`smartmontools.service`" in warnings["smartmontools"], "each image has the package, but not its service"
    assert "pkg:deb/local/driver@1.0" in (results / "os/amd64.cdx.json").read_text()

    files = {"/etc/systemd/system/zabbix-agent.service.d/setup.conf": DROP_IN}
    for path in ("/etc/sysusers.d/site.conf", "/etc/tmpfiles.d/site.conf"):
        files[path] = "".join(f"{line}\n" for line in remedies(warnings, path))
    for path, text in files.items():
        (folder / Path(path).parent.name).write_text(text)
    system["files"] = [{"path": path, "source": Path(path).parent.name} for path in files]
    system["units"] = remedies(warnings, "operatingSystem.units")
    system["kernelModules"] = ["vcan", "vgem", "nbd"]  # the step runs again, but each image has nbd
    file = bake.write("packages", f"operatingSystem: {json.dumps(system)}")
    output = bake.run("packages", "disk:etcd-1")
    assert "build the operating system" not in output
    assert warnings_in(output) == warnings and "[secure-boot-modules:driver]" in output
    return file


def check_machine(machine: Server) -> None:
    """Run all checks before the assertion, because another start takes many minutes."""
    machine.wait(lambda: machine.run("systemctl is-system-running --wait", check=False), 120, "all units have started")
    checks = [
        "systemctl start logrotate sysstat-collect",  # timers would start these later
        *(f"systemctl is-active {unit}" for unit in ACTIVE.split()),
        f"! systemctl --failed --no-legend --plain | {WITHOUT_OWN_UNITS}",
        f"! journalctl -qb -o cat _PID=1 | grep -E 'Failed with result|ordering cycle' | {WITHOUT_OWN_UNITS}",
        "systemctl is-enabled nftables | grep -x disabled",  # it would delete the rules of kube-proxy
        f"systemctl is-enabled {IGNORED} | grep -x disabled",
        "grep -F '/usr/sbin/haveged (enforce)' /sys/kernel/security/apparmor/profiles",
        "set -ex; vim --version; sar -V; iptables -S; lldpcli show chassis; vgs; nvme list; tree --version",
        "lvmconfig activation/auto_activation_volume_list | grep -F '=[]'",
        "ip link add type vcan && test -d /sys/module/drm && ! modinfo i915",
        "grep E /sys/module/vgem/taint",  # the unsigned module is loaded
    ]
    results = {command: machine.run(command, check=False) for command in checks}
    failures = [f"{command}\n{done.stdout}{done.stderr}" for command, done in results.items() if done.returncode]
    assert not failures, "\n".join(failures)


def test_extra_packages_work_or_were_announced(bake: Baker) -> None:
    cluster = validation.load(build_disk(bake), now=datetime.now(UTC))
    with Lab(bake.project.root / "build/packages", cluster, Server) as lab:
        machine = server(lab, "etcd-1")
        machine.secure_boot = False
        machine.disks[0].write_image(lab.build / "disks/etcd-1.raw.gz")
        machine.eject("cidata")
        machine.power_on()
        machine.expect("is up and healthy", failures=REFUSALS)
        check_machine(machine)
