"""Name the Kubernetes objects and Helm releases that an update will delete, for its plan."""

from __future__ import annotations

import io
import json
import tarfile
from http import HTTPStatus
from pathlib import Path

from ..controller import object_record
from ..controller.charts import ledger, releases
from ..host.crypto import decrypt
from ..host.log import printable
from ..kube.client import Api, ApiError
from ..protocol import paths
from ..protocol.manifest import Manifest
from .bundle import Bundle

_OBJECTS_FOLDER = "etc/nodebake/objects/"  # in the node files
_INVENTORY = paths.INVENTORY.removeprefix("/")


def describe(api: Api, bundle: Bundle, manifest: Manifest, node: str) -> list[str]:
    """Return a line for each applied object and each Helm release that the update does not have.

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
    installed = _installed_releases(api)
    if not entries and not installed:
        return []
    target = manifest.machines[node]
    encrypted = b"".join(bundle.read_blob(manifest.tarballs_blob))[target.offset : target.offset + target.size]
    contents = _desired_state_in(decrypt(encrypted, Path(paths.UPDATE_KEY)))
    inventory = contents.pop(_INVENTORY)
    objects = [item for content in contents.values() for item in json.loads(content)["items"]]
    removed = sorted(object_record.missing_from(objects, entries))
    lines = [f"deleted at the end of the update: {name}" for name in removed if not entries[name].is_kept]
    lines += [f"removed, but kept because it may hold data: {name}" for name in removed if entries[name].is_kept]
    if releases.has_helm(inventory):
        titles = sorted(installed - releases.digests(inventory).keys())
        lines += [f"uninstalled after the update, WITH ITS DATA: the Helm release {title}" for title in titles]
    return [printable(line, 500) for line in lines]


def _installed_releases(api: Api) -> set[str]:
    try:
        return set(ledger.get(api).releases)
    except ApiError as error:
        if error.status != HTTPStatus.FORBIDDEN:  # only a cluster with helmCharts has the permission
            raise
        return set()


def _desired_state_in(tarball: bytes) -> dict[str, bytes]:
    """Return name -> content of the inventory and of the lists of objects.

    Args:
        tarball: A control plane's verified node tarball without a payload. Its first member is the node files.
    """
    with tarfile.open(fileobj=io.BytesIO(tarball), mode="r:") as outer:
        packed = outer.extractfile(outer.getmembers()[0])
        with tarfile.open(fileobj=packed, mode="r:gz") as node_files:
            return {
                member.name: content.read()
                for member in node_files
                if member.name.startswith((_OBJECTS_FOLDER, _INVENTORY)) and (content := node_files.extractfile(member))
            }
