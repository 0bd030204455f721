"""Holding and replacing a volume's directory, with real mounts. `mount --bind` stands for the kubelet."""

import errno
import io
import itertools
import os
import shutil
import subprocess
import tarfile
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from nodebake.agent.host.system import System
from nodebake.agent.volume_service import holds, replacement, volume_watch
from nodebake.agent.volumes import tar_stream
from nodebake.agent.volumes.directory import BusyError, Directory, LocalVolume
from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from tests.support.backup import local_volumes

pytestmark = pytest.mark.needs("root")

PATH = "/srv/data"
LONG_AGO = 1_700_000_000
NEW_CLAIM = LocalVolume("pv", "", PATH, LONG_AGO + 3600)
OLD = {"config": "old", "db/table": "old", "db/index": "old"}
NEW = {"db/table": "new", "other": "new"}


@dataclass
class Volume:
    system: System
    monkeypatch: pytest.MonkeyPatch

    @property
    def directory(self) -> Directory:
        return Directory(self.system, PATH)

    @property
    def in_pod(self) -> Path:
        return self.system.path("/var/lib/kubelet/pods/uid-1/volumes/kubernetes.io~local-volume/pv")

    def mount(self) -> bool:
        self.in_pod.mkdir(parents=True, exist_ok=True)
        command = ["mount", "--bind", str(self.system.path(PATH)), str(self.in_pod)]
        return subprocess.run(command, capture_output=True).returncode == 0

    def seen_by_a_pod(self) -> dict[str, str] | None:
        """Return the files that a new pod finds, or None if it has to wait."""
        if not self.mount():
            return None
        try:
            return read(self.in_pod)
        finally:
            subprocess.run(["umount", self.in_pod], check=True)

    def fill(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            path = self.system.path(PATH) / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)

    def reboot(self) -> None:
        subprocess.run(["rm", "-rf", self.system.path("/run")], check=True)
        if self.directory.is_mount:
            subprocess.run(["mount", "--make-shared", self.directory.path], check=True)
        holds.hold_new()

    def reinstall(self) -> None:
        """Lose the boot disk, and keep the volume's disk."""
        subprocess.run(["rm", "-rf", self.system.path("/var/lib/nodebake")], check=True)
        self.reboot()

    def problem(self, bound_at: int, *, is_declared: bool = True) -> str:
        """Return what the watcher reports when a pod needs the volume."""
        watcher = volume_watch.Watcher(self.system, "worker-1", lambda: None)
        return watcher._problem("shop/db", LocalVolume("pv", "worker-1", PATH, bound_at, is_declared), bound_at)

    def inspect(self, bound_at: int = LONG_AGO) -> Any:
        return asdict(holds.inspect(self.system, LocalVolume("pv", "", PATH, bound_at)))

    def run(self, program: Callable[..., Any], bound_at: int = LONG_AGO) -> None:
        program(self.system, LocalVolume("pv", "", PATH, bound_at))

    def replace(
        self,
        files: dict[str, str] | None,
        subdirectory: str = "",
        earlier: str = "",
        end: bytes = b"e",
        label: str = "",
    ) -> Any:
        stream = io.BytesIO()
        with tarfile.open(fileobj=stream, mode="w") as tar:
            for name, text in (files or {}).items():
                member = tarfile.TarInfo(name)
                member.size = len(text)
                tar.addfile(member, io.BytesIO(text.encode()))
        fill = partial(tar_stream.unpack, io.BytesIO(stream.getvalue() + end), b"e") if files else None
        volume = LocalVolume("pv", "", PATH, LONG_AGO)
        return asdict(replacement.replace_data(self.system, volume, subdirectory, fill, earlier=earlier, label=label))


def read(directory: Path) -> dict[str, str]:
    files = {str(path.relative_to(directory)): path for path in directory.rglob("*") if path.is_file()}
    return {name: path.read_text() for name, path in files.items() if not name.startswith("lost+found")}


@pytest.fixture(params=["directory", "mount point"])
def volume(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Volume]:
    """A volume of the cluster file on a new machine."""
    system = System(tmp_path)
    subprocess.run(["mount", "-t", "tmpfs", "--make-private", "machine", tmp_path], check=True)
    try:
        system.path(paths.DECLARED_VOLUMES).parent.mkdir(parents=True)
        system.path(paths.DECLARED_VOLUMES).write_text(f"RequiresMountsFor={PATH}\n")
        if request.param == "mount point":
            subprocess.run(["mount", "--mkdir", "-t", "tmpfs", "-o", "size=1m", "disk", system.path(PATH)], check=True)
            system.path(f"{PATH}/lost+found").mkdir()
        monkeypatch.setattr(holds, "System", lambda: system)
        monkeypatch.setattr(replacement, "_UNMOUNT_S", 0)
        for module in (holds, replacement):
            monkeypatch.setattr(module, "LOCK_S", 0)
        yield Volume(system, monkeypatch)
    finally:
        subprocess.run(["umount", "--lazy", tmp_path], check=True)


def test_a_new_claim_gets_a_new_volume_and_keeps_it_while_it_is_empty(volume: Volume) -> None:
    volume.reboot()
    assert volume.seen_by_a_pod() is None
    volume.directory.review(LONG_AGO, now=LONG_AGO)  # the machine's own date does not matter
    assert volume.seen_by_a_pod() == {}
    volume.reboot()
    assert volume.seen_by_a_pod() == {}
    assert not volume.directory.is_lost(LONG_AGO)


def test_an_earlier_claim_waits_until_the_operator_accepts_an_empty_volume(volume: Volume) -> None:
    for _ in range(2):
        volume.reboot()
        volume.directory.review(LONG_AGO, now=LONG_AGO + 60)
        assert volume.directory.is_lost(LONG_AGO)
        assert volume.seen_by_a_pod() is None

    assert volume.replace(None)["replaced"] == []
    volume.reboot()
    assert volume.seen_by_a_pod() == {}
    assert not volume.directory.is_lost(LONG_AGO)


def test_an_update_may_bind_a_claim_before_the_machine_learns_of_its_volume(volume: Volume) -> None:
    clock = time.monotonic()
    volume.monkeypatch.setattr(time, "monotonic", lambda: clock)
    volume_watch.Watcher(volume.system, "worker-1", lambda: None).reconcile()
    clock += 600
    holds.hold_new()
    volume.directory.review(LONG_AGO - 1, now=LONG_AGO + 600)
    assert volume.seen_by_a_pod() is None
    volume.directory.review(LONG_AGO + 1, now=LONG_AGO + 600)
    assert volume.seen_by_a_pod() == {}

    # The disk is replaced without a reboot.
    if volume.directory.is_mount:
        os.removexattr(volume.directory.path, "trusted.nodebake.bound")
    else:
        volume.directory.path.rmdir()
    holds.hold_new()
    volume.directory.review(LONG_AGO + 1, now=LONG_AGO + 600)
    assert volume.seen_by_a_pod() is None


@pytest.mark.parametrize("volume", ["mount point"], indirect=True)
def test_a_disk_from_an_earlier_version_may_become_empty(volume: Volume) -> None:
    volume.fill({"queued": "mail"})
    volume.reboot()
    volume.system.path(f"{PATH}/queued").unlink()
    volume.reboot()
    assert volume.seen_by_a_pod() == {}


@pytest.mark.parametrize("volume", ["mount point"], indirect=True)
def test_a_failed_disk_does_not_keep_the_kubelet_from_starting(
    volume: Volume, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    volume.monkeypatch.setattr(os, "getxattr", fail)
    volume.reboot()
    assert f"cannot check the volume {PATH}" in caplog.text


@pytest.fixture(params=["new", "filled by hand"])
def inherited(request: pytest.FixtureRequest, volume: Volume) -> Volume:
    """A volume that a claim has used before the machine was reinstalled."""
    if request.param == "filled by hand":
        volume.fill(OLD)
    volume.reboot()
    assert not volume.problem(LONG_AGO)
    volume.fill(OLD)
    volume.reinstall()
    return volume


def test_an_empty_cluster_does_not_get_the_data_of_the_site(inherited: Volume) -> None:
    for _ in range(2):
        assert inherited.seen_by_a_pod() is None
        assert "kubectl nodebake restore shop/db --copy existing" in inherited.problem(LONG_AGO + 3600)
        assert inherited.seen_by_a_pod() is None
        inherited.reboot()
    assert not inherited.problem(LONG_AGO)  # etcd is restored
    assert inherited.seen_by_a_pod() == OLD
    inherited.reboot()
    assert inherited.seen_by_a_pod() == OLD


def test_a_restore_of_the_site_finds_inherited_data_in_place(inherited: Volume) -> None:
    for bound_at, is_lost in ((LONG_AGO + 3600, True), (LONG_AGO, False)):
        facts = inherited.inspect(bound_at)
        assert facts["is_lost"] == facts["is_inherited"] == is_lost
    assert inherited.seen_by_a_pod() == OLD


def test_the_operator_can_give_inherited_data_to_a_new_claim(inherited: Volume) -> None:
    replacement.replace_data(inherited.system, NEW_CLAIM, "", None, earlier="existing")
    inherited.reboot()
    assert not inherited.problem(LONG_AGO + 3600)
    assert inherited.seen_by_a_pod() == OLD
    with pytest.raises(AgentError, match="no data of an earlier installation"):
        replacement.replace_data(inherited.system, NEW_CLAIM, "", None, earlier="existing")


def test_a_second_persistent_volume_may_share_the_directory(inherited: Volume) -> None:
    assert not inherited.problem(LONG_AGO)
    assert not inherited.problem(LONG_AGO + 3600, is_declared=False)
    assert not inherited.problem(LONG_AGO)


def test_a_restore_sets_inherited_data_aside(inherited: Volume) -> None:
    assert read(Path(inherited.replace(NEW)["replaced"][0])) == OLD
    assert inherited.seen_by_a_pod() == NEW


def test_data_that_the_operator_brings_is_accepted(volume: Volume) -> None:
    volume.reboot()
    volume.fill(OLD)
    holds.hold_new()
    volume.directory.review(LONG_AGO, now=time.time())
    assert volume.seen_by_a_pod() == OLD
    assert not volume.directory.is_lost(LONG_AGO)


def test_after_a_restore_of_etcd_the_data_of_a_later_claim_is_held(volume: Volume) -> None:
    volume.reboot()
    volume.directory.review(LONG_AGO + 3600, now=LONG_AGO + 3600)
    volume.fill(OLD)
    volume.directory.review(LONG_AGO, now=LONG_AGO + 7200)
    assert volume.seen_by_a_pod() is None
    assert read(Path(volume.replace(NEW)["replaced"][0])) == OLD
    assert not volume.directory.is_lost(LONG_AGO)


@pytest.mark.parametrize(
    ("subdirectory", "expected"), [("", NEW), ("db", {"config": "old", "db/db/table": "new", "db/other": "new"})]
)
def test_replaced_data_can_return(volume: Volume, subdirectory: str, expected: dict[str, str]) -> None:
    volume.fill(OLD)
    os.chown(volume.system.path(PATH) / subdirectory, 70, 70)
    replaced = Path(volume.replace(NEW, subdirectory)["replaced"][0])
    assert volume.seen_by_a_pod() == expected
    assert (volume.system.path(PATH) / subdirectory).stat().st_uid == 70

    assert read(Path(volume.replace(None, earlier=replaced.name)["replaced"][0])) == NEW
    assert volume.seen_by_a_pod() == OLD


def test_a_copy_of_one_directory_fills_a_lost_volume(volume: Volume) -> None:
    volume.reboot()
    volume.replace({"table": "new"}, "postgresql/17")
    assert volume.seen_by_a_pod() == {"postgresql/17/table": "new"}


def test_a_failure_leaves_the_old_data_in_use(volume: Volume) -> None:
    volume.fill(OLD)
    with pytest.raises(AgentError, match="has not finished"):
        volume.replace(NEW, end=b"")
    assert volume.seen_by_a_pod() == OLD
    assert read(volume.directory.work) == {}


def test_a_failure_does_not_release_a_lost_volume(volume: Volume) -> None:
    volume.reboot()
    with pytest.raises(AgentError, match="has not finished"):
        volume.replace(NEW, end=b"")
    assert volume.seen_by_a_pod() is None


def test_held_data_is_not_gone_and_returns_after_a_reboot(volume: Volume) -> None:
    volume.fill(OLD)
    volume.run(holds.hold)
    with pytest.raises(AgentError, match="has not finished"):
        volume.replace(NEW, end=b"", label="copy")
    volume.reboot()
    assert "a restore that is not finished" in volume.problem(LONG_AGO)
    assert volume.seen_by_a_pod() is None
    assert not volume.inspect()["is_lost"]
    for _ in range(2):
        volume.run(holds.release)
        assert volume.seen_by_a_pod() == OLD
    assert not volume.problem(LONG_AGO)


def test_a_repeated_step_of_a_downtime_changes_nothing(volume: Volume) -> None:
    volume.fill(OLD)
    for _ in range(2):
        volume.run(holds.hold)
        [aside] = volume.replace(NEW, label="copy")["replaced"]
        assert volume.seen_by_a_pod() is None
    assert volume.inspect()["restored"] == "copy"
    assert list(volume.directory.work.glob("replaced-*")) == [Path(aside)]
    volume.run(holds.release)
    assert volume.seen_by_a_pod() == NEW


def test_the_end_of_a_downtime_does_not_release_a_lost_volume(volume: Volume) -> None:
    volume.reboot()
    volume.run(holds.hold)
    volume.run(holds.release)
    assert "is gone" in volume.problem(LONG_AGO)
    assert volume.seen_by_a_pod() is None


def test_the_end_of_a_downtime_does_not_release_inherited_data(inherited: Volume) -> None:
    inherited.run(holds.hold, LONG_AGO + 3600)
    inherited.run(holds.release, LONG_AGO + 3600)
    assert "--copy existing" in inherited.problem(LONG_AGO + 3600)
    assert inherited.seen_by_a_pod() is None


def test_a_mounted_volume_and_a_second_restore_are_refused(volume: Volume) -> None:
    volume.fill(OLD)
    with volume.directory.locked(), pytest.raises(BusyError):
        volume.replace(NEW)
    assert volume.mount()
    assert volume.inspect()["pods"] == ["uid-1"]
    with pytest.raises(AgentError, match="still has the volume mounted"):
        volume.replace(NEW)
    assert read(volume.in_pod) == read(volume.directory.path) == OLD


@pytest.mark.slow
def test_a_restore_waits_for_a_pod_with_another_way_to_the_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replacement, "_UNMOUNT_S", 0)
    system = System(tmp_path)
    with local_volumes.disk(tmp_path / "srv", "ext4", 16):
        system.path(PATH).mkdir()
        with (
            local_volumes.container(system, system.path(PATH), "import time; print(flush=True); time.sleep(600)"),
            pytest.raises(AgentError, match="the pod shop/db-0 still has the volume mounted"),
        ):
            replacement.replace_data(system, LocalVolume("pv", "worker-1", PATH, LONG_AGO), "", None)


@pytest.mark.slow
def test_the_top_of_a_mount_point_gets_the_attributes_of_the_new_data(tmp_path: Path) -> None:
    def fill(new: Path) -> list[str]:
        new.mkdir(exist_ok=True)
        os.setxattr(new, "user.new", b"1")
        return []

    system = System(tmp_path)
    with local_volumes.disk(system.path(PATH), "ext4", 16) as top:
        (top / "file").touch()
        os.setxattr(top, "user.old", b"1")
        [aside] = replacement.replace_data(system, LocalVolume("pv", "worker-1", PATH, LONG_AGO), "", fill).replaced
        assert [name for name in os.listxattr(top) if name.startswith("user.")] == ["user.new"]
        assert os.getxattr(aside, "user.old") == b"1"


@pytest.mark.parametrize("subdirectory", ["link", "link/below", "../../etc", "{etc}"])
def test_a_tenant_cannot_direct_a_restore_out_of_its_volume(volume: Volume, subdirectory: str) -> None:
    volume.fill(OLD)
    etc = volume.system.path("/etc")
    before = read(etc)
    volume.system.path(f"{PATH}/link").symlink_to(etc)
    with pytest.raises(AgentError, match=r"symbolic link|not inside"):
        volume.replace(NEW, subdirectory.format(etc=etc))
    assert read(etc) == before


@pytest.mark.parametrize("volume", ["mount point"], indirect=True)
@pytest.mark.parametrize("name", ["lost+found", "lost+found/nodebake", "lost+found/nodebake/moving"])
def test_a_tenant_cannot_redirect_the_replaced_data(volume: Volume, name: str) -> None:
    volume.fill(OLD)
    outside = volume.system.path(f"{PATH}/db")  # a rename works only within the file system
    link = volume.system.path(PATH) / name
    volume.system.path(f"{PATH}/lost+found").rmdir()
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to(outside)
    with pytest.raises(AgentError, match="symbolic link"):
        volume.replace(NEW)
    assert sorted(path.name for path in outside.iterdir()) == ["index", "table"]


@pytest.mark.parametrize("volume", ["mount point"], indirect=True)
def test_a_copy_cannot_fill_the_disk(volume: Volume) -> None:
    volume.fill(OLD)
    with pytest.raises(AgentError, match="not enough free space"):
        volume.replace({str(number): "x" * 4096 for number in range(1000)})
    assert volume.seen_by_a_pod() == OLD


def killed(volume: Volume, fatal_step: int, files: dict[str, str] | None, earlier: str = "") -> bool:
    """Kill a restore before one of its changes to a directory. Return False if it makes fewer changes."""
    steps = itertools.count()

    def or_die(change: Callable[..., None]) -> Callable[..., None]:
        def call(*arguments: object) -> None:
            if next(steps) == fatal_step:
                os._exit(9)
            change(*arguments)

        return call

    if not (child := os.fork()):
        try:
            for name in ("rename", "rmdir", "symlink", "setxattr"):
                volume.monkeypatch.setattr(os, name, or_die(getattr(os, name)))
            volume.replace(files, earlier=earlier)
        finally:
            os._exit(0)
    return bool(os.waitpid(child, 0)[1])


def test_a_kill_does_not_release_a_lost_volume(volume: Volume) -> None:
    volume.reboot()
    assert killed(volume, 0, NEW)
    assert volume.directory.is_lost(LONG_AGO)
    assert volume.seen_by_a_pod() is None


@pytest.mark.parametrize("volume", ["mount point"], indirect=True)
def test_the_remains_of_a_transfer_count_as_free_space(volume: Volume) -> None:
    volume.fill(OLD)
    before = volume.inspect()["usable_bytes"]
    assert killed(volume, 4, {"large": "x" * 600_000})
    assert shutil.disk_usage(volume.directory.path).used > 600_000
    assert volume.inspect()["usable_bytes"] == before


def test_a_failed_restore_leaves_inherited_data_to_its_claim(inherited: Volume) -> None:
    with pytest.raises(AgentError, match="has not finished"):
        inherited.replace(NEW, end=b"")
    assert "--copy existing" in inherited.problem(LONG_AGO + 3600)
    assert inherited.seen_by_a_pod() is None
    assert not inherited.problem(LONG_AGO)
    assert inherited.seen_by_a_pod() == OLD


@pytest.mark.parametrize("volume", ["mount point"], indirect=True)
@pytest.mark.parametrize("record", ["../../db/replaced-1", "new/replaced-1+..%2Foutside", "link/replaced-1"])
def test_a_tenant_cannot_forge_a_swap_that_leaves_its_volume(volume: Volume, record: str) -> None:
    volume.fill({**OLD, "../outside/file": "host", "lost+found/nodebake/new/file": "tenant"})
    outside = volume.system.path("/srv/outside")
    (volume.directory.work / "link").symlink_to(outside)
    (volume.directory.work / "swap").symlink_to(record)
    volume.directory.hold()
    with suppress(AgentError):
        volume.replace(NEW)
    assert read(outside) == {"file": "host"}
    assert OLD in map(read, [volume.directory.path, *volume.directory.work.glob("replaced-*")])


@pytest.mark.parametrize("volume", ["mount point"], indirect=True)
@pytest.mark.parametrize("is_link", [True, False])
def test_a_tenant_cannot_block_a_restore_or_add_to_its_report(volume: Volume, is_link: bool) -> None:
    volume.fill({**OLD, "lost+found/nodebake/replaced-1;id/file": "tenant"})
    if is_link:
        (volume.directory.work / "swap").symlink_to("x/replaced-1;id")
    else:
        (volume.directory.work / "swap").mkdir()
    volume.directory.hold()
    assert [read(Path(path)) for path in volume.replace(NEW)["replaced"]] == [OLD]


def test_a_directory_below_a_file_is_refused_before_anything_moves(volume: Volume) -> None:
    volume.fill(OLD)
    with pytest.raises(AgentError, match="config in the volume is not a directory"):
        volume.replace(NEW, "config/below")
    assert volume.seen_by_a_pod() == OLD


@pytest.mark.slow
@pytest.mark.parametrize("next_restore", ["the same", "one directory", "the old data"])
@pytest.mark.parametrize("source", ["a copy", "replaced data"])
def test_a_kill_at_any_step_loses_nothing_and_shows_no_mixture(volume: Volume, source: str, next_restore: str) -> None:
    seconds = itertools.count()
    volume.monkeypatch.setattr(time, "strftime", lambda *_: f"{next(seconds):08}T000000Z")  # a new name takes 1 s
    for fatal_step in itertools.count():
        volume.replace(NEW)
        subprocess.run(["rm", "-rf", *volume.directory.work.glob("replaced-*")], check=True)
        earlier = Path(volume.replace(OLD)["replaced"][0]).name
        names_before = {earlier}
        files = None
        if source == "a copy":
            files = NEW
            earlier = ""
        if not killed(volume, fatal_step, files, earlier):
            break
        volume.reboot()
        volume.directory.review(LONG_AGO, now=time.time())
        assert volume.seen_by_a_pod() in (OLD, None)
        assert earlier in ("", *volume.inspect()["replaced"])
        if next_restore == "the same":
            assert read(Path(volume.replace(files, earlier=earlier)["replaced"][0])) == OLD
            assert volume.seen_by_a_pod() == NEW
        elif next_restore == "the old data":
            if set(volume.inspect()["replaced"]) == names_before:  # the swap has not begun
                volume.replace(NEW)
            [name] = set(volume.inspect()["replaced"]) - names_before
            volume.replace(None, earlier=name)
            assert volume.seen_by_a_pod() == OLD
        else:
            volume.replace({"today": "log"}, "logs")
            assert volume.seen_by_a_pod() in [{**data, "logs/today": "log"} for data in (OLD, NEW)]
            volume.system.path(f"{PATH}/logs/today").unlink()
        kept = [read(directory) for directory in (volume.directory.path, *volume.directory.work.glob("replaced-*"))]
        assert OLD in kept and NEW in kept
        assert all(data in (OLD, NEW) for data in kept)
    assert fatal_step >= 5


def test_the_clone_of_a_held_volume_outlives_later_changes_and_can_return(volume: Volume) -> None:
    volume.replace(OLD)
    volume.run(holds.hold)
    local = LocalVolume("pv", "", PATH, LONG_AGO)
    (volume.directory.content / "link").symlink_to("db")
    assert holds.peek(volume.system, local, ["db/table", "link/table", "link", "db", "no/file"]) == {
        "db/table": "6f6c64"
    }
    [clone] = replacement.set_clone_aside(volume.system, local).replaced
    assert volume.seen_by_a_pod() is None
    volume.run(holds.release)
    volume.fill(NEW)
    volume.replace(None, earlier=Path(clone).name)
    assert volume.seen_by_a_pod() == OLD


def test_a_clone_without_room_leaves_nothing_behind(volume: Volume) -> None:
    volume.replace(OLD)
    volume.run(holds.hold)
    volume.monkeypatch.setattr(replacement.headroom, "is_short", lambda *_: True)
    with pytest.raises(AgentError, match="no room"):
        volume.run(replacement.set_clone_aside)
    assert not volume.inspect()["replaced"] and not (volume.directory.work / "clone").exists()
