import grp
import pwd
from collections.abc import Callable
from types import SimpleNamespace

import pytest

from nodebake.agent.install.checks import preflight
from nodebake.protocol import paths
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import FIRST_BOOT_REASONS
from tests.support.machines.machine import WANTS, Machine

ROLE = "NODE_NAME=worker-1\nROLE={role}\nSWAP={swap}\n"
ETCD = {
    f"{WANTS}/etcd.service": "",
    "/etc/nodebake/node.env": ROLE.format(role="control-plane", swap="refuse"),
    "/etc/nodebake/node.json": '{"clusterId": "c"}',
}


@pytest.fixture(autouse=True)
def users(monkeypatch: pytest.MonkeyPatch) -> list[SimpleNamespace]:
    """Return the entries of /etc/passwd."""
    entries = [SimpleNamespace(pw_name="root", pw_uid=0)]
    monkeypatch.setattr(pwd, "getpwall", lambda: entries)
    monkeypatch.setattr(grp, "getgrall", lambda: [SimpleNamespace(gr_name="etcd", gr_gid=801)])
    return entries


def remove(name: str) -> Callable[[Machine], object]:
    return lambda machine: machine.path(name).unlink()


def write(name: str, text: str) -> Callable[[Machine], object]:
    return lambda machine: machine.write(name, text)


def joined_with_another_name(machine: Machine) -> None:
    machine.write("/var/lib/kubelet/pki/kubelet-client-current.pem", "")
    machine.write("/etc/nodebake/node.json", '{"node": "worker-9"}')


def etcd_of_another_machine(machine: Machine) -> None:
    machine.write("/var/lib/etcd/member/x", "")
    machine.write(paths.ETCD_DATA_OWNER, "c worker-9\n")


SWAPS = "Filename Type Size\n/dev/vda2 partition 1000\n"
LISTENING = "  sl  local_address\n   1: 00000000000000000000000000000000:280A 0:0 0A\n"
REFUSED: dict[str, tuple[int, Callable[[Machine], object], str]] = {
    "program": (69, remove("/usr/sbin/mkfs.ext4"), "apt install e2fsprogs"),
    "D-Bus": (69, remove("/run/dbus/system_bus_socket"), "apt install dbus"),
    "systemd": (84, lambda machine: machine.path("/run/systemd").rename(machine.path("/run/x")), "is not running"),
    "etcd": (87, etcd_of_another_machine, "/var/lib/etcd contains data from another machine or cluster"),
    "no owner": (87, write("/var/lib/etcd/member/x", ""), "/var/lib/etcd contains data from another machine"),
    "memory": (89, write("/proc/meminfo", "MemTotal:  1600000 kB\n"), "has 1562 MiB of memory, but the role control-"),
    "swap": (90, write("/proc/swaps", SWAPS), "swap is on: /dev/vda2"),
    "port": (91, write("/proc/net/tcp6", LISTENING), "kubelet needs port 10250"),
    "module": (94, remove("/lib/modules/6.12/modules.dep"), "the kernel 6.12 has no module overlay"),
    "controller": (95, write("/sys/fs/cgroup/cgroup.controllers", "cpuset cpu pids"), "controller memory is disabled"),
    "name": (96, joined_with_another_name, "this machine is the node worker-9, but the artifact is for worker-1"),
    "AppArmor off": (97, write("/sys/module/apparmor/parameters/enabled", "N\n"), "apparmor=0"),
    "no AppArmor": (97, remove("/sys/module/apparmor/parameters/enabled"), "containers would run unconfined"),
}


@pytest.mark.parametrize("what", REFUSED)
def test_a_machine_that_cannot_run_the_artifact_is_refused_and_not_changed(
    machine: Machine, what: str, capsys: pytest.CaptureFixture[str]
) -> None:
    code, change, message = REFUSED[what]
    artifact = machine.artifact("a", ETCD)
    preflight.check(machine.system, artifact, is_new=True)
    change(machine)
    before = machine.state()
    assert machine.install(artifact) == code and code in FIRST_BOOT_REASONS
    error = capsys.readouterr().err
    assert message in error and "\n  -> " in error
    assert machine.state() == before and not artifact.folder.exists()
    assert not machine.path("/var/lib/nodebake/journal").exists()


@pytest.mark.parametrize(
    ("name", "number", "message"),
    [("somebody", 801, "ID 801 belongs to 'somebody'"), ("etcd", 77, "'etcd' already has ID 77")],
)
def test_the_users_ids_must_be_free(
    machine: Machine, users: list[SimpleNamespace], name: str, number: int, message: str
) -> None:
    users.append(SimpleNamespace(pw_name=name, pw_uid=number))
    with pytest.raises(InstallError, match=message) as refused:
        preflight.check(machine.system, machine.artifact("a"), is_new=True)
    assert refused.value.exit_code == 92


def test_disk_encryption_refuses_a_new_machine_without_dm_crypt(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    environment = ROLE.format(role="worker", swap="off") + "DISK_ENCRYPTION=true\n"
    artifact = machine.artifact("a", {"/etc/nodebake/node.env": environment})
    layers = SimpleNamespace(text="lvm\ncrypt\npart\ndisk\n")
    monkeypatch.setattr(preflight, "run", lambda _: layers)  # the disk of this computer may be encrypted or not
    preflight.check(machine.system, artifact, is_new=True)
    layers.text = "part\ndisk\n"
    with pytest.raises(InstallError, match="/ is not encrypted"):
        preflight.check(machine.system, artifact, is_new=True)
    preflight.check(machine.system, artifact, is_new=False)
    assert "/ is not encrypted" in caplog.text


def test_checks_depend_on_what_the_machine_runs(machine: Machine) -> None:
    """An installed machine uses its own ports, and a container uses the kernel of its host."""
    machine.write("/proc/net/tcp6", LISTENING)
    preflight.check(machine.system, machine.artifact("a"), is_new=False)
    machine.write("/proc/swaps", SWAPS)
    swap = {"/etc/nodebake/node.env": ROLE.format(role="worker", swap="off")}
    preflight.check(machine.system, machine.artifact("b", swap), is_new=False)
    machine.write("/run/systemd/container", "nspawn")
    machine.path("/lib/modules/6.12/modules.dep").unlink()
    machine.path("/sys/module/apparmor/parameters/enabled").unlink()
    preflight.check(machine.system, machine.artifact("b", swap), is_new=False)


def test_a_control_plane_skips_no_round_of_a_key_rotation(machine: Machine) -> None:
    artifact = machine.artifact("a", {**ETCD, paths.KEY_STATE: '{"rotations": ["first"]}'})
    machine.write(paths.INSTALLED, "digest")
    for accepted in ("damaged", '{"rotations": ["first"], "step": "use"}'):
        machine.write(paths.KEY_STATE, accepted)
        preflight.check(machine.system, artifact, is_new=False)
    machine.write(paths.KEY_STATE, "{}")
    with pytest.raises(InstallError, match="different key rotation round"):
        preflight.check(machine.system, artifact, is_new=False)


@pytest.mark.parametrize("markers", [(), (paths.INSTALLED, paths.BEHIND)], ids=["old ISO", "behind"])
def test_a_control_plane_that_is_out_of_service_may_skip_rounds(machine: Machine, markers: tuple[str, ...]) -> None:
    artifact = machine.artifact("a", {**ETCD, paths.KEY_STATE: '{"rotations": ["first"]}'})
    for marker in markers:
        machine.write(marker, "text")
    machine.write(paths.KEY_STATE, "{}")
    preflight.check(machine.system, artifact, is_new=False)
    machine.write(paths.KEY_STATE, '{"rotations": ["first", "second"]}')
    with pytest.raises(InstallError, match="different key rotation round"):
        preflight.check(machine.system, artifact, is_new=False)


@pytest.mark.parametrize("role", ["etcd", "load-balancer"])
def test_other_servers_skip_no_round_but_may_return_from_an_early_iso(machine: Machine, role: str) -> None:
    files = {paths.NODE_ENV: ROLE.format(role=role, swap="refuse"), paths.NODE_JSON: '{"clusterId": "c"}'}
    artifact = machine.artifact("a", {**files, paths.KEY_STATE: '{"rotations": ["first"]}'})
    machine.write(paths.INSTALLED, "digest")
    machine.write(paths.KEY_STATE, "{}")
    with pytest.raises(InstallError, match="different key rotation round"):
        preflight.check(machine.system, artifact, is_new=False)
    machine.write(paths.KEY_STATE, '{"rotations": ["first", "second"]}')
    preflight.check(machine.system, artifact, is_new=False, is_update=True)
    machine.path(paths.INSTALLED).unlink()
    preflight.check(machine.system, artifact, is_new=False)
