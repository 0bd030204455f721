"""Run the programs of the package passwd, such as useradd and chpasswd."""

from __future__ import annotations

from pathlib import Path

from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode

from ...host import system as host
from ...host.system import System

LOCKED = "!"  # no password has this hash


def set_password(system: System, name: str, password_hash: str) -> None:
    """Set an account's hash, which appears on no command line. Raise like run()."""
    run(system, "chpasswd", "--encrypted", data=f"{name}:{password_hash}\n".encode())


def run(system: System, program: str, *arguments: str, data: bytes | None = None) -> None:
    """Run a program on the system's accounts. Raise InstallError if it fails."""
    root = [] if system.root == Path("/") else ["--root", str(system.root)]
    result = host.run([program, *root, *arguments], data=data, seconds=120, errors=True)
    if result.code != 0:
        raise InstallError(
            ExitCode.USER_IN_USE,
            f"cannot change the accounts: {program} failed: {result.error or result.text.strip()}",
            f"fix the problem that {program} reports on this machine, or change `access` in the cluster file",
        )
