"""Copy a worker's volume to SeaweedFS over a link that is slow, stalls or fails."""

import os
import signal
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from nodebake.agent.backup import copy_from_node, restic_gateway
from nodebake.agent.backup_store.repository import RepositoryError
from nodebake.agent.etcd import backup_target
from nodebake.agent.host.system import System
from nodebake.builder.model.cluster import BackupTarget
from nodebake.protocol.errors import AgentError
from tests.lab.harness.outside import Host
from tests.support.backup import backup_programs, s3, volume_nodes, volume_site
from tests.support.backup.volume_site import NO_API, Volume
from tests.support.kubernetes.plane import eventually

pytestmark = [pytest.mark.built, pytest.mark.long, pytest.mark.needs("root", "ip", "nft")]

MB = 1_000_000
# Passes 1 MB/s to the server, for all connections together. After SIGUSR1, it passes nothing for two minutes.
LINK = """
import asyncio, contextlib, signal, time
async def copy(reader, writer, line):
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while data := await reader.read(50_000):
            async with line or contextlib.nullcontext():
                await asyncio.sleep(len(data) / 1e6 if line else 0)
            writer.write(data)
            await writer.drain()
async def main():
    line = asyncio.Lock()
    signal.signal(signal.SIGUSR1, lambda *_: time.sleep(120))
    async def connect(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            server = await asyncio.open_connection("127.0.0.1", 8333)
            await asyncio.gather(copy(reader, server[1], line), copy(server[0], writer, None))
    listener = await asyncio.start_server(connect, "127.0.0.1", 8400)
    print(flush=True)
    await listener.serve_forever()
asyncio.run(main())
"""


@dataclass
class Site:
    system: System
    programs: dict[str, str]
    server: s3.Server
    link: subprocess.Popen[bytes]


@pytest.fixture(scope="module")
def site(module_path: Path) -> Iterator[Site]:
    programs = backup_programs.unpack(module_path)
    (module_path / "password").write_text(s3.PASSWORD)
    with (
        volume_site.control_plane(module_path) as machine,
        closing(Host()) as host,
        closing(s3.Server(module_path / "server", "127.0.0.1", host.command())) as server,
        subprocess.Popen(host.command(sys.executable, "-c", LINK), stdout=subprocess.PIPE) as link,
    ):
        try:
            assert link.stdout and link.stdout.readline()
            system = System(machine.root)
            target = BackupTarget(
                None, server.url.replace(":8333", ":8400"), "us-east-1", s3.USER, module_path / "password"
            )
            backup_programs.configure(system, target, programs, *host.command("env", f"SSL_CERT_FILE={server.ca}"))
            yield Site(system, programs, server, link)
        finally:
            link.kill()


@pytest.fixture
def volume(site: Site, monkeypatch: pytest.MonkeyPatch) -> Iterator[Volume]:
    volume_nodes.install(monkeypatch, site.system.root, site.programs, relay=True)
    with backup_target.attached(site.system) as target:
        yield Volume.create(target, uuid.uuid4().hex[:8])


def stored(volume: Volume, kind: str) -> dict[str, int]:
    return volume.repository.target.sizes(f"{volume.repository.name}/{kind}/**")


def test_a_slow_bucket_that_stalls_for_two_minutes_gets_its_copy(site: Site, volume: Volume) -> None:
    data = os.urandom(40 * MB)
    (volume.path / "data").write_bytes(data)

    def stall() -> None:
        eventually(lambda: bool(stored(volume, "locks")), "restic runs", 120)
        time.sleep(10)
        site.link.send_signal(signal.SIGUSR1)

    started = time.monotonic()
    threading.Thread(target=stall, daemon=True).start()
    taken = volume.take()
    assert time.monotonic() - started > 160
    (volume.path / "data").unlink()
    volume.restore(taken)
    assert (volume.path / "data").read_bytes() == data


def test_a_retry_continues_where_the_last_attempt_has_stopped(volume: Volume) -> None:
    (volume.path / "data").write_bytes(os.urandom(70 * MB))
    stop = threading.Event()

    def interrupt() -> None:
        while sum(stored(volume, "data").values()) < 16 * MB:
            time.sleep(2)
        stop.set()

    threading.Thread(target=interrupt, daemon=True).start()
    [result] = copy_from_node.take(NO_API, [volume.order()], 5, stop)
    assert isinstance(result, AgentError) and not stored(volume, "locks")
    volume.repository.run("repair", "index")
    volume.take()
    assert sum(stored(volume, "data").values()) < 71 * MB


def test_a_bucket_that_stays_down_or_full_is_named_as_the_cause(
    site: Site, volume: Volume, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restic_gateway, "OUTAGE_S", 1)
    (volume.path / "data").write_text("saved")
    for change, broken in ((site.server.set_reachable, False), (site.server.set_full, True)):
        change(broken)
        try:
            with pytest.raises(RepositoryError, match="cannot use the repository") as failure:
                volume.take()
        finally:
            change(not broken)
        print(failure.value)
        assert s3.PASSWORD not in str(failure.value)
    volume.take()
