"""Check the files of a build that contain no signature, such as a bill of materials, for `doit verify`."""

from __future__ import annotations

import hashlib
import re
from functools import cached_property
from pathlib import Path

from nodebake.builder.credentials import certificates, pki
from nodebake.builder.credentials.profiles import admin_owner
from nodebake.builder.sources import records
from nodebake.builder.tasks import handover
from nodebake.builder.tasks.context import Build
from nodebake.builder.tasks.ownership import RECORD
from nodebake.builder.tasks.steps.admin import schema_document
from nodebake.builder.util.errors import BakeError

_LARGEST = 64 << 20  # bytes that are read of an untrusted file
_LIST = re.compile(rb"(?:[0-9a-f]{64}  [!-~]+\n)+")  # the same key signs other formats too


class UnsignedFiles:
    """Recognizes a file by its digest: in a signed SHA256SUMS, or among the files that follow from the secret store."""

    def __init__(self, build: Build) -> None:
        self._build = build
        self._intact = f"of the cluster {build.cluster.name}, intact"

    def check(self, path: Path) -> str:
        """Return a description of an intact file.

        Raises:
            BakeError: The file was changed, is unknown, or is a working file without a digest.
            OSError: The file cannot be read.
        """
        sums, signature, _ = self._build.paths.checksums
        if path.name in (sums.name, signature.name):
            return self._check_list(path)
        sha256 = _sha256(_read(path))
        # A copy of an earlier build has its own list, at most one folder above the file.
        for folder in (*path.absolute().parents[:2], sums.parent):
            for name, listed in self._signed_list(folder).items():
                if listed == sha256:
                    return f"{name} {self._intact}"
        if sha256 in self._known:
            return self._known[sha256]
        if self._is_working_file(path):
            raise BakeError(
                "cannot verify this file: it is a working file of the build or the lab, and has no digest",
                where=path,
                remedy="do not hand it over",
            )
        raise BakeError(
            "cannot verify this file: it was changed, is out of date, or is not from a build of this cluster",
            where=path,
            remedy="do not use it. For a file of an earlier build, keep SHA256SUMS and SHA256SUMS.sig with the file",
        )

    def _check_list(self, path: Path) -> str:
        if not self._signed_list(path.parent):
            raise BakeError(
                "cannot verify SHA256SUMS with SHA256SUMS.sig: one is missing, changed or from another cluster",
                where=path,
                remedy="copy both files from the build host again, into the same folder",
            )
        return f"signed list {self._intact}; to check the listed files: sha256sum --check SHA256SUMS"

    def _signed_list(self, folder: Path) -> dict[str, str]:
        """Return path -> SHA-256 (hex) from a folder's SHA256SUMS. It is empty unless this cluster has signed one."""
        try:
            text, signature = (_read(folder / path.name) for path in self._build.paths.checksums[:2])
        except OSError:
            return {}
        is_signed = pki.is_valid_signature(self._build.secrets.signing.public_pem, signature, text)
        return handover.parse(text.decode()) if is_signed and _LIST.fullmatch(text) else {}

    @cached_property
    def _known(self) -> dict[str, str]:
        """SHA-256 (hex) -> description, for the files that SHA256SUMS does not list."""
        build = self._build
        recorded = build.record_digests.section(records.SECTION)
        descriptions = {sha256: f"working file {name} {self._intact}" for name, sha256 in recorded.items()}
        descriptions[_sha256(build.secrets.signing.public_pem)] = f"public signing key {self._intact}"
        descriptions[_sha256(schema_document())] = "JSON Schema of the cluster file, intact"
        owners = {owner for owner, _ in build.secrets.leaf_keys}
        for name in build.cluster.admins:
            if admin_owner(name) in owners:  # a new administrator has no key until the next build
                kubeconfig = certificates.admin_conf(build.cluster, build.secrets, name)
                descriptions[_sha256(kubeconfig)] = f"kubeconfig of {name} {self._intact}; do not hand it over"
        return descriptions

    def _is_working_file(self, path: Path) -> bool:
        folder = self._build.paths.folder.resolve()
        real = path.resolve()
        is_state = real.parent == folder and (real.name == RECORD or real.name.startswith("."))
        return is_state or real.is_relative_to(folder / "lab")


def _read(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(_LARGEST)


def _sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()
