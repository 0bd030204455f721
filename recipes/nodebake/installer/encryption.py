"""Encrypt the root partition with LUKS2. The TPM unlocks the partition, and so does a recovery key."""

from __future__ import annotations

import secrets
import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

from nodebake.installer.programs import reported_as, run
from nodebake.protocol.artifacts.disk_layout import FAST_DERIVATION
from nodebake.protocol.errors import AgentError

_TPM = Path("/dev/tpmrm0")
_LETTERS = "cbdefghijklnrtuv"  # see --recovery-key in systemd-cryptenroll(1)
_MAPPING = "written"


def check_tpm() -> None:
    """Raise AgentError unless the machine has a TPM 2.0 that can protect a key."""
    if not _TPM.exists():
        raise AgentError(
            "cannot encrypt the disk: this machine has no TPM 2.0",
            "enable the TPM in the firmware setup. "
            "Or remove operatingSystem.diskEncryption from the cluster file, and build again",
        )
    with reported_as("cannot encrypt the disk", "clear the TPM in the firmware setup"):
        run("/usr/lib/systemd/systemd-tpm2-setup", "--early=yes")  # finds or creates the TPM's storage root key


def new_recovery_key(recipient: str) -> tuple[bytes, bytes]:
    """Return a key with 256 random bits, and the same key as an age file that a console can show."""
    key = "-".join("".join(secrets.choice(_LETTERS) for _ in range(8)) for _ in range(8)).encode()
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        file.write(key)
        return key, run("age", "--armor", "--recipient", recipient, file.name).encode()


@contextmanager
def encrypted(device: str, recovery_key: bytes) -> Iterator[str]:
    """Format a device, and yield a device for its plain data."""
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        file.write(recovery_key)
        run("cryptsetup", "luksFormat", "--batch-mode", "--sector-size=4096", *FAST_DERIVATION, device, file.name)
        # With a PCR, an update of the firmware could lock the machine out.
        run("systemd-cryptenroll", f"--unlock-key-file={file.name}", "--tpm2-device=auto", "--tpm2-pcrs=", device)
        with _opened(device, f"--key-file={file.name}") as plain:
            yield plain


def unlocked(device: str) -> AbstractContextManager[str]:
    """Provide a read-only device with a partition's plain data. This proves that the TPM unlocks the partition."""
    return _opened(device, "--readonly", "--token-only")


@contextmanager
def _opened(device: str, *options: str) -> Iterator[str]:
    run("cryptsetup", "open", *options, device, _MAPPING)
    try:
        yield f"/dev/mapper/{_MAPPING}"
    finally:
        run("cryptsetup", "close", _MAPPING)
