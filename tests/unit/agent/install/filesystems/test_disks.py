"""Format image files with the real blkid and mkfs.ext4."""

import os
import re
import shlex
import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.cli import disk as command
from nodebake.agent.cli import main as cli
from nodebake.agent.host import data_disks
from nodebake.agent.install.artifact import Artifact, Reason
from nodebake.agent.install.filesystems import disks
from nodebake.agent.install.store import generation_store
from nodebake.builder.model.machine import DataDisk, MachineSettings
from nodebake.builder.render.machine import settings_files
from nodebake.protocol import paths
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.machine.choices import Choices
from nodebake.protocol.machine.data_disks import label as label_of
from tests.support.machines.machine import Machine

pytestmark = pytest.mark.needs("blkid", "mkfs.ext4")
SIZE = 4 << 20
UNIT = r"srv-my\x2ddata.mount"
LOGINS = "/var/lib/kubelet/config.json"


@pytest.fixture
def disk(machine: Machine) -> Path:
    machine.write("/dev/vdb", "")
    os.truncate(machine.path("/dev/vdb"), SIZE)
    return machine.path("/dev/vdb")


def artifact(machine: Machine, release: str, mount_point: str = "/srv/my-data", filesystem: str = "ext4") -> Artifact:
    settings = MachineSettings(disks=(DataDisk("/dev/vdb", filesystem, mount_point),))
    files = settings_files(settings, runs_kubelet=True, runs_api_server=False)
    texts = {file.path: (file.data or b"").decode() for file in files}
    return machine.artifact(release, texts | ({LOGINS: "{}"} if mount_point == paths.KUBELET_DATA else {}))


def test_an_empty_disk_is_formatted_once(machine: Machine, disk: Path, services: Mock) -> None:
    assert machine.install(artifact(machine, "a")) == 0
    label = subprocess.check_output(["blkid", "-p", "-o", "value", "-s", "LABEL", disk], text=True)
    services.mount.assert_called_with([r"srv-my\x2ddata.mount"])
    assert f"What=/dev/disk/by-label/{label}" in machine.path(r"/etc/systemd/system/srv-my\x2ddata.mount").read_text()
    formatted = disk.read_bytes()
    assert machine.install(artifact(machine, "b")) == 0
    assert machine.install(machine.artifact("c")) == 0
    assert not list(machine.path("/etc/systemd/system").glob("srv*"))
    assert disk.read_bytes() == formatted


@pytest.mark.needs("mkfs.xfs")
@pytest.mark.parametrize(("has_quotas", "options"), [(True, "prjquota"), (False, "defaults")])
def test_xfs_has_quotas_if_the_kernel_has(machine: Machine, disk: Path, has_quotas: bool, options: str) -> None:
    os.truncate(disk, 320 << 20)
    if has_quotas:
        machine.write("/proc/fs/xfs/xqm", "")
    assert machine.install(artifact(machine, "a", filesystem="xfs")) == 0
    assert f"\nOptions={options}\n" in machine.path(f"/etc/systemd/system/{UNIT}").read_text()
    (drop_in,) = machine.path("/etc/systemd/system").glob("systemd-fsck@*/nodebake.conf")
    assert re.search(rf"check-xfs /dev/disk/by-label/nb-\w+ {options}'", drop_in.read_text())


def test_ext4_gets_no_quotas(machine: Machine, disk: Path) -> None:
    machine.write("/proc/fs/xfs/xqm", "")
    assert machine.install(artifact(machine, "a")) == 0
    assert "Options=" not in machine.path(f"/etc/systemd/system/{UNIT}").read_text()


@pytest.mark.parametrize("is_same_disk", [True, False])
def test_a_label_must_belong_to_one_disk(machine: Machine, disk: Path, is_same_disk: bool) -> None:
    assert machine.install(artifact(machine, "a")) == 0
    second = disk.with_name("vdc")
    second.write_bytes(disk.read_bytes())
    if not is_same_disk:
        subprocess.run(["tune2fs", "-U", "random", second], check=True, capture_output=True)
    (drop_in,) = machine.path("/etc/systemd/system").glob("systemd-fsck@*/nodebake.conf")
    guard = drop_in.read_text().partition("ExecStartPre=")[2].replace("-o value", f"-o value {disk} {second}")
    result = subprocess.run(["sh", "-c", guard], capture_output=True, text=True)
    assert (result.returncode == 0) == is_same_disk
    assert ("two disks have this label" in result.stdout) != is_same_disk


def test_the_disk_that_was_chosen_at_the_console_is_used_also_after_an_update(machine: Machine, disk: Path) -> None:
    chosen = disk.rename(disk.with_name("vdc"))
    choices = Choices({"eno1": "Name=enp0s4"}, {"/dev/vdb": "/dev/vdc"})
    for name, content in choices.files().items():
        machine.write(f"/{name}", content.decode())
    assert machine.install(artifact(machine, "a")) == 0
    assert machine.install(artifact(machine, "b")) == 0
    assert b"nb-" in chosen.read_bytes()
    assert Choices.read(machine.root) == choices
    assert all(machine.path(f"/{name}").exists() for name in choices.files())


def test_unknown_keys_in_the_installed_list_are_ignored(machine: Machine, disk: Path) -> None:
    assert machine.install(artifact(machine, "a")) == 0
    machine.write(paths.DISKS, machine.path(paths.DISKS).read_text().replace("{", '{"label": "a", "unit": "b",'))
    assert machine.install(machine.artifact("b")) == 0


def test_a_disk_that_returns_hides_no_file(machine: Machine, disk: Path) -> None:
    assert machine.install(artifact(machine, "a")) == 0
    assert machine.install(machine.artifact("b")) == 0
    machine.write("/srv/my-data/volume/file", "written while the disk was not mounted")
    assert machine.install(artifact(machine, "c")) == ExitCode.UNUSABLE_DISK
    machine.path("/srv/my-data/volume/file").unlink()
    assert machine.install(artifact(machine, "c")) == 0


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ("mkfs.ext4 -q dev/vdb", "but has ext4"),
        (f"printf x | dd of=dev/vdb bs=1 seek={SIZE - 9} conv=notrunc", "but has unknown data"),
        ("mkfs.ext4 -q -E offset=1048576 dev/vdb 1M", "but has unknown data"),  # a partition that has lost its table
        ("mkdir -p srv/my-data && touch srv/my-data/old", "would hide /srv/my-data"),
        ("mkfs.ext4 -q -L nb-other dev/vdb", "keep the data by giving"),
        ("mkdir -p dev/mapper/root && echo nodebake.slot=a >proc/cmdline", "the key for data disks, is missing"),
        ("rm dev/vdb", "No such file"),
    ],
)
def test_data_is_never_touched(
    machine: Machine, disk: Path, script: str, reason: str, capsys: pytest.CaptureFixture[str]
) -> None:
    subprocess.run(["sh", "-c", script], cwd=machine.root, check=True, capture_output=True)
    before = disk.exists() and disk.read_bytes()
    assert machine.install(artifact(machine, "a")) == ExitCode.UNUSABLE_DISK
    assert reason in capsys.readouterr().err
    assert (disk.exists() and disk.read_bytes()) == before
    assert not machine.path("/etc/nodebake").exists()


def test_only_the_command_formats_a_replacement(
    machine: Machine, disk: Path, services: Mock, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert machine.install(artifact(machine, "a", paths.KUBELET_DATA)) == 0
    disk.write_bytes(bytes(SIZE))
    remedy = "nodebake disk format /var/lib/kubelet DEVICE"
    assert remedy in data_disks.problems(machine.system)[0]
    for release, reason in (("a", Reason.APPLY), ("b", Reason.APPLY), ("b", Reason.UPDATE)):
        assert machine.install(artifact(machine, release, paths.KUBELET_DATA), reason) == ExitCode.UNUSABLE_DISK
        assert remedy in capsys.readouterr().err
    machine.write(paths.PENDING_ARTIFACT, machine.path(paths.HEALTHY_ARTIFACT).readlink())
    assert machine.install() == 0  # a boot that continues an activation
    assert not any(disk.read_bytes())

    machine.path(LOGINS).unlink()
    for name, value in {"System": lambda: machine.system, "services": services, "run": Mock()}.items():
        monkeypatch.setattr(command, name, value)
    monkeypatch.setattr(command, "require_root", Mock())
    assert cli.main(["disk", "format", "/srv/other", "/dev/vdb"]) == ExitCode.USAGE
    [listed] = data_disks.listed(machine.system)
    machine.write(listed.link, "\0" * SIZE)
    assert cli.main(["disk", "format", paths.KUBELET_DATA, "/dev/vdb"]) == ExitCode.UNUSABLE_DISK
    assert "the old disk is still attached" in capsys.readouterr().err
    machine.path(listed.link).unlink()
    assert cli.main(["disk", "format", paths.KUBELET_DATA, "/dev/vdb"]) == 0
    assert listed.label.encode() in disk.read_bytes()
    assert machine.path(LOGINS).exists()


@pytest.mark.parametrize(
    ("cluster", "node", "is_encrypted", "code"),
    [
        ("c", "worker-1", False, ExitCode.OK),
        ("c", "worker-1", True, ExitCode.UNUSABLE_DISK),
        ("c", "worker-2", False, ExitCode.UNUSABLE_DISK),
        ("d", "worker-1", False, ExitCode.UNUSABLE_DISK),
    ],
)
def test_a_surviving_disk_of_a_service_must_fit_the_machine(
    machine: Machine, disk: Path, cluster: str, node: str, is_encrypted: bool, code: ExitCode
) -> None:
    subprocess.run(["mkfs.ext4", "-qL", label_of(paths.ETCD_DATA, "ext4", cluster, node), disk], check=True)
    if is_encrypted:
        machine.write(paths.RECOVERY_KEY, "key")
    before = disk.stat().st_mtime_ns
    assert machine.install(artifact(machine, "a", paths.ETCD_DATA)) == code
    assert disk.stat().st_mtime_ns == before


def test_a_running_machine_keeps_the_disk_of_a_service(machine: Machine, disk: Path) -> None:
    assert machine.install(artifact(machine, "a", paths.ETCD_DATA)) == 0
    assert machine.install(machine.artifact("b")) == ExitCode.UNUSABLE_DISK
    machine.write(paths.DISKS, "damaged")
    assert machine.install(artifact(machine, "a", paths.ETCD_DATA)) == 0


@pytest.fixture
def label_link(machine: Machine, disk: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Add a disk with an update that is not confirmed yet. The disk is mounted while the returned link exists."""
    assert machine.install(machine.artifact("a")) == 0
    generation_store.hold(machine.system)
    assert machine.install(artifact(machine, "b"), Reason.UPDATE) == 0
    [entry] = data_disks.listed(machine.system)
    machine.write(entry.link, disk)
    link = machine.path(entry.link)
    is_mount = Path.is_mount
    monkeypatch.setattr(Path, "is_mount", lambda path: link.exists() if path.name == "my-data" else is_mount(path))
    return link


def kubelet_requires_the_disk(machine: Machine) -> bool:
    """Ask systemd how it would load the kubelet's unit at the next boot."""
    folder = machine.path("/etc/systemd/system")
    (folder / "kubelet.service").write_text("[Service]\nExecStart=/bin/true\n")
    environment = os.environ | {"SYSTEMD_UNIT_PATH": f"{folder}:", "SYSTEMD_LOG_LEVEL": "debug"}
    verify = ["systemd-analyze", "verify", "--man=no", "kubelet.service"]
    dump = subprocess.run(verify, env=environment, capture_output=True, text=True).stdout
    assert "Unit kubelet.service" in dump
    return f"Requires: {UNIT}" in dump and f"After: {UNIT}" in dump


@pytest.mark.slow
@pytest.mark.needs("systemd-analyze")
@pytest.mark.parametrize("reason", [Reason.UPDATE, Reason.REVERT, Reason.ROLLBACK])
def test_a_mounted_disk_outlasts_its_entry(machine: Machine, label_link: Path, reason: Reason) -> None:
    if reason == Reason.UPDATE:
        assert machine.install(machine.artifact("c"), reason) == 0
    elif reason == Reason.REVERT:
        assert machine.revert() == 0
    else:
        assert cli.main(["install", "--reason=rollback"]) == 0
    assert not data_disks.listed(machine.system)
    assert kubelet_requires_the_disk(machine)

    label_link.unlink()  # pods must not start without the disk
    assert machine.install(machine.artifact("d")) == 0
    assert kubelet_requires_the_disk(machine)

    [warning] = data_disks.warnings(machine.system)
    machine.path(shlex.split(warning.partition("sudo rm")[2])[0]).unlink()
    assert not kubelet_requires_the_disk(machine)
    assert not data_disks.warnings(machine.system)


def test_a_kept_disk_can_get_its_entry_back(machine: Machine, label_link: Path) -> None:
    assert machine.revert() == 0
    assert machine.install(artifact(machine, "c")) == 0
    assert not machine.path(paths.KEPT_DISKS).exists()


def test_a_disk_with_a_new_label_is_not_kept(
    machine: Machine, label_link: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    label_link.unlink()
    monkeypatch.setattr(Path, "is_mount", lambda _: True)
    disks.keep_mounted(machine.system, machine.artifact("c").node_files)
    assert not data_disks.kept(machine.system)


def test_no_other_disk_replaces_a_mounted_disk(
    machine: Machine, label_link: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert machine.install(artifact(machine, "c", filesystem="xfs")) == ExitCode.UNUSABLE_DISK
    assert "another disk is mounted there" in capsys.readouterr().err


def test_a_rollback_checks_a_returning_disk_before_any_change(machine: Machine, disk: Path) -> None:
    assert machine.install(artifact(machine, "a")) == 0
    assert machine.install(machine.artifact("b")) == 0
    machine.write("/srv/my-data/file", "written while the disk was not mounted")
    assert cli.main(["install", "--reason=rollback"]) == ExitCode.UNUSABLE_DISK
    machine.path("/srv/my-data/file").unlink()
    pulled = disk.rename(disk.with_name("pulled"))
    assert cli.main(["install", "--reason=rollback"]) == ExitCode.UNUSABLE_DISK
    assert not machine.path(paths.PENDING_ARTIFACT).is_symlink()
    pulled.rename(disk)
    assert cli.main(["install", "--reason=rollback"]) == 0
