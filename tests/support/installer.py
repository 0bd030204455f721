"""Seeds for tests of the installer. Their payload is fake, because the installer only verifies and copies it."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

from nodebake.builder.artifacts import seed
from nodebake.builder.artifacts.operating_system import installer
from nodebake.builder.credentials import store
from nodebake.builder.formats import signed_tarball
from nodebake.builder.model.cluster import Cluster, Node

LIFE = store.Life(datetime.now(UTC) - timedelta(days=1), datetime.now(UTC) + timedelta(days=1))


def seed_documents(
    cluster: Cluster, node: Node, secrets: store.Secrets, boot_files: Mapping[str, str], tarball: Path
) -> dict[str, bytes]:
    """Write a machine's signed tarball, and return the documents that belong to that tarball."""
    sign = partial(store.sign, secrets)
    content = node.name.encode() * 100_000
    sha256 = hashlib.sha256(content).hexdigest()
    payload = tarball.with_suffix(".img")
    payload.write_bytes(content)
    block = signed_tarball.signature_block(
        signed_tarball.Payload(len(content), sha256, sha256[:16]),
        signed_tarball.NodeFiles(len(content), sha256, 1),
        secrets.signing.public_pem,
        sign,
    )
    signed_tarball.write(block, content, tarball, mtime=1, payload=payload)
    settings = installer.settings(cluster, node, secrets, sha256, boot_files)
    return seed.documents(cluster, node, LIFE, sha256=sha256, sign=sign, installer=settings)
