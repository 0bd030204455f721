"""Encrypt the root partition with LUKS2. The TPM unlocks the partition, and so does a recovery key.

systemd-repart enrols only the TPM: for a key file, it would use Argon2 with up to 1 GiB of memory. The recovery key
waits in the encrypted partition, and the initrd enrols that key at the first start. No power cut can skip that step.
"""

from __future__ import annotations

import secrets
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from nodebake.installer.programs import reported_as, run
from nodebake.protocol.errors import AgentError

_TPM = Path("/dev/tpmrm0")
_LETTERS = "cbdefghijklnrtuv"  # see --recovery-key in systemd-cryptenroll(1)
_MAPPING = "written"


def check_tpm() -> None:
    """Raise AgentError unless the machine has a TPM 2.0 that can protect a key."""
    if not _TPM.exists():
        raise AgentError(
            "cannot encrypt the disk: this machine has no TPM 2.0",
            "enable the TPM in the firmware's setup. "
            "Or remove operatingSystem.diskEncryption from the cluster file, and build again",
        )
    with reported_as("cannot encrypt the disk", "clear the TPM in the firmware's setup"):
        run("/usr/lib/systemd/systemd-tpm2-setup", "--early=yes")  # finds or creates the TPM's storage root key


def new_recovery_key(recipient: str) -> tuple[bytes, bytes]:
    """Return a key with 256 random bits, and the same key as an age file that a console can show."""
    key = "-".join("".join(secrets.choice(_LETTERS) for _ in range(8)) for _ in range(8)).encode()
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        file.write(key)
        return key, run("age", "--armor", "--recipient", recipient, file.name).encode()


@contextmanager
def unlocked(device: str) -> Iterator[str]:
    """Yield a read-only device with a partition's plain data. This proves that the TPM unlocks the partition."""
    run("cryptsetup", "open", "--readonly", "--token-only", device, _MAPPING)
    try:
        yield f"/dev/mapper/{_MAPPING}"
    finally:
        run("cryptsetup", "close", "--deferred", _MAPPING)
