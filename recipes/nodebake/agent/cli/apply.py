"""The commands that change only this machine: `nodebake apply` and `rollback`."""

from __future__ import annotations

import logging
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from nodebake.protocol import descent, paths
from nodebake.protocol.daemons import FIRST_BOOT_UNIT
from nodebake.protocol.errors import UsageError
from nodebake.protocol.exit_codes import FIRST_BOOT_REASONS, ExitCode

from ..host.files import write_atomic
from ..host.system import System
from ..install import transient_unit
from ..status import cluster_objects

log = logging.getLogger(__name__)


def apply(folder: Path, *, dry_run: bool) -> ExitCode:
    """Install the artifact node.tar that is in the folder. With `dry_run`, only print what that would do."""
    if not folder.is_dir():
        raise UsageError(f"cannot read {folder}: no such directory", "Name the directory that contains node.tar")
    check = [paths.FIRST_BOOT, "check", "--media", str(folder.absolute())]
    if dry_run:
        return _exit_code(subprocess.run(check).returncode)
    install = [paths.FIRST_BOOT, "install", "--media", str(folder.absolute())]
    title = "Installing node.tar on this machine"
    code = _change(install, title)
    if code != ExitCode.UNCONFIRMED_ADOPTION:
        return code
    subprocess.run(["systemctl", "stop", FIRST_BOOT_UNIT])  # it holds the lock for as long as the machine is unhealthy
    check_code = subprocess.run(check).returncode
    subprocess.run(["systemctl", "start", "--no-block", FIRST_BOOT_UNIT])
    if check_code:
        return _exit_code(check_code)
    print(descent.PROMPT, end="", flush=True)
    try:
        write_atomic(Path(paths.TYPED_ID), sys.stdin.readline().strip())
        return _change(install, title)
    finally:
        Path(paths.TYPED_ID).unlink(missing_ok=True)


def rollback(*, force: bool) -> ExitCode:
    """Roll back to the previous payload. `force` skips the comparison of the versions."""
    options = ["--force"] if force else []
    return _change(
        [paths.NODEBAKE, "install", "--reason=rollback", *options],
        "Rolling back to the previous payload (Kubernetes software)",
    )


def _change(program: Sequence[str], title: str) -> ExitCode:
    """Run an installation in a systemd unit. Then wait until the controller has applied the cluster's objects."""
    system = System()
    code = transient_unit.run_in_unit(system, program, title)
    if code != ExitCode.OK:
        return _exit_code(code)
    applied = cluster_objects.wait_for_report(system)
    if applied.state:
        print(f"cluster objects: {applied.state}")
    for problem in applied.problems:
        log.error("%s", problem)
    for warning in applied.warnings:
        log.warning("%s", warning)
    return ExitCode.FAILURE if applied.problems else ExitCode.OK


def _exit_code(code: int) -> ExitCode:
    return ExitCode(code) if code == ExitCode.OK or code in FIRST_BOOT_REASONS else ExitCode.FAILURE
