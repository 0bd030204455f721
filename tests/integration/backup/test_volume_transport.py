"""Copy and restore volumes with restic in its sandbox, through the gateway and the real content service."""

import http.client
import os
import shutil
import socket
import stat
import subprocess
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from nodebake.agent.backup import call_channel, copy_from_node, restic_gateway
from nodebake.agent.backup_store import write_limit
from nodebake.agent.backup_store.repository import RepositoryError
from nodebake.agent.etcd import backup_target
from nodebake.agent.etcd.backup_target import Target
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.volume_service import sandboxed_restic
from nodebake.agent.volumes import tunnel
from nodebake.agent.volumes.tunnel import Tunnel
from nodebake.builder.model.cluster import BackupTarget
from nodebake.protocol import paths
from nodebake.protocol.backups.claims import Kind
from nodebake.protocol.errors import AgentError
from tests.support.backup import backup_programs, volume_nodes, volume_site
from tests.support.backup.volume_site import NO_API, PLANE, WORKER, Volume
from tests.support.compatibility.previous_release import RELEASES
from tests.support.content_service import content
from tests.support.kubernetes.plane import eventually
from tests.support.machines.layout import Layout

pytestmark = [pytest.mark.built, pytest.mark.gate, pytest.mark.needs("root")]

MB = 1 << 20
NO_RESTIC = "import importlib; importlib.reload(sandboxed_restic); sandboxed_restic.paths.PROGRAMS = Path('/none')"


@pytest.fixture(scope="module")
def programs(module_path: Path) -> dict[str, str]:
    (module_path / "layer").mkdir()  # the sandbox has this whole directory
    return backup_programs.unpack(module_path / "layer")


@pytest.fixture(scope="module")
def machine(module_path: Path) -> Iterator[Layout]:
    with volume_site.control_plane(module_path) as layout:
        yield layout


@pytest.fixture
def nodes(machine: Layout, programs: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    install = partial(volume_nodes.install, monkeypatch, machine.root, programs, relay=True)
    install()
    return install


@pytest.fixture
def target(
    machine: Layout, programs: dict[str, str], tmp_path: Path, nodes: object, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Target]:
    monkeypatch.setattr(write_limit, "RESERVE", 10 * MB)
    disk = tmp_path / "disk"
    subprocess.run(["mount", "--mkdir", "-t", "tmpfs", "-o", "size=100m", "disk", disk], check=True)
    try:
        backup_programs.configure(System(machine.root), BackupTarget(str(disk)), programs)
        with backup_target.attached(System(machine.root)) as attached:
            yield attached
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)
    assert not list(machine.path(paths.GATEWAYS).iterdir())


@pytest.fixture
def volume(target: Target) -> Volume:
    created = Volume.create(target, uuid.uuid4().hex[:8])
    (created.path / "file").write_text("saved")
    return created


def stored(volume: Volume, pattern: str) -> dict[Path, bytes]:
    directory = Path(volume.repository.target.restic_variables(volume.repository.name)["RESTIC_REPOSITORY"])
    return {path: path.read_bytes() for path in directory.glob(pattern) if path.is_file()}


def is_running(word: str) -> bool:
    return subprocess.run(["pgrep", "--full", word], capture_output=True).returncode == 0


@pytest.mark.parametrize("node", [PLANE, WORKER])
def test_a_volume_comes_back_with_its_holes_but_without_privileges(volume: Volume, node: str) -> None:
    volume.node = node
    top = volume.path
    data = os.urandom(20 * MB)
    write_atomic(top / "shared/data", data)
    os.chown(top, 999, 998)
    top.chmod(0o750)
    (top / "shared").chmod(0o2775)
    (top / "file").chmod(0o6755)
    (top / "again").hardlink_to(top / "file")
    (top / "link").symlink_to("/etc/passwd")
    os.mknod(top / "device", stat.S_IFCHR | 0o666, os.makedev(1, 3))
    for name in ("user.note", "trusted.note", "security.note"):
        os.setxattr(top / "file", name, b"value")
    with (top / "sparse").open("wb") as file:
        file.seek(200 * MB)
        file.write(b"end")
    taken = volume.take(limit=30 * MB)
    assert taken.kind == Kind.IDLE_FILES and 20 * MB <= taken.size < 21 * MB
    assert volume.take(taken) == taken
    assert len(stored(volume, "snapshots/*")) == 1 and not stored(volume, "locks/*")

    shutil.rmtree(top)
    assert volume.restore(taken).left_out == "device"
    assert (top / "shared/data").read_bytes() == data
    assert (top.stat().st_uid, top.stat().st_gid) == (999, 998)
    assert [stat.S_IMODE((top / name).stat().st_mode) for name in (".", "shared", "file")] == [0o750, 0o2775, 0o755]
    assert (top / "again").samefile(top / "file") and str((top / "link").readlink()) == "/etc/passwd"
    assert os.listxattr(top / "file") == ["user.note"] and not (top / "device").exists()
    assert (top / "sparse").stat().st_size > 200 * MB and (top / "sparse").stat().st_blocks * 512 < 10 * MB


def test_restic_sees_only_the_volume(volume: Volume, programs: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sandboxed_restic, "program", lambda _: Path(programs["restic"]))
    secret = volume.path.with_name("secret")
    secret.write_text("of the node")
    arguments = ["backup", sandboxed_restic.VOLUME, str(secret), "/etc/passwd", "/proc/self/status", "/dev"]
    with restic_gateway.opened(volume.repository, WORKER, lambda _: None) as (_, access):
        summary = sandboxed_restic.run(
            volume.repository.target.system, access, arguments, lambda _: None, directory=volume.path
        )
    assert volume.repository.run("ls", summary["snapshot_id"]).splitlines()[1:] == ["/volume", "/volume/file"]


def test_a_forged_snapshot_writes_nothing_outside_of_the_volume(volume: Volume, tmp_path: Path) -> None:
    taken = volume.take()
    write_atomic(tmp_path / "forged/file", "forged")
    volume.repository.run("backup", str(tmp_path / "forged"))
    [forged] = {path.name for path in stored(volume, "snapshots/*")} - {taken.snapshot}
    shutil.rmtree(tmp_path / "forged")
    with pytest.raises(AgentError, match="read-only file system"):
        volume.restore(replace(taken, snapshot=forged))
    assert not (tmp_path / "forged").exists() and (volume.path / "file").read_text() == "saved"


def test_a_node_can_only_add_to_its_own_repository(volume: Volume, machine: Layout) -> None:
    system = volume.repository.target.system
    snapshot = f"/snapshots/{volume.take().snapshot}"
    before = stored(volume, "**/*")
    [key] = stored(volume, "keys/*")

    def status(way: Tunnel, method: str, path: str) -> int:
        with closing(http.client.HTTPConnection("gateway")) as client:
            client.sock = tunnel.connect(system, way)
            client.request(method, path, b"x" if method == "POST" else None)
            return client.getresponse().status

    with restic_gateway.opened(volume.repository, WORKER, lambda _: None) as (gate, access):
        way = access.tunnel
        assert [status(way, method, snapshot) for method in ("GET", "POST", "DELETE")] == [200, 200, 403]
        assert not gate.snapshots
        for path in ("/config", f"/keys/{'a' * 64}", "/data/name", f"/../other/data/{'a' * 64}"):
            assert status(way, "POST", path) == 403
        for path in ("/", "/../", f"/../{volume.name}/config", f"/data/../keys/{key.name}"):
            assert status(way, "GET", path) == 403
        assert status(way, "POST", f"/locks/{'a' * 64}") == 200
    with pytest.raises(AgentError, match="404"):
        tunnel.connect(system, way)
    with restic_gateway.opened(volume.repository, WORKER, None) as (_, access):
        assert status(access.tunnel, "POST", f"/data/{'a' * 64}") == 403
    with restic_gateway.opened(volume.repository, "worker-2", None) as (_, access):
        with pytest.raises(AgentError, match="404"):
            tunnel.connect(system, access.tunnel)
        with pytest.raises(AgentError, match="access denied"):
            content.client(machine, "").send("POST", f"/tunnels/{access.tunnel.token}")
    assert stored(volume, "**/*") == before


def test_only_the_complete_archive_of_a_command_becomes_a_copy(volume: Volume, nodes: Callable[..., None]) -> None:
    nodes(prelude="volume_to_target.PATIENCE_S = 1; volume_to_target.MAX_UNSTORED_BYTES = 8 << 20")
    (volume.path / "large").write_bytes(os.urandom(3 * MB))
    pack = f"tar -C {volume.path} -c ."
    faults = {
        f"{pack} | head -c 2000000": "not a complete tar archive",
        f"{pack}; echo no space >&2; exit 1": "the command has failed: no space",
        f"truncate -s 1T {volume.path}/../endless; exec tar -C {volume.path}/.. -c endless": "larger than 8 MiB",
        "exec sleep 60": "too slow",
    }
    for command, reason in faults.items():
        with pytest.raises(AgentError, match=reason):
            volume.take(command=command)
    assert not stored(volume, "snapshots/*") and not stored(volume, "locks/*")
    taken = volume.take(command=pack)
    assert taken.kind == Kind.APPLICATION and not taken.is_empty
    (volume.path / "file").write_text("changed")
    volume.restore(taken)
    assert (volume.path / "file").read_text() == "saved"


def test_a_large_claim_leaves_room_for_a_small_one(
    volume: Volume, target: Target, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # restic writes two files of about 20 MB at once, so the room for others must be several times as large.
    subprocess.run(["mount", "-o", "remount,size=400m", tmp_path / "disk"], check=True)
    monkeypatch.setattr(write_limit, "_SHARE", 2)
    large = Volume.create(target, f"{volume.name}-large")
    with (large.path / "data").open("wb") as file:
        file.writelines(os.urandom(MB) for _ in range(420))
    with pytest.raises(AgentError, match="larger than 50 MiB"):
        large.take(limit=50 * MB)
    for _ in range(2):
        with pytest.raises(AgentError, match="too full for this claim"):
            large.take()
    (volume.path / "data").write_bytes(os.urandom(10 * MB))
    volume.take()
    monkeypatch.setattr(write_limit, "RESERVE", 400 * MB)
    with pytest.raises(RepositoryError, match="the backup target is full"):
        volume.take()


def test_a_stopped_or_abandoned_copy_ends_the_program_of_the_node(volume: Volume) -> None:
    marker = f"61.{uuid.uuid4().int % 10**8}"
    stop = threading.Event()

    def stop_when_started() -> None:
        eventually(lambda: is_running(f"^sleep {marker}") and bool(stored(volume, "locks/*")), "the copy runs")
        stop.set()

    threading.Thread(target=stop_when_started, daemon=True).start()
    [result] = copy_from_node.take(NO_API, [volume.order(command=f"exec sleep {marker}")], 5, stop)
    assert "interrupted" in str(result)
    assert not is_running(f"^sleep {marker}") and not is_running(f"claim=shop/{volume.name}")
    assert not stored(volume, "locks/*") and not stored(volume, "snapshots/*")


def test_a_restic_that_hangs_is_ended(volume: Volume, monkeypatch: pytest.MonkeyPatch) -> None:
    def hang(_: object, connection: socket.socket) -> None:
        while connection.recv(MB):
            pass

    monkeypatch.setattr(call_channel, "STALL_S", 2)
    monkeypatch.setattr(restic_gateway.Gateway, "serve", hang)
    started = time.monotonic()
    with pytest.raises(AgentError, match="has made no progress"):
        volume.take()
    assert time.monotonic() - started < 60 and not is_running(f"claim=shop/{volume.name}")


def test_a_node_cannot_name_a_copy_that_it_has_not_written(volume: Volume, nodes: Callable[..., None]) -> None:
    taken = volume.take()
    nodes(prelude=f"volume_to_target._read = lambda *_: {taken.snapshot!r}")
    with pytest.raises(AgentError, match="a copy that it has not written"):
        volume.take()


def test_a_node_without_restic_makes_no_copy_but_gets_its_data_back(volume: Volume, nodes: Callable[..., None]) -> None:
    taken = volume.take()
    (volume.path / "file").write_text("changed")
    nodes(prelude=NO_RESTIC)
    with pytest.raises(AgentError, match="the node lacks restic"):
        volume.take(taken)
    volume.restore(taken)
    assert (volume.path / "file").read_text() == "saved"


def test_a_node_with_version_0_5_is_copied_and_restored(volume: Volume, nodes: Callable[..., None], tmp_path) -> None:
    RELEASES["0.5.0"].extract(tmp_path / "0.5.0")
    nodes(checkout=tmp_path / "0.5.0")
    taken = volume.take()
    assert volume.take(taken).snapshot == taken.snapshot
    (volume.path / "file").write_text("changed")
    assert volume.restore(taken).replaced
    assert (volume.path / "file").read_text() == "saved"


def test_endless_holes_end_the_copy(volume: Volume, nodes: Callable[..., None]) -> None:
    nodes(prelude="volume_to_target.MAX_UNSTORED_BYTES = 8 << 20")
    os.truncate(volume.path / "file", 1 << 40)
    with pytest.raises(AgentError, match="GiB of holes"):
        volume.take()
