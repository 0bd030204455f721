"""Read the operator's Kubernetes objects (extraObjects).

Only kind, name and namespace are checked here. Any other field may be malformed until
checks/trial_install/charts.py has passed.
"""

import hmac
import re
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from nodebake.builder.formats import kubeyaml
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.model.cluster import ManifestFile
from nodebake.builder.model.resources import ADDON_LABEL
from nodebake.builder.render import kinds, omissions
from nodebake.builder.util.compact_json import Object, canonical_json
from nodebake.builder.util.errors import BakeError, BakeErrors, single_errors
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning
from nodebake.protocol.kubernetes import generated

_API_VERSION = re.compile(r"([a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?/)?v[a-z0-9]{1,30}")
_KIND = re.compile(r"[A-Za-z][A-Za-z0-9]{0,62}")
_NO_PATH_SEGMENT = re.compile(r"[/%]|^\.\.?$")  # as IsValidPathSegmentName of k8s.io/client-go
# The cluster's record of applied objects has at most 1 MiB. During an update it lists the objects of two builds.
_MAX_RECORD_BYTES = 500_000
_ENTRY_BYTES = 64  # of a compressed entry in the record, without its title
# API groups of Kubernetes itself. An unknown kind in one of them is a mistake. In other groups it may come from a CRD.
_OF_K8S_IO = (
    "admissionregistration",
    "apiextensions",
    "apiregistration",
    "authentication",
    "authorization",
    "certificates",
    "coordination",
    "discovery",
    "events",
    "flowcontrol.apiserver",
    "internal.apiserver",
    "networking",
    "node",
    "rbac.authorization",
    "resource",
    "scheduling",
    "storage",
    "storagemigration",
)
OWN_GROUPS = frozenset(
    ("", "apps", "autoscaling", "batch", "extensions", "policy", *(f"{group}.k8s.io" for group in _OF_K8S_IO))
)


def load(files: Iterable[ManifestFile]) -> list[Object]:
    """Return the operator's objects.

    Raises:
        BakeErrors: One error for each mistake, with its location.
    """
    return contents(read(files)[0])


def contents(manifests: Iterable[Manifest]) -> list[Object]:
    """Return the objects as control planes get them."""
    return [_without_addon_label(manifest.content) for manifest in manifests]


def digests(objects: Iterable[Object], key: bytes) -> dict[str, str]:
    """Return title -> keyed digest of each of the operator's objects. The cluster applies an object when it changes.

    Args:
        objects: Those of extraObjects and of the charts' crds/.
        key: 32 secret bytes. Readers of the cluster see the digests, and could otherwise guess a Secret.
    """
    return {kinds.title(item): hmac.digest(key, canonical_json(item), "sha256").hex()[:32] for item in objects}


def _without_addon_label(item: Object) -> Object:
    """Remove the label from a copy of an add-on's object. The copy is not a part of the add-on."""
    labels = item["metadata"].get("labels")
    if not isinstance(labels, dict):
        return item
    labels = {key: value for key, value in labels.items() if key != ADDON_LABEL}
    return {**item, "metadata": {**item["metadata"], "labels": labels}}


def read(files: Iterable[ManifestFile]) -> tuple[list[Manifest], list[BakeWarning]]:
    """Return the objects in the operator's manifests, and warnings that name everything that is left out.

    The objects have their files' default namespaces, and nothing that another cluster has generated.

    Raises:
        BakeErrors: One error for each mistake, with its location.
    """
    pairs, warnings = read_with_files(files)
    return [manifest for manifest, _ in pairs], warnings


def read_with_files(files: Iterable[ManifestFile]) -> tuple[list[tuple[Manifest, ManifestFile]], list[BakeWarning]]:
    """Return the same as read(), but each object together with its file."""
    written, warnings = _parse(files)
    cluster_scoped = kinds.cluster_scoped(manifest.content for manifest, _ in written)
    placed = [(in_namespace(manifest, file.namespace, cluster_scoped), file) for manifest, file in written]
    owners = omissions.Owners([manifest for manifest, _ in placed])
    pairs = [
        (replace(manifest, content=generated.without_generated(manifest.content)), file)
        for manifest, file in placed
        if not owners.creates(manifest.content)
    ]
    # Kubernetes deletes the Secret for a token if its ServiceAccount does not exist yet.
    pairs.sort(key=lambda pair: pair[0].content.get("type") == "kubernetes.io/service-account-token")
    applied = [manifest for manifest, _ in pairs]
    check_size_of_record(applied)
    return pairs, [*warnings, *owners.warnings(), *omissions.replaced_copies(applied)]


def _parse(files: Iterable[ManifestFile]) -> tuple[list[tuple[Manifest, ManifestFile]], list[BakeWarning]]:
    pairs: list[tuple[Manifest, ManifestFile]] = []
    warnings: list[BakeWarning] = []
    mistakes: list[BakeError] = []
    for file in files:
        try:
            manifests, reported = kubeyaml.read(file.path)
            check_shapes(manifests)
        except BakeError as error:
            mistakes += single_errors(error)
            continue
        warnings += reported
        if not manifests:
            text = f"{file.path}: this manifest has no object. If a command writes the file, run that command again. "
            warnings.append(BakeWarning(Kind.IGNORED_FILE, f"{text}Otherwise remove the file", file.path.name))
        pairs += [(manifest, file) for manifest in manifests]
    if mistakes:
        raise BakeErrors(mistakes)
    return pairs, warnings


def last_copies(manifests: Iterable[Manifest]) -> list[Manifest]:
    """Return the objects that a control plane applies: the last one with each title."""
    return list({kinds.title(manifest.content): manifest for manifest in manifests}.values())


def check_size_of_record(manifests: Iterable[Manifest]) -> None:
    """Raise BakeErrors if the cluster cannot record that many applied objects."""
    size = 0
    for count, manifest in enumerate(manifests):
        size += len(kinds.title(manifest.content)) + _ENTRY_BYTES
        if size > _MAX_RECORD_BYTES:
            problem = f"cannot add this object: the cluster's record of applied objects is full after {count} objects"
            raise BakeErrors([BakeError(problem, where=manifest.where, remedy="apply some objects with kubectl")])


def in_namespace(manifest: Manifest, namespace: str | None, cluster_scoped: set[tuple[str, str]]) -> Manifest:
    """Give an object the default namespace, unless it names a namespace, or its kind is known to have none."""
    item = manifest.content
    if namespace is None or item["metadata"].get("namespace") or kinds.group_kind(item) in cluster_scoped:
        return manifest
    return replace(manifest, content={**item, "metadata": {**item["metadata"], "namespace": namespace}})


def check_shapes(manifests: Iterable[Manifest]) -> None:
    """Raise BakeErrors for the documents that cannot be sent to an API server."""
    errors = []
    for manifest in manifests:
        if reason := _shape_error(manifest.content):
            problem = f"cannot apply {_title(manifest.content)[:300]}: {reason}"
            errors.append(BakeError(problem, where=manifest.where, remedy="correct the manifest"))
    if errors:
        raise BakeErrors(errors)


def _shape_error(candidate: Any) -> str | None:
    if not isinstance(candidate, dict):
        return "it must be a mapping"
    for field, pattern in (("apiVersion", _API_VERSION), ("kind", _KIND)):
        value = candidate.get(field)
        if not isinstance(value, str):
            return f"{field} is missing"
        if not pattern.fullmatch(value):
            return f"{field} has an invalid format"
    if candidate["kind"] == "List":
        return "a List must have `items`, and must not be inside another List"
    metadata = candidate.get("metadata")
    if isinstance(metadata, dict) and metadata.get("generateName") and not metadata.get("name"):
        return "server-side apply needs metadata.name instead of generateName"  # also for Helm's hooks
    if not isinstance(metadata, dict) or not isinstance(metadata.get("name"), str):
        return "metadata.name is missing"
    if not isinstance(metadata.get("namespace"), str | None):
        return "metadata.namespace must be a string"
    for field in ("name", "namespace"):  # both are parts of a URL, and must not lead to another endpoint
        if _NO_PATH_SEGMENT.search(metadata.get(field) or ""):
            return f'metadata.{field} must not contain "/" or "%", or be "." or ".."'
    return None


def _title(candidate: Any) -> str:
    if not isinstance(candidate, dict):
        return "this document"
    name = candidate["metadata"].get("name") if isinstance(candidate.get("metadata"), dict) else None
    return f"{candidate.get('kind', 'this object')} {name or 'without a name'}"
