"""Check the files of a build that contain no signature, such as a bill of materials, for `doit verify`."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from nodebake.builder.credentials import certificates, pki
from nodebake.builder.credentials.profiles import admin_owner
from nodebake.builder.site.context import Build
from nodebake.builder.site.ownership import RECORD
from nodebake.builder.sources import records
from nodebake.builder.tasks.steps.admin import schema_document
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import hash_file
from nodebake.protocol.errors import InstallError
from nodebake.protocol.manifest import MAX_BYTES, ManifestKind, Part, verify


class UnsignedFiles:
    """Recognizes a file by its digest: in a signed SHA256SUMS, or among the files that follow from the secret store."""

    def __init__(self, build: Build) -> None:
        self._build = build
        self._intact = f"of the cluster {build.cluster.name}, intact"

    def check(self, path: Path) -> str:
        """Return a description of an intact file.

        Raises:
            BakeError: The file was changed, is unknown, or is a working file without a digest.
            InstallError: The file is a SHA256SUMS that the verifier refuses.
            OSError: The file cannot be read.
        """
        sums = self._build.paths.checksums[0]
        if path.name == sums.name:
            self._listed(path)
            return f"signed list {self._intact}; to check the listed files: sha256sum --check SHA256SUMS"
        sha256 = hash_file(path) if path.is_file() else ""  # a device may have no end
        # A copy of an earlier build has its own list, at most one folder above the file.
        for folder in (*path.absolute().parents[:2], sums.parent):
            with suppress(OSError, InstallError):
                for part in self._listed(folder / sums.name):
                    if part.digest == sha256:
                        return f"{part.name} {self._intact}"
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
            remedy="do not use it. For a file of an earlier build, keep SHA256SUMS with the file",
        )

    def _listed(self, path: Path) -> Sequence[Part]:
        with path.open("rb") as file:
            signed = file.read(MAX_BYTES)
        key = self._build.secrets.signing.public_pem
        return verify(signed, ManifestKind.HANDOVER, key, pki.is_valid_signature).parts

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


def _sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()
