"""Check that a command runs as root, and on the kind of machine that it needs."""

from __future__ import annotations

import os
from pathlib import Path

from nodebake.protocol.errors import UsageError

from ..content.client import Client, local_client


def local_content_service(timeout_s: float = 3600) -> Client:
    """Return a client for this machine's content service.

    Raises:
        UsageError: The user is not root, or this machine is not a control plane.
    """
    try:
        return local_client(timeout_s)
    except PermissionError:
        raise _not_root() from None
    except FileNotFoundError:
        raise UsageError("this machine is not a control plane", "Run this command on a control plane") from None


def require_etcd_key(key: Path) -> None:
    """Check that a key which only etcd's machines have can be read.

    Raises:
        UsageError: The user is not root, or this machine has no etcd member.
    """
    try:
        key.open("rb").close()
    except PermissionError:
        raise _not_root() from None
    except FileNotFoundError:
        raise UsageError("this machine has no etcd member", "Run this command on a machine that runs etcd") from None


def require_root() -> None:
    """Raise UsageError unless the user is root."""
    if os.geteuid() != 0:
        raise _not_root()


def _not_root() -> UsageError:
    return UsageError("you are not root", "Run the same command with sudo")
