"""Check that artifacts are unchanged, byte for byte, and belong to this cluster: `doit verify FILE ...`.

A manifest covers every byte of an archive and of a disk image. An ISO also has bytes outside of its files, which are
built again and compared. verify_unsigned.py checks the files that contain no manifest.
"""

from __future__ import annotations

import filecmp
import json
import re
import tarfile
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from nodebake.builder.artifacts import disk, node, seed, update
from nodebake.builder.artifacts.operating_system.media import BootFiles
from nodebake.builder.commands.verify_unsigned import UnsignedFiles
from nodebake.builder.credentials import passphrases, pki
from nodebake.builder.formats import iso
from nodebake.builder.site.context import Build
from nodebake.builder.tasks.steps.boot_media import BootMedia, boot_files
from nodebake.builder.util import filecopy
from nodebake.builder.util.atomic import disk_errors
from nodebake.builder.util.errors import BakeError, reported_for
from nodebake.builder.util.hashing import hash_file
from nodebake.protocol import media, update_round
from nodebake.protocol.archive import BadPartError
from nodebake.protocol.manifest import FILE_NAME, ManifestKind, Part, verify
from nodebake.protocol.payload import VOLUME_ARCHIVE
from nodebake.protocol.untrusted import InvalidArchive

_COPY_AGAIN = "do not use it. Copy it again, or build it again"
_GZIP = b"\x1f\x8b"
_TAR = b"ustar"
_ISO = b"CD001"
_ISO_OFFSET = 16 * iso.BLOCK + 1  # ECMA-119, 8.1.2
_LARGEST_ENCRYPTED = 256 << 20  # bytes
_BLOB_NAME = re.compile("[0-9a-f]{64}")
_PLAIN_PATH = re.compile(r"(\w[\w.-]*/){0,2}\w[\w.-]*")  # cannot leave a folder


class Verifier:
    """Checks artifacts of one cluster.

    A blob for a payload server must be in SHA256SUMS, or in the manifest of a file that was checked before. A boot.iso
    must match the last seed that was checked before, or else the last build.
    """

    def __init__(self, build: Build) -> None:
        self._build = build
        self._key = build.secrets.signing.public_pem
        self._intact = f"of the cluster {build.cluster.name}, intact"
        self._parts: dict[str, Part] = {}  # by digest
        self._unsigned = UnsignedFiles(build)
        self._boot_parts: dict[str, Sequence[Part]] = {}

    def verify(self, path: Path) -> str:
        """Return a description of an intact artifact.

        Raises:
            BakeError: If it was changed, if it belongs to another cluster, or if it is not an artifact.
        """
        try:
            start = _beginning(path)
        except OSError as error:
            remedy = "check the path and your permissions"
            raise BakeError(f"cannot read this file: {error.strerror}", where=path, remedy=remedy) from error
        try:
            with reported_for(path, _COPY_AGAIN), disk_errors(self._build.paths.folder):  # for temporary copies
                return self._check(path, start)
        except OSError as error:
            remedy = "check that the media can be read"
            raise BakeError(f"cannot verify this file: {error}", where=path, remedy=remedy) from error
        except InvalidArchive as error:
            raise BakeError(f"cannot verify this file: {error}", where=path, remedy=_COPY_AGAIN) from error

    def _check(self, path: Path, start: bytes) -> str:
        """Check a file according to its first bytes, and return its description."""
        if _BLOB_NAME.fullmatch(path.name):  # it may be a tar or gzip file too
            return self._check_blob(path)
        if start.startswith(_GZIP) and path.name != self._build.paths.trust.name:
            return _description(json.loads(disk.check(path, self._key).fields["machine"]))
        if start.startswith(_TAR, 257):
            first_line = start[tarfile.BLOCKSIZE :].partition(b"\n")[0]
            kinds = (kind for kind in (ManifestKind.VOLUME, ManifestKind.UPDATE) if first_line.endswith(kind.encode()))
            return self._check_archive(path, next(kinds, ManifestKind.MACHINE))
        if start.startswith(_ISO, _ISO_OFFSET):
            return self._check_iso(path)
        return self._unsigned.check(path)

    def _check_blob(self, path: Path) -> str:
        if hash_file(path) != path.name:
            raise InvalidArchive("it is damaged: its SHA-256 differs from its name")
        part = self._parts.get(path.name)
        return f"{part.name} {self._intact}" if part else self._unsigned.check(path)

    def _check_archive(self, path: Path, kind: ManifestKind) -> str:
        manifest, _ = media.check_archive(path, kind, self._key, pki.is_valid_signature)
        self._parts |= {part.digest: part for part in manifest.parts}
        if kind is ManifestKind.VOLUME:
            return f"payloads {self._intact}"
        if kind is ManifestKind.UPDATE:
            return f"{update_round.title(update_round.UpdateRound.of(manifest).generation.number)} {self._intact}"
        return _description(node.read(path, self._build.secrets).packed.about())

    def _check_iso(self, path: Path) -> str:
        """Check a seed ISO, boot.iso, payloads.iso or the ISO of an update, and return its description.

        pycdlib only finds the files. It ignores unused areas, so the whole ISO is compared with one built again.
        """
        volume = iso.read(path)
        with self._scratch() as folder:
            for name in filter(_PLAIN_PATH.fullmatch, volume.files):
                _cut(path, *volume.files[name], folder / name)
            rebuilt = folder / ".rebuilt.iso"
            if FILE_NAME in volume.files:
                description = self._check_seed(folder, rebuilt, volume.mtime)
            elif update.ARCHIVE in volume.files:
                description = self._check_archive(folder / update.ARCHIVE, ManifestKind.UPDATE)
                update.write_iso(folder / update.ARCHIVE, rebuilt, mtime=volume.mtime)
            elif VOLUME_ARCHIVE in volume.files:
                archive = folder / VOLUME_ARCHIVE
                description = self._check_archive(archive, ManifestKind.VOLUME)
                seed.write_iso({VOLUME_ARCHIVE: archive}, rebuilt, label=seed.PAYLOAD_LABEL, mtime=volume.mtime)
            elif iso.EFI_IMAGE in volume.files:
                description = self._check_boot_iso(path, folder, rebuilt)
            else:
                raise InvalidArchive("it is an ISO without a manifest, so it is damaged or not from Nodebake")
            if not filecmp.cmp(path, rebuilt, shallow=False):
                raise InvalidArchive("the part of this ISO outside the signed files was changed")
        return description

    def _check_seed(self, folder: Path, rebuilt: Path, mtime: int) -> str:
        """Check the extracted files of a seed, write its ISO again, and return its description."""
        secrets = self._build.secrets
        signed = media.seed_manifest(folder)
        manifest = verify(signed, ManifestKind.SEED, self._key, pki.is_valid_signature)
        contents: dict[str, seed.Content] = {FILE_NAME: signed, **media.read_documents(folder, manifest)}
        boot_parts = [part for part in manifest.parts if part.name not in contents]
        if manifest.fields["media"] == "full":
            contents |= BootFiles.from_folder(folder, boot_parts).contents
        tarball = folder / media.TARBALL
        encrypted = folder / media.ENCRYPTED_TARBALL
        volume = None
        if encrypted.exists():
            tarball.write_bytes(self._decrypted(encrypted))
            if manifest.fields["media"] == "full":
                contents[VOLUME_ARCHIVE] = volume = folder / VOLUME_ARCHIVE
        machine = media.check_tarball(manifest, tarball, volume, self._key, pki.is_valid_signature)
        verified = node.read(tarball, secrets)
        about = verified.packed.about()
        owner = self._build.cluster.node(about["node"])  # refuses the ISO of a removed machine
        if encrypted.exists() and owner.name in secrets.iso_passphrases:
            contents |= seed.encrypted_files(owner, secrets, verified.thin())
        else:
            contents[media.TARBALL] = tarball
        seed.write_iso(contents, rebuilt, label=seed.LABEL, mtime=mtime)
        self._parts |= {part.digest: part for part in machine.parts}
        if boot_parts:
            self._boot_parts[about["arch"]] = boot_parts
        return _description(about)

    def _decrypted(self, encrypted: Path) -> bytes:
        with encrypted.open("rb") as file:
            content = passphrases.decrypt(file.read(_LARGEST_ENCRYPTED), self._build.secrets.iso_passphrases.values())
        if content is None:
            raise InvalidArchive(f"cannot decrypt {encrypted.name}: it is damaged, or from before doit rekey")
        return content

    def _check_boot_iso(self, path: Path, folder: Path, rebuilt: Path) -> str:
        build = self._build
        architectures = BootMedia(build).keys()
        built = [arch for arch in architectures if build.paths.record("os", arch).exists()]
        expected = self._boot_parts or {arch: boot_files(build, arch).parts for arch in built}
        for arch, parts in expected.items():
            with suppress(BadPartError):
                BootFiles.from_folder(folder, parts).write_iso(rebuilt)
                return f"boot.iso ({arch}) for the cluster {build.cluster.name}, intact"
        raise BakeError(
            "cannot verify this boot.iso: it is damaged, or from another build",
            where=path,
            remedy="name a seed of the same build first: doit verify NODE.iso boot.iso",
        )

    @contextmanager
    def _scratch(self) -> Iterator[Path]:
        """Create a temporary folder, readable only by its owner, because the copies contain secrets.

        It lies in the build folder, so that a file system with reflinks can share the copied bytes.
        """
        self._build.paths.folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=".verify-", dir=self._build.paths.folder) as folder:
            yield Path(folder)


def _description(about: Mapping[str, str]) -> str:
    created, install_by = (about[key][:10] for key in ("generated", "installBy"))
    machine = f"{about['node']} ({about['role']}, {about['arch']}) of the cluster {about['cluster']}"
    return f"{machine}, intact; keys created {created}, install by {install_by}"


def _beginning(path: Path) -> bytes:
    """Return the first MiB of a file. An untrusted file may be too large for the memory."""
    with path.open("rb") as file:
        return file.read(1 << 20)


def _cut(path: Path, start: int, length: int, target: Path) -> None:
    """Copy `length` bytes of a file, from offset `start`, to a new file."""
    target.parent.mkdir(parents=True, exist_ok=True)
    with path.open("rb", buffering=0) as source, target.open("wb") as out:
        source.seek(start)
        filecopy.copy_range(source, out, length)
