"""The recovery keys of encrypted disks. Each machine generates its own, and encrypts it for the secret store."""

import base64
import re
from functools import cache
from pathlib import Path

import pyrage

from nodebake.builder.util.errors import BakeError

_ARMOR = re.compile(rb"-----BEGIN AGE ENCRYPTED FILE-----([A-Za-z0-9+/=\s]+)-----END AGE ENCRYPTED FILE-----")
_RECOVERY_KEY = re.compile(rb"[a-z]{8}(-[a-z]{8}){7}")  # see --recovery-key in systemd-cryptenroll(1)
_MAX_BYTES = 1 << 20


@cache
def recipient(identity: bytes) -> str:
    """Return the public half of Secrets.recovery_identity."""
    return str(_parse(identity).to_public())


def read_key(file: Path, identity: bytes) -> str:
    """Return the recovery key in a copy of recovery-key.age. Other text of a console may surround that copy.

    Raises:
        BakeError: The file is unreadable, is damaged, or belongs to another cluster.
    """
    try:
        with file.open("rb") as stream:
            blocks = _ARMOR.findall(stream.read(_MAX_BYTES))
        key: bytes = pyrage.decrypt(base64.b64decode(blocks[-1]), [_parse(identity)]) if blocks and identity else b""
    except OSError as error:
        remedy = "specify a machine of the cluster file, or a copy of recovery-key.age"
        raise BakeError(f"cannot read this file: {error.strerror}", where=file, remedy=remedy) from error
    except pyrage.DecryptError, ValueError:
        key = b""
    if not _RECOVERY_KEY.fullmatch(key):  # anybody can encrypt for the store, also escape sequences for a terminal
        raise BakeError(
            "cannot decrypt the recovery key: the text is damaged, or belongs to another cluster",
            where=file,
            remedy="copy it again, with the BEGIN and END lines. For another cluster, add cluster=FILE",
        )
    return key.decode()


def _parse(identity: bytes) -> pyrage.x25519.Identity:
    return pyrage.x25519.Identity.from_str(identity.decode().strip())
