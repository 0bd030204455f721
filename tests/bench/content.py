"""Let 500 clients fetch a payload from one control plane at once, and compare that with Python's plain HTTP server.

Clients and server share this host, so the figure that counts is the server's processor time for each gigabyte.
"""

from __future__ import annotations

import hashlib
import http.client
import os
import random
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import asdict
from functools import partial
from pathlib import Path

from nodebake.agent.content.client import client_context, parts_of
from nodebake.builder.credentials.profiles import CONTENT_CA
from nodebake.builder.model import sizing
from nodebake.protocol.daemons import CONTENT_PORT
from nodebake.protocol.rollout import MachineReport
from tests.support import samples
from tests.support.content import client, serving
from tests.support.layout import Layout, on_loopback

CLIENTS = 500
SIZE = 180_000_000  # bytes, like a worker's payload
Connect = Callable[..., http.client.HTTPConnection]


def main(build_host: str) -> None:
    cluster = on_loopback(samples.ha())
    payload = os.urandom(SIZE)
    digest = hashlib.sha256(payload).hexdigest()
    address = str(cluster.nodes[0].address)
    with (
        tempfile.TemporaryDirectory() as folder,
        serving(plane := Layout(Path(folder, "plane"), cluster, cluster.nodes[0])) as service,
    ):
        client(plane).send("PUT", f"/blobs/{digest}", payload)
        client(plane).call("PUT", "/entries/volume/worker", [digest])
        pid = service.process.pid
        started = time.monotonic()
        connect = partial(
            http.client.HTTPSConnection, address, CONTENT_PORT, context=client_context(authority=plane.path(CONTENT_CA))
        )
        ours = _cost(pid, connect, f"/payloads/{digest}", CLIENTS)
        peak = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]
        print(
            f"{CLIENTS} clients: {time.monotonic() - started:.0f} s, {int(peak) / 1000:.0f} MB of the server's memory"
        )
        worker = client(plane, "system:node:worker-1")
        before = _processor(pid)
        for _ in range(1000):
            worker.call("POST", "/update/reports/worker-1", asdict(MachineReport()))
        print(f"a report: {_processor(pid) - before:.1f} ms of processor time")
        command = [
            sys.executable,
            "-um",
            "http.server",
            "-b",
            address,
            "-d",
            str(next(plane.root.rglob(digest)).parent),
        ]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as server:
            assert server.stdout is not None and server.stdout.readline()
            plain = _cost(server.pid, partial(http.client.HTTPConnection, address, 8000), f"/{digest}", 20)
            server.kill()
    print(f"{ours:.2f} s of processor time for each GB, {ours / plain:.1f}x http.server without TLS")
    minutes = sizing.transfer_s(5000 * SIZE) / 60
    print(f"5,000 workers, calculated: {ours * 5000 * SIZE / 6e10:.0f} processor minutes,")
    print(f"and {minutes:.0f} minutes at 1 Gbit/s, both divided by the number of control planes; {build_host}.")


def _cost(pid: int, connect: Connect, path: str, clients: int) -> float:
    """Return the server's processor seconds for each GB."""

    def download(number: int) -> int:
        while True:
            with closing(connect(source_address=(f"127.255.{number // 250}.{number % 250 + 1}", 0))) as connection:
                connection.request("GET", path)
                if (answer := connection.getresponse()).status != 429:
                    return sum(map(len, parts_of(answer)))
            time.sleep(random.uniform(0, 20))  # noqa: S311

    before = _processor(pid)
    with ThreadPoolExecutor(clients) as pool:
        assert set(pool.map(download, range(clients))) == {SIZE}
    return (_processor(pid) - before) / (clients * SIZE / 1e9)


def _processor(pid: int) -> float:
    return sum(map(int, Path(f"/proc/{pid}/stat").read_text().split()[13:15])) / os.sysconf("SC_CLK_TCK")
