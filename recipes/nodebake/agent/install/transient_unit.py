"""Run `nodebake apply` and `rollback` in a systemd unit, which continues if the administrator's connection ends."""

from __future__ import annotations

import fcntl
import logging
import os
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.exit_codes import FIRST_BOOT_REASONS, ExitCode
from nodebake.protocol.machine.daemons import FIRST_BOOT_UNIT

from ..host.system import System

log = logging.getLogger(__name__)

_UNIT = "nodebake-apply"
_LOG_LINES = 10  # shown after a failure
_PROPERTIES = (
    f"SyslogIdentifier={_UNIT}",
    "Environment=OPENSSL_CONF=/dev/null",
    "KillSignal=SIGKILL",  # systemd would report a program that ends by SIGTERM as successful
    # First boot finishes an interrupted installation, and otherwise does nothing. OnFailure= would not work: systemd
    # keeps the failed unit while the handler runs, and refuses a new unit of the same name.
    f"ExecStopPost=-/usr/bin/systemctl start --no-block {FIRST_BOOT_UNIT}",
)


class NotStartedError(AgentError):
    """The installation has not begun, so the machine is unchanged."""


def run_in_unit(
    system: System,
    command: Sequence[str],
    title: str,
    *,
    seconds: int | None = None,
    detach_if: Callable[[], bool] | None = None,
) -> int:
    """Run an installation, and log the end of its output if it fails.

    The installation replaces an earlier one that nobody waits for, because the earlier one may never become healthy.

    Args:
        system: The machine.
        command: The program that installs, with its arguments.
        title: What the installation does, for the log.
        seconds: Time after which the program is killed. None for no limit.
        detach_if: Once this function returns True, the call succeeds, and the program continues in its unit.

    Returns:
        The exit code of the program.

    Raises:
        NotStartedError: The user is not root, another administrator waits for an installation, or systemd-run is
            missing.
    """
    try:
        with os.fdopen(os.open(system.path(paths.APPLY_LOCK), os.O_WRONLY | os.O_CREAT, 0o600), "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return _run(command, title, seconds, detach_if)
    except PermissionError:
        raise NotStartedError(
            "cannot change this machine: you are not root", "Run the same command with sudo"
        ) from None
    except BlockingIOError:
        raise NotStartedError(
            "cannot change this machine: another apply or rollback is running",
            f"Wait until that command finishes, or stop it on this machine: sudo systemctl stop {_UNIT}",
        ) from None
    except OSError as error:
        raise NotStartedError(f"cannot start the installation in the unit {_UNIT}: {error}") from error


def _run(command: Sequence[str], title: str, seconds: int | None, detach_if: Callable[[], bool] | None) -> int:
    subprocess.run(["systemctl", "stop", _UNIT], check=False, stderr=subprocess.DEVNULL)  # this starts first boot
    subprocess.run(["systemctl", "stop", FIRST_BOOT_UNIT], check=False, stderr=subprocess.DEVNULL)
    log.info("%s. To see the log: journalctl --follow --unit %s", title, _UNIT)
    started = time.time()
    properties = [*_PROPERTIES, f"RuntimeMaxSec={seconds or 'infinity'}"]
    options = ["--quiet", "--collect", "--wait", f"--unit={_UNIT}"]
    options += [f"--property={setting}" for setting in properties]
    client = ["systemd-run", *options, *command]
    code = _run_until(client, detach_if) if detach_if else subprocess.run(client).returncode
    if code != ExitCode.OK:
        _log_failure(code, started)
    return code


def _run_until(client: Sequence[str], detach_if: Callable[[], bool]) -> int:
    with subprocess.Popen(client) as process:
        while not detach_if():
            with suppress(subprocess.TimeoutExpired):
                return process.wait(1)
        process.kill()
    return ExitCode.OK


def _log_failure(code: int, started: float) -> None:
    subprocess.run(["journalctl", "--sync"])
    since = f"--since=@{started:.6f}"  # --invocation needs systemd 257
    journalctl = ["journalctl", "--quiet", f"--identifier={_UNIT}", since, "--output=cat"]
    lines = subprocess.run(journalctl, capture_output=True, text=True).stdout.splitlines()[-_LOG_LINES:]
    log.error("the installation stopped with exit code %d. Its log ends with:", code, extra={"details": lines})
    if code not in FIRST_BOOT_REASONS:
        log.error(
            "the installation was interrupted. If it had already changed this machine, it continues in the background."
            " To see its progress: sudo nodebake status"
        )
