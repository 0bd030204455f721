"""Tests of the lab itself. The machines' seeds have an invalid artifact, which first boot refuses."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from nodebake.builder.artifacts import seed
from nodebake.builder.lab import cgroups, host, runs
from nodebake.builder.lab.host import LabError, wait
from nodebake.builder.model.cluster import Cluster, Node
from tests.conftest import copy_project
from tests.lab.harness import lab as labs
from tests.lab.harness import rootfs
from tests.lab.harness.lab import Lab
from tests.lab.harness.machine import Machine, WentOff
from tests.lab.harness.packet_filter import Stray
from tests.support.install import manifests
from tests.support.samples import two_machines

ROOT = Path(__file__).parents[3]
# Log in as guest on a terminal with the password in argv[1], run id, and print the terminal's output.
LOG_IN = r"""
import os, re, subprocess, sys
terminal, device = os.openpty()
login = subprocess.Popen(["setsid", "--ctty", "login", "guest"], stdin=device, stdout=device, stderr=device)
output = ""
for prompt, answer in (("Password:", sys.argv[1]), ("[$] |incorrect", "id"), ("gid=|incorrect", "exit")):
    while not re.search(prompt, output):
        output += os.read(terminal, 1000).decode()
    os.write(terminal, f"{answer}\n".encode())
login.terminate()
print(output)
"""


def write_seeds(cluster: Cluster, folder: Path) -> Path:
    """Write seeds with an invalid node tarball to a folder. First boot refuses it and changes nothing."""
    tarball = folder / "node.tar"
    tarball.write_bytes(b"nothing worth installing")
    (folder / "seeds").mkdir()
    for node in cluster.nodes:
        documents = seed.documents(cluster, node, manifests.signer(), sha256="0")
        seed.write(documents, tarball, folder / "seeds" / f"{node.name}.iso", mtime=1_790_000_000)
    return folder


@pytest.fixture(scope="module")
def build(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A build folder with the operating system image, and the seeds of write_seeds()."""
    project = copy_project(tmp_path_factory.mktemp("project"))
    project.remember("ha")
    project.doit("os")
    return write_seeds(two_machines(), project.root / "build/ha")


@pytest.fixture(scope="module")
def lab(build: Path) -> Iterator[Lab]:
    """A lab with two running machines. Tests must leave them running."""
    with Lab(build, two_machines()) as lab:
        for node in lab.cluster.nodes:
            lab.machine(node.name).power_on()
        for machine in lab.machines.values():
            machine.wait_booted()
        yield lab


def reaches(machine: Machine, node: Node) -> bool:
    return machine.run("ping", "-c1", "-W1", str(node.address), check=False).returncode == 0


def test_a_machine_is_configured_by_its_seed(lab: Lab) -> None:
    machine = lab.machine("control-1")
    assert machine.run("hostname").stdout == "control-1\n"
    (card,) = json.loads(machine.run("ip -json -4 address show nic0").stdout)
    assert [address["local"] for address in card["addr_info"]] == ["192.168.10.11"]
    assert machine.run("ip route show default").stdout == ""
    assert machine.run("cat /sys/class/net/nic0/address").stdout == "52:54:00:00:10:0b\n"
    assert machine.run("systemctl is-enabled nodebake-first-boot").stdout == "enabled\n"
    assert reaches(machine, lab.machine("worker-1").node)


def test_only_first_boot_fails_on_a_machine(lab: Lab) -> None:
    failed = lab.machine("control-1").run("systemctl --failed --output=json").stdout
    assert {unit["unit"] for unit in json.loads(failed)} <= {"nodebake-first-boot.service"}


def test_machines_lack_the_programs_of_the_artifact(lab: Lab) -> None:
    programs = ("haproxy", "keepalived", "conntrack", "nft", "iptables", "containerd")
    output = lab.machine("control-1").run("which", *programs, check=False).stdout
    assert output == ""


def test_only_usr_local_is_writable_below_usr(lab: Lab) -> None:
    machine = lab.machine("control-1")
    assert "Read-only file system" in machine.run("touch /usr/bin/new", check=False).stderr
    machine.run("touch /usr/local/bin/new && rm /var/usrlocal/bin/new")


def test_a_password_opens_the_console(lab: Lab) -> None:
    machine = lab.machine("control-1")
    machine.run("useradd --create-home guest && echo guest:correct | chpasswd")
    assert "(guest)" in machine.run("python3", "-c", LOG_IN, "correct").stdout
    assert "Login incorrect" in machine.run("python3", "-c", LOG_IN, "wrong").stdout


def test_an_iso_is_mounted_by_its_label_and_read_only(lab: Lab, build: Path) -> None:
    machine = lab.machine("worker-1")
    machine.run(
        "mkdir -p /mnt/medium && mount -t iso9660 -o ro,nosuid,nodev,noexec /dev/disk/by-label/cidata /mnt/medium"
    )
    listed = machine.run("cd /mnt/medium && sha256sum node.tar && ls").stdout
    assert {"first-boot", "meta-data", "network-config", "node.tar", "user-data"} <= {*listed.split()[2:]}
    assert host.run(["sha256sum", build / "node.tar"]).stdout.split()[0] == listed.split()[0]
    assert "Read-only file system" in machine.run("touch /mnt/medium/new", check=False).stderr
    machine.run('umount /mnt/medium && test -z "$(ls /mnt/medium)"')


def test_isos_can_be_inserted_and_ejected_while_a_machine_runs(lab: Lab, tmp_path: Path) -> None:
    machine = lab.machine("worker-1")
    (tmp_path / "payload").write_text("payload")
    seed.write_iso(
        {"payloads.tar": tmp_path / "payload"}, tmp_path / "payloads.iso", label=seed.PAYLOAD_LABEL, mtime=1_790_000_000
    )
    machine.insert(tmp_path / "payloads.iso")
    machine.run("mkdir -p /mnt/shared && mount -t iso9660 -o ro /dev/disk/by-label/nodebake /mnt/shared")
    assert machine.run("cat /mnt/shared/payloads.tar && umount /mnt/shared").stdout == "payload"
    machine.eject("nodebake")
    assert machine.run("ls /dev/disk/by-label").stdout == "cidata\n"


def test_a_truncated_iso_is_not_mounted(lab: Lab, tmp_path: Path) -> None:
    machine = lab.machine("worker-1")
    (tmp_path / "whole").write_bytes(os.urandom(1 << 20))
    seed.write_iso(
        {"payloads.tar": tmp_path / "whole"}, tmp_path / "payloads.iso", label=seed.PAYLOAD_LABEL, mtime=1_790_000_000
    )
    with (tmp_path / "payloads.iso").open("r+b") as iso:
        iso.truncate(1 << 19)
    machine.insert(tmp_path / "payloads.iso")
    result = machine.run(
        "mkdir -p /mnt/bad && mount -t iso9660 -o ro /dev/disk/by-label/nodebake /mnt/bad", check=False
    )
    assert result.returncode != 0
    assert machine.run("mountpoint /mnt/bad", check=False).returncode != 0
    machine.eject("nodebake")


def test_each_machine_has_its_own_kernel_settings(lab: Lab) -> None:
    machine = lab.machine("control-1")
    host_value = Path("/proc/sys/vm/overcommit_memory").read_text()
    machine.run("echo 1 >/proc/sys/vm/overcommit_memory; echo 131072 >/proc/sys/net/netfilter/nf_conntrack_max")
    assert machine.run("cat /proc/sys/vm/overcommit_memory").stdout == "1\n"
    assert lab.machine("worker-1").run("cat /proc/sys/vm/overcommit_memory").stdout == host_value
    assert Path("/proc/sys/vm/overcommit_memory").read_text() == host_value


def test_machines_accept_all_kernel_settings_of_the_overlays(lab: Lab) -> None:
    """Try all but gc_thresh and the settings of overlays/os, which only the host's own namespaces may change."""
    machine = lab.machine("control-1")
    files = sorted(ROOT.glob("overlays/*/etc/sysctl.d/*.conf"))
    text = "".join(file.read_text() for file in files if not file.is_relative_to(ROOT / "overlays/os"))
    lines = [line for line in text.splitlines() if "=" in line and not line.startswith("#") and "gc_thresh" not in line]
    for line in lines:
        key, _, value = line.partition("=")
        path = f"/proc/sys/{key.strip().replace('.', '/')}"
        machine.run(f"echo '{value.strip()}' >{path}")
        assert machine.run("cat", path).stdout.split() == value.split(), key


def test_a_machine_has_the_serial_number_of_the_cluster_file(lab: Lab) -> None:
    machine = lab.machine("worker-1")
    assert machine.run("cat /sys/class/dmi/id/product_serial").stdout == "CZ1900AA01\n"
    assert machine.run("readlink -f /sys/class/net/nic0").stdout == "/sys/devices/virtual/net/nic0\n"


def test_runc_sets_no_limits_without_cgroup_controllers(lab: Lab) -> None:
    machine = lab.machine("worker-1")
    devices = {"devices": [{"allow": False, "access": "rwm"}]}
    limits = {"memory": {"limit": 1}, "cpu": {"shares": 2}, "hugepageLimits": [{"pageSize": "2MB"}]}
    linux = {"sysctl": {}, "resources": {**devices, **limits}, "cgroupsPath": "/k8s.io/4711", "namespaces": []}
    machine.write("/root/bundle/config.json", json.dumps({"linux": linux}, separators=(",", ":")))
    machine.run("mkdir -p /opt/nodebake/current/bin && ln -s /bin/echo /opt/nodebake/current/bin/runc")
    runc = "/usr/local/lib/lab/runc --root /run/runc"
    assert machine.run(f"{runc} create --bundle /root/bundle 4711").stdout.endswith(
        "create --bundle /root/bundle 4711\n"
    )
    changed = json.loads(machine.run("cat /root/bundle/config.json").stdout)["linux"]
    updated = machine.run(f"{runc} update 4711").stdout
    machine.run("rm -r /opt/nodebake /root/bundle")
    if machine.run("cat /sys/fs/cgroup/cgroup.controllers").stdout.split():
        assert changed == linux and updated
    else:
        assert changed == {**linux, "resources": devices, "cgroupsPath": "system.slice:lab:4711"} and not updated


def test_a_crashed_machine_keeps_its_disk(lab: Lab) -> None:
    machine = lab.machine("worker-1")
    boot = machine.run("cat /proc/sys/kernel/random/boot_id").stdout
    machine.run(
        "echo kept >/root/kept; echo kept >/var/lib/etcd/kept; ip link add lost type bridge; echo lost >/run/lost"
    )
    before = machine.run("cat /etc/machine-id").stdout
    machine.crash()
    assert not machine.is_on
    with pytest.raises(LabError, match="the machine is off"):
        machine.run("true")
    assert machine.read("/root/kept") == "kept\n", "read() must work while the machine is off"
    assert "Reached target" in machine.journal
    machine.power_on()
    machine.wait_booted()
    assert machine.run("cat /root/kept /var/lib/etcd/kept").stdout == "kept\nkept\n"
    assert machine.run("cat /etc/machine-id").stdout == before
    assert machine.run("cat /proc/sys/kernel/random/boot_id").stdout != boot
    assert machine.run("test -e /run/lost || ip link show lost", check=False).returncode != 0
    assert reaches(machine, lab.machine("control-1").node)


def test_waiting_ends_when_the_machine_goes_off(lab: Lab) -> None:
    machine = lab.machine("worker-1")
    machine.run("systemctl poweroff")
    with pytest.raises(WentOff, match=r"(?s)worker-1.*etcd answers.*Reached target"):
        machine.wait(lambda: False, 60, "etcd answers")
    machine.power_on()
    machine.wait_booted()


def test_a_running_machine_is_not_reinstalled(lab: Lab) -> None:
    with pytest.raises(LabError, match="cannot delete the disk: the machine is on"):
        lab.reinstall("worker-1")
    assert lab.machines["worker-1"].is_on


def test_a_reinstalled_machine_has_an_empty_disk(lab: Lab) -> None:
    lab.machine("worker-1").write("/usr/local/old", "")
    lab.machine("worker-1").crash()
    machine = lab.reinstall("worker-1")
    machine.power_on()
    machine.wait_booted()
    machine.run("test ! -e /usr/local/old")


def test_shutdown_stops_services_cleanly(lab: Lab) -> None:
    machine = lab.machine("worker-1")
    unit = "[Service]\nExecStart=sleep infinity\nExecStop=sh -c 'echo in order >/root/stopped'\n"
    machine.run("tee", "/etc/systemd/system/runs.service", stdin=unit)
    machine.run("systemctl daemon-reload; systemctl start runs")
    machine.shutdown(30)
    assert machine.read("/root/stopped") == "in order\n"
    machine.power_on()
    machine.wait_booted()


def test_packets_to_the_outside_are_counted_by_machine_and_kind(lab: Lab) -> None:
    machine = lab.machine("control-1")
    before = set(lab.strays())
    machine.run("ip route add default via 192.168.10.254")
    program = "import socket; s = socket.socket(type=socket.SOCK_DGRAM); [s.sendto(b'?', to) for to in {}]"
    targets = [("8.8.8.8", 53), ("9.9.9.9", 123), ("203.0.113.7", 4000), ("203.0.113.7", 4000), ("192.168.10.21", 53)]
    machine.run("python3", "-c", program.format([*targets, ("10.96.0.10", 53), ("10.244.1.1", 53)]))
    machine.run("ping -c1 -W1 203.0.113.8", check=False)
    machine.run("ip route replace default via 192.168.10.1")
    machine.run("ping -c1 -W1 203.0.113.8", check=False)
    machine.run("ip route delete default")
    strays = {replace(stray, packets=1) if stray.kind == "arp" else stray for stray in set(lab.strays()) - before}
    assert strays == {
        Stray("control-1", "dns", "8.8.8.8", 53, 1),
        Stray("control-1", "ntp", "9.9.9.9", 123, 1),
        Stray("control-1", "udp", "203.0.113.7", 4000, 2),
        Stray("control-1", "icmp", "203.0.113.8", None, 1),
        Stray("control-1", "arp", "192.168.10.1", None, 1),
    }


def test_ipv6_packets_are_counted_by_kind(lab: Lab) -> None:
    machine = lab.machine("control-1")
    before = set(lab.strays())
    machine.run("ip address add fe80::1/64 dev nic0")
    solicitation = "s = socket.socket(socket.AF_INET6, socket.SOCK_RAW, 58); s.sendto(bytes([133]) + bytes(7), to)"
    to = 'to = ("ff02::2", 0, 0, socket.if_nametoindex("nic0"))'
    machine.wait(lambda: "tentative" not in machine.run("ip address show nic0").stdout, 5, "has the address")
    machine.run("python3", "-c", f"import socket; {to}; {solicitation}")
    machine.run("ip address delete fe80::1/64 dev nic0")
    kinds = {stray.kind for stray in set(lab.strays()) - before if ":" in stray.to}
    assert kinds - {"llmnr"} == {"mld", "neighbour solicitation", "router solicitation"}  # systemd-resolved sends llmnr


def test_machines_can_download_from_the_labs_web_server(lab: Lab, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("served")
    url = lab.serve(tmp_path)
    fetch = f"import urllib.request as u; print(u.urlopen('{url}file', timeout=3).read().decode())"
    assert lab.machine("worker-1").run("python3", "-c", fetch).stdout == "served\n"


def test_a_timeout_is_reported_with_the_last_error() -> None:
    def never() -> bool:
        raise LabError("etcd: connection refused")

    with pytest.raises(
        LabError, match=r"timeout after 0\.1 s while waiting for: etcd answers\. Last error: etcd: connection refused"
    ):
        wait(never, 0.1, "etcd answers")


def test_a_failed_program_is_reported_with_its_output(lab: Lab) -> None:
    with pytest.raises(LabError, match=r"(?s)exit code 3.*said out.*said err"):
        lab.machine("control-1").run("echo said out; echo said err >&2; exit 3")
    with pytest.raises(LabError, match=r"(?s)still running after 1 s.*so far"):
        lab.machine("control-1").run("echo so far; sleep 60", timeout=1)


# -- several labs, and what killed ones leave behind ------------------------------------------------------------------

_OTHER = """
import sys, time
from pathlib import Path
from tests.lab.harness.lab import Lab
from tests.support.samples import two_machines

with Lab(Path(sys.argv[1]), two_machines()) as lab:
    machine = lab.machine("control-1")
    machine.power_on()
    print(lab.folder.name, lab.namespaces.pid, machine.pid, flush=True)
    time.sleep(600)
"""


@pytest.fixture
def other(build: Path) -> Iterator[tuple[subprocess.Popen[str], str, list[int]]]:
    """Another process with a lab of the same cluster.

    Yields the process, the name of its run, and two PIDs: of the first process in its namespaces, and of its machine.
    """
    process = subprocess.Popen(
        [sys.executable, "-c", _OTHER, build], cwd=ROOT, stdout=subprocess.PIPE, text=True, start_new_session=True
    )
    assert process.stdout is not None
    run, *pids = process.stdout.readline().split()
    yield process, run, [int(pid) for pid in pids]
    process.kill()
    process.wait()


def has_ended(pid: int) -> bool:
    """Return whether a process has ended. It may still be a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except FileNotFoundError, ProcessLookupError:
        return True


def remains_of(run: str) -> list[Path]:
    """Return the existing folders and control groups of a run."""
    return [path for path in (runs.RUNS / run, *cgroups.folders(run)) if path.exists()]


def test_two_labs_of_the_same_cluster_are_separate(
    lab: Lab, other: tuple[subprocess.Popen[str], str, list[int]]
) -> None:
    machine = lab.machine("control-1")
    namespaces = ["mnt", "net", "pid", "ipc"]
    for kind in namespaces:
        assert Path(f"/proc/{machine.pid}/ns/{kind}").readlink() != Path(f"/proc/{other[2][1]}/ns/{kind}").readlink()
    assert Path("/run/netns").is_dir() is False or not any(Path("/run/netns").glob("m[0-9]*"))
    assert not [line for line in Path("/proc/self/mountinfo").read_text().splitlines() if str(runs.RUNS) in line]
    assert reaches(machine, lab.machine("worker-1").node)


@pytest.mark.parametrize("victim", ["the tests", "the first process in the namespaces"])
def test_the_next_lab_cleans_up_after_a_killed_one(
    lab: Lab, build: Path, other: tuple[subprocess.Popen[str], str, list[int]], victim: str
) -> None:
    process, run, pids = other
    assert len(remains_of(run)) >= 2
    os.kill(process.pid if victim == "the tests" else pids[0], signal.SIGKILL)
    wait(lambda: all(map(has_ended, pids)), 10, "every machine of the killed lab ended")
    if victim != "the tests":
        assert remains_of(run), "the process that owns the lab is running and may read its files"
        process.kill()
    process.wait()
    with Lab(build, two_machines()):
        assert remains_of(run) == []
        assert (runs.RUNS / lab.folder.name).is_dir()
    assert all(machine.is_on and machine.run("true").returncode == 0 for machine in lab.machines.values())
    assert reaches(lab.machine("control-1"), lab.machine("worker-1").node)


def test_a_lab_removes_everything_at_its_end(build: Path) -> None:
    with Lab(build, two_machines()) as lab:
        machine = lab.machine("control-1")
        machine.power_on()
        pids = [machine.pid, lab.namespaces.pid]
        run = lab.folder.name
        assert len(remains_of(run)) >= 2
    assert remains_of(run) == []
    assert all(map(has_ended, pids))


def test_logs_are_kept_when_a_test_fails(
    build: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(labs, "FAILED", tmp_path)
    with pytest.raises(RuntimeError, match="the test failed"), Lab(build, two_machines()) as lab:
        machine = lab.machine("control-1")
        machine.power_on()
        machine.wait_booted()
        machine.run("mkdir -p /var/log/pods/web && echo said >/var/log/pods/web/0.log")
        machine.run("logger -t unit message")
        raise RuntimeError("the test failed")
    (logs,) = tmp_path.glob("*/two/control-1")
    assert "test_logs_are_kept_when_a_test_fails" in str(logs)
    assert str(logs.parent) in capsys.readouterr().err
    assert "unit[" in (logs / "journal.log").read_text() or "unit:" in (logs / "journal.log").read_text()
    assert "cloud-init" in (logs / "console.log").read_text()
    assert (logs / "pods/web/0.log").read_text() == "said\n"
    assert "192.168.10.11" in (logs / "state.log").read_text()


def test_a_failed_root_file_system_is_not_kept(tmp_path: Path) -> None:
    """Also try a mirror that does not exist, and check that the error message names it."""
    with pytest.raises(LabError, match=r"cannot install Debian \(trixie\)") as error:
        rootfs.obtain(folder=tmp_path / "rootfs", mirror=f"file:{tmp_path}/none")
    assert f"file:{tmp_path}/none" in str(error.value)
    assert [path.name for path in (tmp_path / "rootfs").iterdir()] == ["lock"]
    root = rootfs.obtain()
    assert (root / "etc/debian_version").read_text().startswith("13")
    assert not list(root.glob("etc/ssh/ssh_host_*"))
