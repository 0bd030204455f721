"""A build host and release archives for tests that obtain components."""

import hashlib
import io
import tarfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.retries import RetryPolicy
from nodebake.builder.util.progress import Advance, Unit
from nodebake.builder.util.statefile import StateFile
from nodebake.builder.util.warnings import BakeWarning, WarningLog


class RecordedProgress:
    """Progress that keeps its messages, and the last count of each step."""

    def __init__(self) -> None:
        self.messages: list[str] = []
        self.warning_log = WarningLog()
        self.counts: dict[str, tuple[int, int | None, Unit]] = {}

    def note(self, text: str) -> None:
        self.messages.append(text)

    def warn(self, warning: BakeWarning) -> None:
        if self.warning_log.add(warning):
            self.messages.append(f"warning: {warning.text}")

    @contextmanager
    def step(self, title: str, total: int | None, unit: Unit) -> Iterator[Advance]:
        def advance(done: int) -> None:
            self.counts[title] = (done, total, unit)

        yield advance


def new_run(folder: Path, **changes: Any) -> BuildHost:
    """Return the build host as a new run sees it. Runs in the same folder share the cache and the stored choices."""
    build_host = BuildHost(
        build=folder / "build",
        progress=RecordedProgress(),
        choices=StateFile(folder / "secrets/choices.json"),
        retries=RetryPolicy(connect=5, read=5, attempts=2, pause=0.01),
    )
    return replace(build_host, **changes)


def messages(build_host: BuildHost) -> str:
    assert isinstance(build_host.progress, RecordedProgress)
    return "\n".join(build_host.progress.messages)


def sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def tar_gz(entries: Mapping[str, bytes | str]) -> bytes:
    """Return a tar.gz archive. entries: path -> content, or the target of a symbolic link as text."""
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w:gz") as tar:
        for name, content in entries.items():
            entry = tarfile.TarInfo(name)
            if isinstance(content, str):
                entry.type = tarfile.SYMTYPE
                entry.linkname = content
                tar.addfile(entry)
            else:
                entry.size = len(content)
                tar.addfile(entry, io.BytesIO(content))
    return archive.getvalue()


def plant(build_host: BuildHost) -> str:
    """Put a foreign script into the cache, as the download of any chart or image can. Return its SHA-256."""
    script = b"#!/bin/sh\necho foreign\n"
    with build_host.cache.temporary() as file:
        file.write_bytes(script)
        build_host.cache.add(file, sha256(script))
    return sha256(script)
