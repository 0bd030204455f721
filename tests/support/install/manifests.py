"""Signed manifests and archives with small parts."""

import base64
import io
import tempfile
from collections.abc import Iterator, Sequence
from functools import cache
from pathlib import Path

from nodebake.builder.credentials import store
from nodebake.builder.formats import archive
from nodebake.builder.formats.archive import Blob
from nodebake.protocol.artifacts.manifest import Manifest, ManifestKind
from tests.support import samples
from tests.support.builder import artifacts


@cache
def signer() -> store.Secrets:
    """Return secrets for tests that need any signing key."""
    with tempfile.TemporaryDirectory() as folder:
        return artifacts.secrets(Path(folder), samples.ha())


def signed(kind: ManifestKind, blobs: Sequence[Blob], secrets: store.Secrets) -> bytes:
    return store.sign_manifest(secrets, Manifest(kind, secrets.cluster_id, {}, [blob.part for blob in blobs]))


def newer_format(secrets: store.Secrets) -> bytes:
    """Return a correctly signed manifest that needs Nodebake 7.0.0."""
    key_line = signed(ManifestKind.SEED, [], secrets).splitlines(keepends=True)[-2]
    text = b"# nodebake 2 new-kind\n# needs 7.0.0\nanother syntax\n" + key_line
    return text + b"# signature " + base64.b64encode(store.sign(secrets, text)) + b"\n"


def archive_of(signed_manifest: bytes, blobs: Sequence[Blob] = ()) -> bytes:
    out = io.BytesIO()
    archive.write(out, signed_manifest, blobs)
    return out.getvalue()


def each_byte_flipped(data: bytes) -> Iterator[bytes]:
    for position, byte in enumerate(data):
        yield data[:position] + bytes([byte ^ 1]) + data[position + 1 :]
