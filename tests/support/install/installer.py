"""Seeds for tests of the installer. Their payload is fake, because the installer only verifies and copies it."""

from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

from nodebake.builder.artifacts import seed
from nodebake.builder.credentials import store
from nodebake.builder.formats.archive import Blob
from nodebake.builder.model.cluster import Cluster, Node
from nodebake.protocol.artifacts.manifest import ManifestKind, Part
from nodebake.protocol.artifacts.payload import NODE_FILES
from tests.support.install import manifests

LIFE = store.Life(datetime.now(UTC) - timedelta(days=1), datetime.now(UTC) + timedelta(days=1))


def seed_documents(
    cluster: Cluster, node: Node, secrets: store.Secrets, boot: Sequence[Part], tarball: Path
) -> dict[str, bytes]:
    """Write a machine's signed tarball, and return the documents that belong to that tarball."""
    blobs = [Blob.of(name, node.name.encode() * 100_000) for name in (NODE_FILES, "layers/fake.img")]
    signed = manifests.signed(ManifestKind.MACHINE, blobs, secrets)
    tarball.write_bytes(manifests.archive_of(signed, blobs if node.media == "full" else blobs[:1]))
    valid_now = replace(secrets, later={node.name: LIFE})
    return seed.documents(cluster, node, valid_now, sha256=blobs[0].part.digest, boot=boot)
