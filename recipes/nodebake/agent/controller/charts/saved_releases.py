"""Read the Helm releases among a namespace's saved objects, and bring their records back without running Helm.

A saved record is as trustworthy as it was in the cluster: only administrators can write one with REVISION_LABEL
(records.py), and the saved objects are authenticated. Any editor of the namespace can have written the other records.
"""

from __future__ import annotations

import base64
from collections import defaultdict
from collections.abc import Container, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from http import HTTPStatus

from nodebake.protocol.errors import AgentError
from nodebake.protocol.kubernetes.helm_records import REVISION_LABEL
from nodebake.protocol.types import Json

from ...host.log import printable
from ...kube.client import METADATA, METADATA_LIST, Api, get_object, try_call
from .. import inventory_configmap
from . import leftovers, managed_releases, releases
from .managed_releases import Outcome
from .records import HelmError, ReleaseRecords, is_gone, stamp_of
from .state import is_rolled_back, update_command
from .stored_release import Revision, StoredRelease, chart_of, titles_of

_UNKNOWN_ENTRY = "restored"  # in place of a digest. No entry of the cluster file has this one


@dataclass(frozen=True)
class SavedRelease:
    """A Helm release as it was saved.

    Attributes:
        name: The release's name, without the namespace.
        chart: The name of the chart, or "" if the record cannot be parsed.
        version: The version of the chart, or "".
        revision: The number of the last revision.
        status: Helm's status of that revision. Unless it is "deployed", the objects may be those of two revisions.
        objects: The manifest of the last deployed revision, or else of the last revision, without hooks. Each object
            has a namespace, even if its kind has none. Empty if the record cannot be parsed.
        is_trusted: Whether only Nodebake and administrators can have written the records.
        digest: The HelmRelease.digest that the last revision stands for, or "" if it is unknown.
        records: The saved Secrets, the oldest first.
    """

    name: str
    chart: str
    version: str
    revision: int
    status: str
    objects: Sequence[Json] = field(repr=False)
    is_trusted: bool
    digest: str
    records: Sequence[Json] = field(repr=False)


def is_record(item: Json) -> bool:
    """Return whether an object is a record of Helm. A restore leaves these objects to adopt()."""
    labels = item["metadata"].get("labels") or {}
    is_secret = (item["apiVersion"], item["kind"]) == ("v1", "Secret")
    is_complete = labels.get("name") and labels.get("status") and labels.get("version", "").isdecimal()
    return bool(is_secret and labels.get("owner") == "helm" and is_complete)


def describe_saved(items: Iterable[Json]) -> list[SavedRelease]:
    """Return the releases among the saved objects of one namespace, sorted by name, except uninstalled ones. No I/O."""
    by_name = defaultdict(list)
    for item in sorted(filter(is_record, items), key=lambda item: int(item["metadata"]["labels"]["version"])):
        by_name[item["metadata"]["labels"]["name"]].append(item)
    return [
        _describe(name, records)
        for name, records in sorted(by_name.items())
        if not is_gone([item["metadata"] for item in records])
    ]


def require_trusted(managed: Container[str], namespace: str, saved_releases: Iterable[SavedRelease]) -> None:
    """Raise AgentError if a tenant may have written the saved records of a managed release NAMESPACE/NAME."""
    for saved in saved_releases:
        title = f"{namespace}/{saved.name}"
        if title in managed and not saved.is_trusted:
            raise AgentError(
                f"cannot restore the Helm release {title}: a user of the namespace may have written its saved records",
                "Choose a restore point after Nodebake has installed or adopted the release, and add it with --copy",
            )


def adopt(api: Api, namespace: str, items: Iterable[Json]) -> list[str]:
    """Make the saved records the only ones of their releases, and let Nodebake manage these releases as before.

    No hook runs. Only a confirmed plan upgrades a release that differs from the target. The function can be repeated.

    Args:
        api: A client that may do everything, and whose user may write Nodebake's ConfigMaps.
        namespace: The namespace, which exists.
        items: Its saved objects.

    Returns:
        Lines for the operator.

    Raises:
        AgentError: Helm is running, or the API server refuses a request.
        OSError: The API server does not answer.
    """
    managed = managed_releases.get(api).releases
    saved_releases = describe_saved(items)
    require_trusted(managed, namespace, saved_releases)
    lines = []
    for saved in saved_releases:
        title = f"{namespace}/{saved.name}"
        if title in managed:
            # ManagedReleases comes first. Otherwise the controller might stamp a saved record with a later entry.
            managed_releases.set_outcome(api, title, Outcome(saved.digest or _UNKNOWN_ENTRY))
            with suppress(HelmError):  # the restore replaces a record that cannot be parsed
                before = StoredRelease(api, title)
                leftovers.record(api, before, before.objects.values(), titles_of(saved.objects))
        _replace_records(ReleaseRecords(api, namespace, saved.name), saved.records)
        lines.append(f"Helm release {title}: revision {saved.revision}, chart {saved.chart} {saved.version}")
        if title in managed:
            lines += _next_step(api, title, saved)
    return lines


def _describe(name: str, records: Sequence[Json]) -> SavedRelease:
    last = records[-1]["metadata"]
    deployed = [item for item in records if item["metadata"]["labels"]["status"] == "deployed"]
    current = (deployed or records)[-1]
    packed = base64.b64decode(current.get("data", {}).get("release", "")).decode(errors="replace")
    objects = []
    with suppress(HelmError):
        objects = Revision(last["namespace"], current["metadata"]["name"], packed).objects
    chart = chart_of(packed)
    return SavedRelease(
        name=name,
        chart=printable(chart["chart"], 100),
        version=printable(chart["chart_version"], 100),
        revision=int(last["labels"]["version"]),
        status=last["labels"]["status"],
        objects=objects,
        is_trusted=all(REVISION_LABEL in item["metadata"]["labels"] for item in records),
        digest=stamp_of(last).get("digest", ""),
        records=records,
    )


def _replace_records(records: ReleaseRecords, saved: Sequence[Json]) -> None:
    """Write the saved records, the newest first, and then delete the others. So a release is never without records."""
    for item in reversed(saved):
        metadata = {key: item["metadata"].get(key) for key in ("name", "labels", "annotations")}
        secret = {"metadata": metadata, "type": item.get("type"), "data": item.get("data")}
        path = f"{records.path}/{metadata['name']}"
        if get_object(records.api, path, METADATA):
            records.api.call("PUT", path, secret, accept=METADATA)
        else:
            records.api.call("POST", records.path, secret, accept=METADATA)
    listed = records.api.items(records.path, accept=METADATA_LIST, labelSelector=f"owner=helm,name={records.name}")
    for name in {item["metadata"]["name"] for item in listed} - {item["metadata"]["name"] for item in saved}:
        try_call(records.api, "DELETE", f"{records.path}/{name}", tolerated=(HTTPStatus.NOT_FOUND,))


def _next_step(api: Api, title: str, saved: SavedRelease) -> list[str]:
    """Return a line if the restored release is not that of the target."""
    record = inventory_configmap.get(api)
    if not (record and record.deployed) or releases.digests(record.deployed.document).get(title) in (
        None,
        saved.digest,
    ):
        return []
    verb = "differs" if saved.digest else "may differ"
    command = update_command(is_rolled_back=is_rolled_back(api))
    return [f"The Helm release {title} {verb} from the cluster file, and stays as it is. To upgrade it: {command}"]
