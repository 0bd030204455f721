"""Run `nodebake apply` and `rollback` in a systemd unit, which continues if the administrator's connection ends."""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
import time
from collections.abc import Sequence

from ..host.system import System
from ..protocol.daemons import FIRST_BOOT_UNIT
from ..protocol.errors import AgentError
from ..protocol.exit_codes import FIRST_BOOT_REASONS

_NAME = "nodebake-apply"
_LOCK = f"/run/{_NAME}.lock"
_PROPERTIES = (
    f"SyslogIdentifier={_NAME}",
    "Environment=OPENSSL_CONF=/dev/null",
    "KillSignal=SIGKILL",  # systemd would report a program that ends by SIGTERM as successful
    # First boot finishes an interrupted change, and otherwise does nothing. OnFailure= would not do: systemd keeps the
    # failed unit while the handler runs, and refuses a new unit of the same name.
    f"ExecStopPost=-/usr/bin/systemctl start --no-block {FIRST_BOOT_UNIT}",
)


class NotStartedError(AgentError):
    """The change has not begun. The message has the reason and the remedy."""


def run_in_unit(system: System, program: Sequence[str], title: str, *, seconds: int | None = None) -> int:
    """Run a program that changes this machine, and return its exit code. Print the end of its log if it fails.

    The program replaces an earlier change that nobody waits for, because that change may never become healthy.

    seconds: time after which the program is killed

    Raises NotStartedError if another administrator waits for a change, or if systemd cannot be asked.
    """
    try:
        with os.fdopen(os.open(system.path(_LOCK), os.O_WRONLY | os.O_CREAT, 0o600), "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return _run(program, title, seconds)
    except PermissionError:
        raise NotStartedError("you are not root. Run the same command with sudo") from None
    except BlockingIOError:
        raise NotStartedError(
            f"another apply or rollback is running. Wait until it ends, or stop it: systemctl stop {_NAME}"
        ) from None
    except OSError as error:
        raise NotStartedError(str(error)) from error


def _run(program: Sequence[str], title: str, seconds: int | None) -> int:
    subprocess.run(["systemctl", "stop", _NAME], check=False, stderr=subprocess.DEVNULL)  # this starts first boot
    subprocess.run(["systemctl", "stop", FIRST_BOOT_UNIT], check=False, stderr=subprocess.DEVNULL)
    print(f"{title}. To see the log: journalctl --follow --unit {_NAME}", flush=True)
    since = f"--since=@{time.time():.6f}"  # --invocation needs systemd 257
    settings = (*_PROPERTIES, f"RuntimeMaxSec={seconds or 'infinity'}")
    options = (f"--unit={_NAME}", *(f"--property={setting}" for setting in settings))
    code = subprocess.run(["systemd-run", "--quiet", "--collect", "--wait", *options, *program]).returncode
    if code != 0:
        subprocess.run(["journalctl", "--sync"])
        log = ["journalctl", "--quiet", f"--identifier={_NAME}", since, "--output=cat"]
        print(*subprocess.run(log, capture_output=True, text=True).stdout.splitlines()[-10:], sep="\n", file=sys.stderr)
        if code not in FIRST_BOOT_REASONS:
            print("nodebake: interrupted. A change that has begun continues: nodebake status", file=sys.stderr)
    return code
