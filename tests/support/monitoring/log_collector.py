"""Debian's rsyslog as a site's log collector, with the configuration from the manual."""

import os
import re
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.debian import packages
from nodebake.builder.sources.golang import native_arch
from nodebake.builder.util.progress import Lines
from nodebake.builder.util.statefile import StateFile
from tests.conftest import REMEMBERED
from tests.support import samples
from tests.support.cache import TEST_CACHE
from tests.support.manual import runbook
from tests.support.security.certificates import private_ca

PAGE = runbook.section("send-logs-to-a-collector")


def build_host() -> BuildHost:
    return BuildHost(build=TEST_CACHE, progress=Lines(), choices=StateFile(REMEMBERED))


@contextmanager
def rsyslog() -> Iterator[list[str]]:
    """Yield the first words of a command that runs rsyslog with its TLS driver."""
    with packages.unpacked(["rsyslog-openssl"], "whole", native_arch() or "amd64", samples.ha(), build_host()) as root:
        loader = next(root.glob("usr/lib/*/ld-linux-*.so.*"))
        libraries = str(loader.parent)
        yield [str(loader), "--library-path", libraries, f"{root}/usr/sbin/rsyslogd", f"-M{libraries}/rsyslog"]


class Collector:
    """A collector on port 6514 of all addresses, so its command must enter a network namespace.

    Attributes:
        ca: Its self-signed certificate, which is for `name`.
    """

    def __init__(self, folder: Path, name: str, command: Sequence[str | os.PathLike[str]]) -> None:
        folder.mkdir()
        self.ca, _ = private_ca(folder, name)
        (folder / "certificate.pem").symlink_to(self.ca)
        self._received = folder / "cluster.log"
        self._received.touch()
        [configuration] = re.findall(r"(?s)```text\n(.*?)```", PAGE)
        (folder / "rsyslog.conf").write_text(re.sub("/etc/rsyslog.d|/var/log", str(folder), configuration))
        self._command = [*command, "-n", "-iNONE", f"-f{folder}/rsyslog.conf"]

    @contextmanager
    def running(self, end: signal.Signals = signal.SIGTERM) -> Iterator[subprocess.Popen[bytes]]:
        with subprocess.Popen(self._command, process_group=0) as process:
            try:
                yield process
            finally:
                os.killpg(process.pid, end)

    @property
    def text(self) -> str:
        """All messages so far, in the format of RFC 5424."""
        return self._received.read_text(errors="replace")
