"""Check that artifacts are unchanged, byte for byte, and belong to this cluster: `doit verify FILE ...`.

Everything in a node tarball is signed, and the signature block names the payload's digest. An ISO also has bytes
outside of its tarball, which are built again and compared. A disk image is signed as a whole, and an update bundle
through its manifest. verify_unsigned.py checks the files that contain no signature.
"""

from __future__ import annotations

import filecmp
import hashlib
import json
import re
import struct
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import datetime
from functools import partial
from pathlib import Path

from nodebake.builder.artifacts import payload, seed, tarball, update
from nodebake.builder.artifacts.operating_system import installer
from nodebake.builder.artifacts.operating_system.media import BootFiles
from nodebake.builder.artifacts.tarball import Contents
from nodebake.builder.credentials import passphrases, pki, store
from nodebake.builder.credentials.store import Life
from nodebake.builder.formats import iso, signed_gzip
from nodebake.builder.model.cluster import Arch
from nodebake.builder.tasks.commands.verify_unsigned import UnsignedFiles
from nodebake.builder.tasks.context import Build
from nodebake.builder.tasks.steps.boot_media import BootMedia, boot_files
from nodebake.builder.util import filecopy
from nodebake.builder.util.atomic import disk_errors
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import hash_file
from nodebake.protocol import update_round
from nodebake.protocol.installer_settings import ENCRYPTED_TARBALL, PAYLOAD
from nodebake.protocol.untrusted import InvalidArchive

_COPY_AGAIN = "do not use it. Copy it again, or build it again"
_GZIP = b"\x1f\x8b"
_SQUASHFS = b"hsqs"
_TAR = b"ustar"
_ISO = b"CD001"
_ISO_OFFSET = 16 * iso.BLOCK + 1  # ECMA-119, 8.1.2
_LARGEST_ENCRYPTED = 256 << 20  # bytes


class Verifier:
    """Checks artifacts of one cluster.

    A payload is intact if its digest is in the signature block of a tarball that was checked before, or if the build
    folder has the same payload. A boot.iso must match the last seed that was checked before, or else the last build.
    """

    def __init__(self, build: Build) -> None:
        self._build = build
        self._key = build.secrets.signing.public_pem
        self._payloads = dict(self._built_payloads())  # SHA-256 (hex) -> name
        self._unsigned = UnsignedFiles(build)
        self._boot_digests: dict[Arch, Mapping[str, str]] = {}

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
            with disk_errors(self._build.paths.folder):  # temporary copies are written there
                return self._check(path, start)
        except OSError as error:
            remedy = "check that the media can be read"
            raise BakeError(f"cannot verify this file: {error}", where=path, remedy=remedy) from error
        except InvalidArchive as error:
            raise BakeError(f"cannot verify this file: {error}", where=path, remedy=_COPY_AGAIN) from error

    def _check(self, path: Path, start: bytes) -> str:
        """Check a file according to its first bytes, and return its description."""
        if start.startswith(_GZIP) and path.name != self._build.paths.trust.name:
            return _description(signed_gzip.check(path, partial(store.sign, self._build.secrets)))
        if start.startswith(_SQUASHFS):
            return self._check_payload(path, path)
        if start.startswith(f"{update_round.MEMBER_NAME}\0".encode()):
            return self._bundle_description(update.check(path, self._key)[0])
        if start.startswith(_TAR, 257):
            return _description(self._check_tarball(path, path).about)
        if start.startswith(_ISO, _ISO_OFFSET):
            return self._check_iso(path)
        return self._unsigned.check(path)

    def _built_payloads(self) -> Iterator[tuple[str, str]]:
        """Yield digest and name of the payloads in the build folder."""
        for role, arch in self._build.cluster.payloads:
            if (path := self._build.paths.payload(role, arch)).exists():
                yield payload.read_record(path, "sha256")[0], f"{role}-{arch}"

    def _check_tarball(self, path: Path, where: Path) -> Contents:
        """Check a node tarball, and return its contents.

        Args:
            where: The path that error messages name.
        """
        contents = tarball.check(path, where, self._key)
        self._payloads[contents.payload.sha256] = f"{contents.about['role']}-{contents.about['arch']}"
        return contents

    def _check_payload(self, path: Path, where: Path) -> str:
        """Check a payload, and return its description.

        Args:
            where: The path that error messages name.
        """
        name = self._payloads.get(hash_file(path))
        if name is None:
            raise BakeError(
                "cannot verify this payload: it is damaged, or it is not the one that was built last",
                where=where,
                remedy="name the tarball of a machine first that needs it: doit verify NODE.tar PAYLOAD.img",
            )
        return f"payload {name} of the cluster {self._build.cluster.name}, intact"

    def _check_iso(self, path: Path) -> str:
        """Check a seed ISO, boot.iso, payloads.iso or the ISO of an update, and return its description.

        pycdlib only finds the files. It ignores unused areas, so the whole ISO is compared with one built again.
        """
        extents = iso.read(path).files
        with self._scratch() as folder:
            files = {name: _cut(path, *extents[name], folder / str(number)) for number, name in enumerate(extents)}
            rebuilt = folder / "rebuilt.iso"
            if "node.tar" in files or ENCRYPTED_TARBALL in files:
                return _description(self._check_seed(path, files, rebuilt).about)
            if update.ARCHIVE in files:
                return self._check_bundle_iso(path, files[update.ARCHIVE], rebuilt)
            if iso.EFI_IMAGE in files:
                return self._check_boot_iso(path, files, rebuilt)
            return self._check_payloads_iso(path, files, rebuilt)

    def _check_seed(self, path: Path, files: Mapping[str, Path], rebuilt: Path) -> Contents:
        """Check a seed ISO, and return the contents of its tarball.

        Args:
            files: Path in the ISO -> extracted copy.
            rebuilt: Path of the ISO to compare it with.
        """
        cluster = self._build.cluster
        secrets = self._build.secrets
        node_tarball = files.get("node.tar") or self._decrypted(files[ENCRYPTED_TARBALL], path)
        contents = self._check_tarball(node_tarball, path)
        node = cluster.node(contents.about["node"])
        life = Life(*(datetime.fromisoformat(contents.about[key]) for key in ("generated", "installBy")))
        digests = self._signed_boot_digests(files)
        settings = installer.settings(cluster, node, secrets, contents.sha256, digests) if digests else None
        sign = partial(store.sign, secrets)
        documents = seed.documents(cluster, node, life, sha256=contents.sha256, sign=sign, installer=settings)
        boot = BootFiles.from_extracted(files, digests if node.media == "full" else {})
        if boot is None:
            raise BakeError("cannot verify this ISO: a boot file is changed or missing", where=path, remedy=_COPY_AGAIN)
        if "node.tar" in files or node.name not in secrets.iso_passphrases:
            seed.write({**documents, **boot.contents}, node_tarball, rebuilt, mtime=contents.mtime)
        else:
            image = _separate_payload(files, contents, path) if node.media == "full" else None
            encrypted = seed.encrypted_files(node, secrets, node_tarball, image)
            seed.write_iso({**documents, **boot.contents, **encrypted}, rebuilt, label=seed.LABEL, mtime=contents.mtime)
        _compare(path, rebuilt, path, "the part of this ISO outside of the tarball")
        if digests:
            self._boot_digests[node.arch] = digests
        return contents

    def _decrypted(self, encrypted: Path, where: Path) -> Path:
        """Decrypt the extracted tarball of a seed with a passphrase, and return the path of the plain copy."""
        with encrypted.open("rb") as file:
            content = passphrases.decrypt(file.read(_LARGEST_ENCRYPTED), self._build.secrets.iso_passphrases.values())
        if content is None:
            problem = "cannot decrypt this ISO: it is damaged, from another cluster, or from before doit rekey"
            raise BakeError(problem, where=where, remedy=_COPY_AGAIN)
        plain = encrypted.with_name("node.tar")
        plain.write_bytes(content)
        return plain

    def _signed_boot_digests(self, files: Mapping[str, Path]) -> Mapping[str, str]:
        """Return the digests of a seed's boot files, which may be older than those in the build folder.

        The result is empty if the seed was built without an operating system, or if its signature is invalid.
        """
        listed, signature, valid_for = (
            _beginning(files[name]) if name in files else b"" for name in ("SHA256SUMS", "SHA256SUMS.sig", "valid-for")
        )
        entry = f"{hashlib.sha256(valid_for).hexdigest()}  valid-for".encode()
        if not pki.is_valid_signature(self._key, signature, listed) or entry not in listed.splitlines():
            return {}
        line = re.search("^installer (.*)", valid_for.decode(), re.MULTILINE)
        return json.loads(line[1])["boot_files"] if line else {}

    def _check_boot_iso(self, path: Path, files: Mapping[str, Path], rebuilt: Path) -> str:
        build = self._build
        architectures = BootMedia(build).keys()
        built = [arch for arch in architectures if build.paths.record("os", arch).exists()]
        expected = self._boot_digests or {arch: boot_files(build, arch).digests for arch in built}
        for arch, digests in expected.items():
            if boot := BootFiles.from_extracted(files, digests):
                boot.write_iso(rebuilt)
                _compare(path, rebuilt, path, "the part of this ISO outside of the boot files")
                return f"boot.iso ({arch}) for the cluster {build.cluster.name}, intact"
        raise BakeError(
            "cannot verify this boot.iso: it is damaged, or from another build",
            where=path,
            remedy="name a seed of the same build first: doit verify NODE.iso boot.iso",
        )

    def _check_bundle_iso(self, path: Path, archive: Path, rebuilt: Path) -> str:
        bundle, mtime = update.check(archive, self._key)
        update.write_iso(archive, rebuilt, mtime=mtime)
        _compare(path, rebuilt, path, "the part of this ISO outside of the update bundle")
        return self._bundle_description(bundle)

    def _bundle_description(self, bundle: update_round.UpdateRound) -> str:
        return f"{update_round.title(bundle.generation.number)} of the cluster {self._build.cluster.name}, intact"

    def _check_payloads_iso(self, path: Path, files: Mapping[str, Path], rebuilt: Path) -> str:
        payloads: dict[str, Path] = {}
        for file in files.values():
            head = _beginning(file)
            if head.startswith(_SQUASHFS):
                self._check_payload(file, path)
                payloads[self._payloads[hash_file(file)]] = file
                [mtime] = struct.unpack_from("<I", head, 8)  # the image's time
        if not payloads:
            raise BakeError(
                "cannot verify this ISO: it contains neither a node tarball nor a payload",
                where=path,
                remedy="name an ISO that doit built",
            )
        seed.write_payloads(payloads, rebuilt, sign=partial(store.sign, self._build.secrets), mtime=mtime)
        _compare(path, rebuilt, path, "the part of this ISO outside of the payloads")
        return f"payloads {', '.join(payloads)} of the cluster {self._build.cluster.name}, intact"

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


def _separate_payload(files: Mapping[str, Path], contents: Contents, where: Path) -> Path:
    """Return the payload beside an encrypted tarball, or raise BakeError if the tarball names another payload."""
    if PAYLOAD not in files or hash_file(files[PAYLOAD]) != contents.payload.sha256:
        raise BakeError("cannot verify this ISO: its payload is changed or missing", where=where, remedy=_COPY_AGAIN)
    return files[PAYLOAD]


def _beginning(path: Path) -> bytes:
    """Return the first MiB of a file. An untrusted file may be too large for the memory."""
    with path.open("rb") as file:
        return file.read(1 << 20)


def _cut(path: Path, start: int, length: int, target: Path) -> Path:
    """Copy `length` bytes of a file, from offset `start`, to a new file. Return target."""
    with path.open("rb", buffering=0) as source, target.open("wb") as out:
        source.seek(start)
        filecopy.copy_range(source, out, length)
    return target


def _compare(path: Path, rebuilt: Path, where: Path, part: str) -> None:
    """Raise BakeError if a file differs from the one that was built again.

    Args:
        part: The part that would then differ.
    """
    if not filecmp.cmp(path, rebuilt, shallow=False):
        raise BakeError(
            f"{part} differs from a new build: either the artifact or the cluster file was changed",
            where=where,
            remedy="do not use it unless you know why it differs. Build it again",
        )
