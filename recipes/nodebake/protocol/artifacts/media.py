"""Check whole files of installation media. .github/AUDITING.md has the fields of a seed's manifest."""

from __future__ import annotations

import os
from collections.abc import Collection
from pathlib import Path

from .archive import Archive, BadPartError, header, read_manifest, read_part
from .manifest import FILE_NAME, MAX_BYTES, Manifest, ManifestKind, Part, SignatureCheck, check_with_openssl, verify

TARBALL = "node.tar"
ENCRYPTED_TARBALL = "node.tar.age"  # in its place on a seed with a passphrase. It is thin, so it fits into memory
GRUB_VARIABLES = "nodebake.grubenv"  # for overlays/media-grub.cfg, because GRUB cannot read a manifest
CLOUD_INIT_DOCUMENTS = ("user-data", "meta-data", "network-config")
DOCUMENTS = (*CLOUD_INIT_DOCUMENTS, "first-boot", GRUB_VARIABLES)  # all other parts of a seed are boot files


def seed_manifest(folder: Path) -> bytes:
    """Return the unverified manifest of the seed in a folder, or raise BadPartError."""
    with _regular_file(folder, FILE_NAME).open("rb") as file:
        return file.read(MAX_BYTES)


def read_documents(folder: Path, seed: Manifest) -> dict[str, bytes]:
    """Return the verified documents of a seed by name, or raise BadPartError."""
    documents = {}
    for part in seed.parts:
        if part.name in DOCUMENTS:
            with _file_of(folder, part).open("rb") as file:
                documents[part.name] = b"".join(read_part(file, part))
    return documents


def check_file(folder: Path, part: Part) -> None:
    """Raise BadPartError unless a folder has this part as a file."""
    with _file_of(folder, part).open("rb") as file:
        for _ in read_part(file, part):
            pass


def check_archive(
    path: Path, kind: ManifestKind, key: bytes, is_valid: SignatureCheck = check_with_openssl
) -> tuple[Manifest, Collection[Part]]:
    """Check every byte of an archive. Return its manifest, and its parts: all, except in a thin node tarball.

    Raises:
        InstallError: The archive is not as it was built with this key.
    """
    with path.open("rb") as file:
        signed = read_manifest(file)
        manifest = verify(signed, kind, key, is_valid)
        archive = Archive(file, manifest)
        first_header = header(FILE_NAME, len(signed))
        file.seek(0)
        if file.read(len(first_header)) != first_header or file.seek(0, os.SEEK_END) != archive.end:
            raise BadPartError("the file", "it has unexpected data before or after the archive")
        is_thin = kind is ManifestKind.MACHINE and len(archive.carried) == 1
        for part in manifest.parts[:1] if is_thin else manifest.parts:
            archive.check(part)
    return manifest, archive.carried


def check_tarball(seed: Manifest, tarball: Path, volume: Path | None, key: bytes) -> None:
    """Check the node tarball of a seed.

    Args:
        volume: The archive with the payload, if the seed has that archive.

    Raises:
        InstallError: An archive is damaged, incomplete, or from another seed.
    """
    machine, carried = check_archive(tarball, ManifestKind.MACHINE, key)
    if machine.parts[0].digest != seed.fields["node-files"]:
        raise BadPartError(TARBALL, "it belongs to another machine, or to another build")
    if volume:
        carried = {*carried, *check_archive(volume, ManifestKind.VOLUME, key)[1]}
    expected = machine.parts if seed.fields["media"] == "full" else machine.parts[:1]
    if missing := [part for part in expected if part not in carried]:
        raise BadPartError(missing[0].name, "it is missing from the ISO")
    if surplus := [part for part in carried if part not in expected]:
        raise BadPartError(surplus[0].name, "it does not belong on this ISO")


def _regular_file(folder: Path, name: str) -> Path:
    path = folder / name
    if path.is_symlink() or not path.is_file():  # a pipe or a device on an untrusted volume could block forever
        raise BadPartError(name, "the file is missing")
    return path


def _file_of(folder: Path, part: Part) -> Path:
    path = _regular_file(folder, part.name)
    if path.stat().st_size != part.size:
        raise BadPartError(part.name, f"it is damaged: it does not have the signed size of {part.size} bytes")
    return path
