"""Test how first boot downloads a payload. The program runs as a process, and the servers misbehave on purpose."""

import hashlib
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from nodebake.agent.host.system import System
from nodebake.agent.install.fetch import FetchExitCode, servers_of_media
from nodebake.agent.install.store import blobs
from nodebake.protocol.artifacts.manifest import Part
from nodebake.protocol.exit_codes import ExitCode
from tests.support import servers
from tests.support.servers import Server, body, status

PROGRAM = Path(__file__).parents[3] / "recipes/nodebake/agent/install/fetch.py"
DAMAGED = 65
MISSING = 66
FULL = 73
DATA = bytes(range(256)) * 20_000  # 5 MB
SHA256 = hashlib.sha256(DATA).hexdigest()
PATH = f"/{SHA256}"
HALF = len(DATA) // 2


@dataclass
class Client:
    server: Server
    file: Path

    def fetch(
        self, *, sha256: str = SHA256, size: int = len(DATA), after: int = 0, tries: int = 3, url: str = ""
    ) -> subprocess.CompletedProcess[str]:
        """Run a copy of the program that hardly waits between its attempts, 100 s after power-on."""
        uptime = self.file.with_name("uptime")
        uptime.write_text("100.00 350.00\n")
        text = PROGRAM.read_text()
        for old, new in (
            ("MAX_ATTEMPTS = 10", f"MAX_ATTEMPTS = {tries}"),
            ("MAX_PAUSE_S = 60.0", "MAX_PAUSE_S = 0.01"),
            ("/proc/uptime", str(uptime)),
        ):
            assert old in text
            text = text.replace(old, new)
        program = self.file.with_name("fetch.py")
        program.write_text(text)
        arguments = [url or self.server.url, sha256, str(size), str(after), str(self.file)]
        return subprocess.run([sys.executable, "-I", program, *arguments], capture_output=True, text=True, timeout=60)

    @property
    def ranges(self) -> list[str | None]:
        return [headers.get("Range") for _, headers in self.server.requests]


@pytest.fixture
def client(tmp_path: Path) -> Iterator[Client]:
    with servers.serving() as server:
        yield Client(server, tmp_path / "payload")


def test_the_exit_codes_are_those_of_the_agent() -> None:
    """The program cannot import them."""
    assert {code.name: code.value for code in FetchExitCode} == {
        code.name: ExitCode[code.name] for code in FetchExitCode
    }


def test_a_payload_is_downloaded(client: Client) -> None:
    client.server.answers[PATH] = [body(DATA)]
    result = client.fetch()
    assert (result.returncode, result.stdout, result.stderr, client.file.read_bytes()) == (0, "", "", DATA)
    assert client.ranges == [None]


def test_a_broken_download_is_resumed(client: Client) -> None:
    client.server.answers[PATH] = [body(DATA, cut=HALF), body(DATA, cut=100), body(DATA)]
    result = client.fetch()
    assert result.returncode == 0 and client.file.read_bytes() == DATA
    assert client.ranges == [None, f"bytes={HALF}-", f"bytes={HALF + 100}-"]
    assert f"was closed after {HALF} of {len(DATA)} bytes; trying again in" in result.stderr


def test_a_later_run_resumes_the_download(client: Client) -> None:
    """This happens after a power cut. A complete payload is not requested again."""
    client.server.answers[PATH] = [body(DATA)]
    client.file.write_bytes(DATA[:HALF])
    assert client.fetch().returncode == 0 and client.file.read_bytes() == DATA
    assert client.fetch().returncode == 0
    assert client.ranges == [f"bytes={HALF}-"]


def test_a_server_without_ranges_sends_the_whole_file_again(client: Client) -> None:
    client.server.answers[PATH] = [body(DATA, cut=HALF), body(DATA, ranges=False)]
    assert client.fetch().returncode == 0 and client.file.read_bytes() == DATA


@pytest.mark.parametrize("left", [b"x" * HALF, b"x" * len(DATA), b"x" * (len(DATA) + 1)], ids=["half", "all", "more"])
def test_a_wrong_partial_file_is_replaced(client: Client, left: bytes) -> None:
    client.server.answers[PATH] = [body(DATA)]
    client.file.write_bytes(left)
    result = client.fetch()
    assert result.returncode == 0 and client.file.read_bytes() == DATA
    assert client.ranges[-1] is None


def test_a_range_beyond_the_end_restarts_the_download(client: Client) -> None:
    client.server.answers[PATH] = [status(416), body(DATA)]
    client.file.write_bytes(DATA[:HALF])
    assert client.fetch().returncode == 0 and client.file.read_bytes() == DATA


WRONG = {
    "other bytes": (
        body(DATA[:-1] + b"x"),
        f"the file on the server has the SHA-256 digest {'[0-9a-f]' * 64} instead of {SHA256}",
    ),
    "fewer bytes": (body(DATA[:-1]), f"the file on the server has {len(DATA) - 1} bytes instead of {len(DATA)}"),
    "more bytes": (body(DATA + b"x"), f"the file on the server has {len(DATA) + 1} bytes instead of {len(DATA)}"),
}


@pytest.mark.parametrize("which", WRONG)
def test_a_wrong_payload_is_an_error_and_removed(client: Client, which: str) -> None:
    answer, message = WRONG[which]
    client.server.answers[PATH] = [answer]
    result = client.fetch()
    assert result.returncode == DAMAGED and re.fullmatch(f"{message}\n", result.stdout), result.stdout
    assert not client.file.exists() and len(client.server.requests) == 1


def test_temporary_errors_are_retried(client: Client) -> None:
    client.server.answers[PATH] = [status(503, Retry_After="0"), status(429), status(500), body(DATA)]
    result = client.fetch(tries=5)
    assert result.returncode == 0 and client.file.read_bytes() == DATA
    assert "the server answers 503 Service Unavailable; trying again in" in result.stderr


@pytest.mark.parametrize(
    ("code", "requests", "message"),
    [
        (503, 3, "the server answers 503 Service Unavailable"),
        (404, 1, "the server answers 404 Not Found"),
        (401, 1, "the server answers 401 Unauthorized. The server has to allow anonymous downloads"),
    ],
)
def test_http_errors_are_reported(client: Client, code: int, requests: int, message: str) -> None:
    client.server.answers[PATH] = [status(code)]
    result = client.fetch()
    assert (result.returncode, result.stdout) == (MISSING, f"{message}\n")
    assert len(client.server.requests) == requests and not client.file.exists()


def test_an_unreachable_server_is_reported(client: Client) -> None:
    with servers.serving() as stopped:
        url = stopped.url
    result = client.fetch(url=url)
    assert result.returncode == MISSING and "Connection refused" in result.stdout
    assert result.stderr.count("trying again") == 2


def test_a_failing_server_delays_only_the_first_blob(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nodebake.agent.install.fetch.MAX_PAUSE_S", 0)
    system = System(tmp_path)
    parts = []
    with servers.serving() as failing, servers.serving() as working:
        for number in range(16):
            content = bytes([number])
            digest = hashlib.sha256(content).hexdigest()
            parts.append(Part(f"images/{digest}", digest, len(content)))
            failing.answers[f"/{digest}"] = [status(503)]
            working.answers[f"/{digest}"] = [body(content)]
        blobs.download(system, parts, servers_of_media([failing.url, working.url], tmp_path / "none"), "/store")
    assert len(working.requests) == len(parts) and len(failing.requests) <= 1


def test_a_partial_file_is_kept_for_the_next_run(client: Client) -> None:
    client.server.answers[PATH] = [body(DATA, cut=HALF), status(503)]
    assert client.fetch().returncode == MISSING
    assert client.file.read_bytes() == DATA[:HALF]


def test_a_full_disk_is_reported(client: Client) -> None:
    client.server.answers[PATH] = [body(DATA)]
    client.file.symlink_to("/dev/full")
    result = client.fetch()
    assert (result.returncode, result.stdout) == (FULL, "No space left on device\n"), result.stderr


def test_any_tls_certificate_is_accepted(tmp_path: Path) -> None:
    """The payload's SHA-256 is known, so the server need not be trusted."""
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=x -days 1 -keyout k -out c"
    )
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)
    with servers.serving(tls=(tmp_path / "c", tmp_path / "k")) as server:
        server.answers[PATH] = [body(DATA)]
        client = Client(server, tmp_path / "payload")
        assert client.fetch().returncode == 0 and client.file.read_bytes() == DATA


def test_proxy_variables_are_ignored(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    client.server.answers[PATH] = [body(DATA)]
    assert client.fetch().returncode == 0


def test_a_machine_waits_for_its_start_time(client: Client) -> None:
    """The time counts from power-on, so a machine waits only once. A download that has begun does not wait."""
    client.server.answers[PATH] = [body(DATA)]
    result = client.fetch(after=101)
    assert "waiting 1 s before downloading" in result.stderr and client.file.read_bytes() == DATA
    assert client.fetch(after=1000).stderr == ""
    client.file.unlink()
    assert client.fetch(after=1).stderr == ""
