"""Name the Kubernetes objects that an update will delete, for its plan."""

from __future__ import annotations

import io
import json
import tarfile
from collections.abc import Iterator
from pathlib import Path

from ..controller import object_record
from ..host.crypto import decrypt
from ..host.log import printable
from ..kube.client import Api
from ..protocol import paths
from ..protocol.manifest import Manifest
from ..protocol.types import Json
from .bundle import Bundle

_OBJECTS_FOLDER = "etc/nodebake/objects/"  # in the node files


def describe(api: Api, bundle: Bundle, manifest: Manifest, node: str) -> list[str]:
    """Return a line for each applied object that the update does not have.

    Args:
        api: A client that may read the record of applied objects.
        bundle: The update bundle.
        manifest: The round that the cluster will go through first.
        node: Name of this control plane, whose node files have the objects.

    Raises:
        AgentError: The API server has refused the request, or the node files cannot be decrypted.
        OSError: The API server does not answer.
    """
    entries = object_record.get(api).entries
    if not entries:
        return []
    target = manifest.machines[node]
    encrypted = b"".join(bundle.read_blob(manifest.tarballs_blob))[target.offset : target.offset + target.size]
    removed = sorted(object_record.missing_from(_objects_in(decrypt(encrypted, Path(paths.UPDATE_KEY))), entries))
    lines = [f"deleted at the end of the update: {name}" for name in removed if not entries[name].is_kept]
    lines += [f"removed, but kept because it may hold data: {name}" for name in removed if entries[name].is_kept]
    return [printable(line, 500) for line in lines]


def _objects_in(tarball: bytes) -> Iterator[Json]:
    """Yield the Kubernetes objects in a verified node tarball without a payload. Its first member is the node files."""
    with tarfile.open(fileobj=io.BytesIO(tarball), mode="r:") as outer:
        packed = outer.extractfile(outer.getmembers()[0])
        with tarfile.open(fileobj=packed, mode="r:gz") as node_files:
            for member in node_files:
                if member.name.startswith(_OBJECTS_FOLDER) and (content := node_files.extractfile(member)):
                    yield from json.load(content)["items"]
