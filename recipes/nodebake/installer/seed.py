"""Read and verify the seed. No program on its volume runs.

The seed brings its own public key. The signature therefore reveals damage, but proves the seed's origin only to
somebody who compares the key's fingerprint.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from nodebake.installer.disks import Content, Disk
from nodebake.protocol.artifacts import media
from nodebake.protocol.artifacts.installer_settings import BOOT_FILES, Settings
from nodebake.protocol.artifacts.manifest import Manifest, ManifestKind, claimed_key, verify
from nodebake.protocol.errors import AgentError, InstallError
from nodebake.protocol.exit_codes import ExitCode

COPY_AGAIN = "copy the ISO from the build host again, and restart. To check a copy there: doit verify FILE"
_SAME_BUILD = f"{COPY_AGAIN}. A thin ISO needs the boot.iso of the same build"


class Seed(NamedTuple):
    """A seed whose documents are verified.

    Attributes:
        key: The public key that has signed the manifest, PEM.
        documents: Name -> content. A drive may return other bytes when it is read again.
        tarball: The node tarball, which is not verified yet.
        payload: The payload if it is a separate file. It is not verified yet either.
    """

    manifest: Manifest
    key: bytes
    documents: Mapping[str, bytes]
    settings: Settings
    tarball: Path
    payload: Path | None = None

    def verify_boot_files(self, folder: Path) -> None:
        """Raise AgentError unless the folder has the boot files that the seed was built with."""
        for name in BOOT_FILES:
            with _refused_as(f"{name} is damaged, or from another build", _SAME_BUILD):
                media.check_file(folder, self.manifest.part(name))

    def verify_tarball(self, tarball: Path, payload: Path | None = None) -> None:
        """Raise AgentError unless a file is this seed's intact node tarball. A separate payload is checked too."""
        with _refused_as(f"{(payload or tarball).name} is damaged or cut off"):
            media.check_tarball(self.manifest, tarball, payload, self.key)


def find(disks: Sequence[Disk]) -> Disk:
    """Return the drive that has the seed, or raise AgentError."""
    drives = [disk for disk in disks if disk.content is Content.MEDIA and disk.label == "cidata"]
    if not drives:
        raise AgentError(
            "cannot find this machine's ISO: no drive has the label cidata",
            "attach this machine's ISO. With boot.iso or network boot, attach it as a further drive. "
            "A USB stick needs an exact copy, from dd or Rufus' DD mode",
        )
    if len(drives) > 1:
        names = " and ".join(disk.path for disk in drives)
        raise AgentError(f"cannot choose between the ISOs in {names}", "leave only this machine's ISO attached")
    return drives[0]


def read(folder: Path) -> Seed:
    """Return the seed in a folder.

    Raises:
        AgentError: Its documents are not as they were signed.
        OSError: A document is unreadable.
    """
    with _refused_as("its documents are damaged"):
        signed = media.seed_manifest(folder)
        key = claimed_key(signed)
        manifest = verify(signed, ManifestKind.SEED, key)
        documents = media.read_documents(folder, manifest)
    settings = Settings.parse(manifest.fields.get("installer", ""))
    return Seed(manifest, key, documents, settings, folder / media.TARBALL)


@contextmanager
def _refused_as(reason: str, remedy: str = COPY_AGAIN) -> Iterator[None]:
    """Give the verifier's errors a remedy that works at the installer's console."""
    try:
        yield
    except InstallError as error:
        if error.exit_code is ExitCode.UNKNOWN_FORMAT:
            raise AgentError(error.problem, "use a machine's ISO and a boot.iso of the same build") from error
        raise AgentError(f"cannot use the ISO: {reason}\n  {error.problem}", remedy) from error
