"""Read and verify the seed. No program on its volume runs.

The seed brings its own public key. The signature therefore reveals damage, but proves the seed's origin only to
somebody who compares the key's fingerprint.
"""

from __future__ import annotations

import base64
import hashlib
import os
import re
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from nodebake.installer.disks import Content, Disk
from nodebake.installer.programs import run
from nodebake.protocol.disk_layout import CLOUD_INIT_DOCUMENTS
from nodebake.protocol.errors import AgentError
from nodebake.protocol.installer_settings import BOOT_FILES, VERIFIER, Settings

COPY_AGAIN = "copy the ISO from the build host again, and restart. To check a copy there: doit verify FILE"
_SIGNED = (*CLOUD_INIT_DOCUMENTS, "valid-for")
_LARGEST_DOCUMENT = 4 << 20  # bytes
_SIGNATURE_FROM_END = 2048  # bytes, see formats/signed_tarball.py


class Seed(NamedTuple):
    """A seed whose documents are verified.

    Attributes:
        documents: Name -> content. A drive may return other bytes when it is read again.
        tarball: The node tarball, which is not verified yet.
        payload: The payload if it is a separate file. It is not verified yet either.
    """

    documents: Mapping[str, bytes]
    settings: Settings
    tarball: Path
    payload: Path | None = None

    @property
    def fingerprint(self) -> str:
        return hashlib.sha256(base64.b64decode("".join(self.settings.key.splitlines()[1:-1]))).hexdigest()

    def values(self, name: str) -> list[str]:
        """Return the values of the lines with this name in `valid-for`."""
        return _values(self.documents, name)

    def verify_boot_files(self, folder: Path) -> None:
        """Raise AgentError unless the folder has the boot files that the seed was built with."""
        for name in BOOT_FILES:
            with (folder / name).open("rb") as file:
                if hashlib.file_digest(file, "sha256").hexdigest() != self.settings.boot_files.get(name):
                    raise AgentError(
                        f"cannot use the ISO: {name} is damaged, or from another build",
                        f"{COPY_AGAIN}. A thin seed needs the boot.iso of the same build",
                    )

    def is_own_tarball(self, tarball: Path, payload: Path | None = None) -> bool:
        """Return True if a file is this seed's node tarball, and is intact. A separate payload is checked too."""
        try:
            verdict = run("sh", VERIFIER, "verify", "--fingerprint", self.fingerprint, tarball, payload or "")
            with tarball.open("rb") as file:
                file.seek(-_SIGNATURE_FROM_END, os.SEEK_END)
                signed_lines = file.read().partition(b"\nsignature ")[0]
        except OSError:
            return False
        # The exit code is not enough: sh also succeeds with a program that consists of zeros.
        return f"{tarball} is intact" in verdict and self.settings.node_files.encode() in signed_lines


def find(disks: Sequence[Disk]) -> Disk:
    """Return the drive that has the seed, or raise AgentError."""
    drives = [disk for disk in disks if disk.content is Content.MEDIA and disk.label == "cidata"]
    if not drives:
        raise AgentError(
            "cannot find this machine's ISO: no drive has the label cidata",
            "attach this machine's ISO. With boot.iso or network boot, attach its seed as a further drive",
        )
    if len(drives) > 1:
        names = " and ".join(disk.path for disk in drives)
        raise AgentError(f"cannot choose between the ISOs in {names}", "leave only this machine's ISO attached")
    return drives[0]


def read(folder: Path) -> Seed:
    """Return the seed in a folder.

    Raises:
        AgentError: Its documents are not as they were signed.
        OSError: A document is missing or unreadable.
    """
    documents = {}
    for name in (*_SIGNED, "SHA256SUMS", "SHA256SUMS.sig"):
        with (folder / name).open("rb") as file:
            documents[name] = file.read(_LARGEST_DOCUMENT)
    damaged = AgentError("cannot use the ISO: its documents do not match their signature", COPY_AGAIN)
    digests = "".join(f"{hashlib.sha256(documents[name]).hexdigest()}  {name}\n" for name in _SIGNED)
    if digests.encode() != documents["SHA256SUMS"]:
        raise damaged
    try:
        settings = Settings.parse(_values(documents, "installer")[0])
    except (LookupError, TypeError, ValueError) as error:
        raise AgentError(
            "cannot use the seed: it was not built for this installer", "use a seed and a boot.iso of the same build"
        ) from error
    if not _is_signed(documents["SHA256SUMS"], documents["SHA256SUMS.sig"], str(settings.key)):
        raise damaged
    return Seed(documents, settings, folder / "node.tar")


def _values(documents: Mapping[str, bytes], name: str) -> list[str]:
    return re.findall(f"^{name} (.*)", documents["valid-for"].decode(), re.MULTILINE)


def _is_signed(data: bytes, signature: bytes, key: str) -> bool:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "data").write_bytes(data)
        (folder / "sig").write_bytes(signature)
        (folder / "key").write_text(key)
        try:
            run("openssl", "dgst", "-sha256", "-verify", folder / "key", "-signature", folder / "sig", folder / "data")
        except OSError:
            return False
    return True
