"""`nodebake retire`: its guards, its choice of disks, and both kinds of erasure. Files stand in for devices."""

import io
import json
import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.cli import retire
from nodebake.agent.etcd.member import observe, peers
from nodebake.agent.etcd.member.state import ListedMember, MemberRecord, MemberState, Quorum
from nodebake.agent.host import data_disks, files, slots
from nodebake.agent.host.system import CommandResult, System
from nodebake.agent.retire import disks, folders
from nodebake.builder.render import overlays
from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json
from tests.support.builder.cluster_files import cluster, load, node


@pytest.fixture
def system(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> System:
    """A machine in a folder. No test can reach the services or the disks of this computer."""
    system = System(tmp_path)
    write(system, paths.NODE_ENV, "NODE_NAME=a\n")
    monkeypatch.setattr(retire, "System", lambda: system)
    monkeypatch.setattr(retire, "require_root", Mock())
    monkeypatch.setattr(retire, "signal", Mock())
    monkeypatch.setattr(disks, "run_checked", Mock())
    monkeypatch.setattr(folders, "_stop_services", Mock())
    monkeypatch.setattr(files, "sync", Mock())
    monkeypatch.setattr("sys.stdin", io.StringIO("a\n"))
    return system


def write(system: System, name: str, text: str = "secret") -> Path:
    file = system.path(name)
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)
    return file


def device(path: str, *children: Json, **columns: object) -> Json:
    defaults = dict.fromkeys(("serial", "fstype", "label", "partlabel")) | {"size": "1G"}
    return {**defaults, "path": path, "type": "disk", "mountpoints": [None], "children": children, **columns}


def boot_disk(path: str, array: str, *holders: Json) -> Json:
    esp = device(f"{path}1", type="part", partlabel=f"nodebake-{'a' * 16}")
    return device(path, esp, device(f"{path}2", *holders, type="part", fstype="linux_raid_member", uuid=array))


@pytest.mark.parametrize("answer", ["", "y\n", "b\n"])
def test_only_the_name_confirms(system: System, monkeypatch: pytest.MonkeyPatch, answer: str) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO(answer))
    with pytest.raises(AgentError, match="not the machine's name"):
        retire.retire(ignore_etcd=True)
    assert system.exists(paths.NODE_ENV)


def test_a_confirmation_lapses_if_the_plan_changes(system: System, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", Mock(readline=lambda: write(system, "/var/lib/kubelet/new", "a").read_text()))
    with pytest.raises(AgentError, match="disks changed"):
        retire.retire(ignore_etcd=False)


@pytest.mark.parametrize(
    ("quorum", "refusal"),
    [
        (Quorum("c1", (ListedMember(1, "a", "url-a"),)), "still needs"),
        (None, "no majority"),
        (Quorum("another", ()), "no majority"),
        (Quorum("c1", ()), ""),
    ],
)
def test_etcd_must_work_without_the_member(
    system: System, monkeypatch: pytest.MonkeyPatch, quorum: Quorum | None, refusal: str
) -> None:
    roster = write(system, paths.ETCD_ROSTER)
    local = MemberState("a", {"a": "url-a"}, 1, MemberRecord(), remembered="c1")
    monkeypatch.setattr(observe, "state", lambda *_: local)
    monkeypatch.setattr(peers, "ask_all", lambda *_: {"url-b": MemberState("b", {}, 2, MemberRecord(), quorum=quorum)})
    if refusal:
        with pytest.raises(AgentError, match=refusal):
            retire.retire(ignore_etcd=False)
        assert roster.exists()
    retire.retire(ignore_etcd=bool(refusal))
    assert not roster.exists()


@pytest.mark.parametrize("container", ["systemd-nspawn\n", "", "none\n"])
def test_a_container_never_erases_disks(system: System, monkeypatch: pytest.MonkeyPatch, container: str) -> None:
    write(system, "/proc/cmdline", "ro nodebake.slot=a")
    plan = Mock(return_value=Mock(lines=[]))
    monkeypatch.setattr(disks, "plan", plan)
    monkeypatch.setattr(retire, "run", lambda _: CommandResult(container))
    retire.retire(ignore_etcd=False)
    assert plan.called == (container == "none\n")


def test_only_the_machines_own_disks_are_chosen(system: System, monkeypatch: pytest.MonkeyPatch) -> None:
    entries = [{"device": "renamed", "filesystem": "ext4", "mount_point": name} for name in ("/srv/a", "/srv/b")]
    write(system, paths.DISKS, json.dumps(entries))
    label = data_disks.listed(system)[0].label
    array = device("md", device("root", type="crypt", mountpoints=["/usr/local", "/"]), type="raid1")
    listing = [
        boot_disk("running", "a", array),
        boot_disk("dropped", "a"),
        boot_disk("replacement", "b"),
        device("data", device("open", type="crypt", mountpoints=["/srv/a"]), label=label, fstype="crypto_LUKS"),
        device("same-label", label=label),
        device("renamed"),
    ]
    monkeypatch.setattr(disks, "run_checked", lambda *_: json.dumps({"blockdevices": listing}))
    plan = disks.plan(system, None)
    assert plan.devices == ["running", "dropped", "data"]
    kept = [line.split()[2] for line in plan.lines if "NOT erased" in line]
    assert kept == ["/srv/b,", "replacement", "same-label", "renamed"]
    listing[0] = device("unknown")
    with pytest.raises(AgentError, match="cannot identify"):
        disks.plan(system, None)


def test_the_disk_of_the_backup_target_is_kept(system: System, monkeypatch: pytest.MonkeyPatch) -> None:
    write(system, paths.DISKS, json.dumps([{"device": "data", "filesystem": "ext4", "mount_point": "/srv"}]))
    listing = [
        boot_disk("boot", "a", device("root", type="crypt", mountpoints=["/usr/local", "/"])),
        device("data", label=data_disks.listed(system)[0].label, mountpoints=["/mnt/bound", "/srv"]),
    ]
    monkeypatch.setattr(disks, "run_checked", lambda *_: json.dumps({"blockdevices": listing}))
    plan = disks.plan(system, "/srv")
    assert plan.devices == ["boot"]
    assert plan.lines[1:] == [
        "  overwrite: boot (1G, serial number unknown, mounted at /)",
        "  NOT erased: /srv, which is the backup target",
        "  NOT erased: data (1G, serial number unknown, mounted at /srv)",
    ]
    with pytest.raises(AgentError, match="shares a disk"):
        disks.plan(system, "/mnt/bound")


@pytest.mark.parametrize("target", ["/srv", "/srv/", "/srv/backups"])
def test_the_files_of_the_backup_target_are_kept(system: System, target: str) -> None:
    write(system, paths.DISKS, json.dumps([{"device": "data", "filesystem": "ext4", "mount_point": "/srv"}]))
    write(system, paths.BACKUP_TARGET, f"[target]\nremote = {target}\n")
    backup = write(system, "/srv/backups/file")
    retire.retire(ignore_etcd=False)
    assert backup.exists() and not system.exists(paths.BACKUP_TARGET)


def test_no_erasure_begins_while_a_watchdog_runs(system: System, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slots, "is_on_trial", lambda _: True)
    with pytest.raises(AgentError, match="update of its operating system"):
        disks.plan(system, None)


def shut_down(system: System, devices: list[Path], *idle_programs: str) -> str:
    """Run the shutdown script, and return its output. Programs that would affect this computer do nothing."""
    for name in ("umount", "dmsetup", "mdadm", "sleep", *idle_programs):
        write(system, f"/idle/{name}", "#!/bin/sh\n").chmod(0o700)
    disks.DiskErasure(list(map(str, devices)), []).carry_out(system)
    script = system.path("/run/initramfs/shutdown").read_text().replace("/usr/lib/nodebake/on-all-consoles", "env")
    before, after = script.split("PATH=/usr/bin:/usr/sbin")
    return subprocess.check_output(["sh", "-c", f"{before}PATH={system.path('/idle')}:/usr/bin{after}"], text=True)


@pytest.mark.parametrize("is_disk_lost", [False, True])
def test_the_shutdown_overwrites_each_disk_and_reports_a_failure(system: System, is_disk_lost: bool) -> None:
    images = [write(system, name, "x" * 65536) for name in ("first", "second")]
    lost = [system.path("lost")] if is_disk_lost else []
    output = shut_down(system, lost + images)
    assert [set(image.read_bytes()) for image in images] == [{0}, {0}]
    assert ("DATA REMAINS" in output, "Nodebake: retired" in output) == (is_disk_lost, not is_disk_lost)


@pytest.mark.parametrize("position", [0, 1 << 20, (2 << 20) + 4095])
def test_one_byte_that_outlasts_the_zeros_is_reported(system: System, position: int) -> None:
    image = write(system, "disk", ("\0" * position + "x").ljust((2 << 20) + 4096, "\0"))
    output = shut_down(system, [image], "shred")
    assert "DATA REMAINS" in output and "Nodebake: retired" not in output


def test_a_refused_shutdown_does_not_erase_later(system: System, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disks, "run_checked", Mock(side_effect=["", AgentError("refused")]))
    with pytest.raises(AgentError):
        disks.DiskErasure([], []).carry_out(system)
    assert not system.exists("/run/initramfs/shutdown")


def test_files_are_erased_but_not_through_mounts_or_links(system: System, monkeypatch: pytest.MonkeyPatch) -> None:
    site = load(
        system.root, cluster(node("volumes: [{name: v, path: /srv/v, size: 1Gi}]"), "addons: {storageClasses: [a]}")
    )
    settings = overlays.settings(site, "worker", {"pause": "pause"})
    for file in [*overlays.node_files(site, site.node("x"), generated="", install_by=""), *settings]:
        if "tmpfiles.d" in str(file.path) or str(file.path) == paths.DECLARED_VOLUMES:
            write(system, str(file.path), (file.data or b"").decode())
    mounts = {"/": "ext4", "/var/lib/kubelet": "xfs", "/var/lib/kubelet/pods/iscsi": "ext4", paths.ETCD_BACKUPS: "nfs4"}
    monkeypatch.setattr(folders, "_mounts", lambda: {system.path(name): kind for name, kind in mounts.items()})
    kept = [write(system, f"{name}/file") for name in ("/home", "/var/lib/kubelet/pods/iscsi", paths.ETCD_BACKUPS)]
    names = (paths.KUBELET_PKI, paths.INSTALLER_SEED, paths.CONTENT_STORE, "/srv/v", f"{site.local_storage}/claims")
    erased = [write(system, f"{name}/file") for name in (*names, "/srv/.nodebake/v/replaced-1")]
    system.path(f"{paths.KUBELET_PKI}/link").symlink_to(kept[0])
    system.path("/srv/v/link").symlink_to(kept[0].parent)
    with erased[0].open("rb") as key:
        retire.retire(ignore_etcd=False)
        assert b"secret" not in key.read()
    assert [file for file in erased if file.exists()] == []
    assert {file.read_text() for file in kept} == {"secret"}
