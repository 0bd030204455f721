"""Run the programs of the operating system image."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from nodebake.protocol.errors import AgentError


def run(*command: str | Path, stdin: str = "") -> str:
    """Run a program, and return its output.

    Raises:
        OSError: The program fails.
    """
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, errors="replace")
    if result.returncode:
        reason = " ".join(line.strip() for line in result.stderr.splitlines()[-2:])
        raise OSError(f"{command[0]} failed: {reason}")
    return result.stdout


@contextmanager
def reported_as(problem: str, remedy: str) -> Iterator[None]:
    """Turn an OSError into an AgentError, with the reason after the problem."""
    try:
        yield
    except OSError as error:
        raise AgentError(f"{problem}: {error.strerror or error}", remedy) from error


@contextmanager
def mounted(device: str, filesystem: str, folder: Path, access: str = "ro") -> Iterator[Path]:
    """Mount a device. The access is "ro" or "rw"."""
    folder.mkdir(exist_ok=True)
    run("mount", "-t", filesystem, "-o", f"{access},nosuid,nodev,noexec", device, folder)
    try:
        yield folder
    finally:
        run("umount", "--lazy", folder)
