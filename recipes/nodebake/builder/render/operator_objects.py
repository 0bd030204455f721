"""Read and validate the operator's Kubernetes objects (extraObjects).

The build host validates them strictly against Kubernetes' schemas. Otherwise a mistyped field would be found only when
the offline cluster runs.
"""

from __future__ import annotations

import hmac
import json
import re
from collections.abc import Iterable
from dataclasses import replace
from functools import lru_cache
from importlib import resources
from typing import Any

from nodebake.builder.formats import kubeyaml
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.model.cluster import ManifestFile
from nodebake.builder.model.kubernetes import MinorVersion
from nodebake.builder.model.resources import ADDON_LABEL
from nodebake.builder.render import kinds
from nodebake.builder.util.compact_json import Object, canonical_json
from nodebake.builder.util.errors import BakeError, BakeErrors
from nodebake.builder.util.warnings import BakeWarning

_API_VERSION = re.compile(r"([a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?/)?v[a-z0-9]{1,30}")
_KIND = re.compile(r"[A-Za-z][A-Za-z0-9]{0,62}")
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


def schema_error(candidate: Object, kubernetes: MinorVersion) -> str | None:
    """Return why Kubernetes would reject this object, or None. Objects of other API groups (CRDs) are not checked.

    Args:
        candidate: An object with a valid apiVersion and kind.
        kubernetes: The version whose schemas are used.
    """
    group = candidate["apiVersion"].rpartition("/")[0]
    return _schema_error(json.dumps(candidate), kubernetes.name) if group in OWN_GROUPS else None


@lru_cache(maxsize=1024)
def _schema_error(text: str, schemas: str) -> str | None:
    """Validate an object in JSON. The result is kept, because each control plane's node files contain the object."""
    import kubernetes_validate  # slow to import, and only builds need it

    candidate = json.loads(text)
    try:
        kubernetes_validate.validate(candidate, schemas, strict=True)
    except kubernetes_validate.SchemaNotFoundError:
        return f"there is no kind {candidate['kind']} in {candidate['apiVersion']}"
    except kubernetes_validate.ValidationError as error:
        path = ".".join(str(part) for part in error.path)
        reason = _without_value(error)
        return f"{path}: {reason}" if path else reason
    return None


def stable_kinds(kubernetes: MinorVersion) -> set[tuple[str, str]]:
    """Return API version and kind of Kubernetes' own kinds. Alpha and beta versions are off by default."""
    folder = resources.files("kubernetes_validate") / "kubernetes-json-schema" / f"v{kubernetes.name}.0-local-strict"
    schemas = json.loads((folder / "_definitions.json").read_bytes())["$defs"]
    return {
        (f"{entry['group']}/{entry['version']}".removeprefix("/"), entry["kind"])
        for schema in schemas.values()
        if "metadata" in schema.get("properties", ())  # each group also has DeleteOptions and WatchEvent
        for entry in schema.get("x-kubernetes-group-version-kind", ())
        if re.fullmatch(r"v\d+", entry["version"])
    }


def _without_value(error: Any) -> str:
    """Describe an error of jsonschema. Most of its own messages quote the value, which may be secret."""
    if error.validator in ("additionalProperties", "required"):  # these messages have only names of fields
        return str(error.message)
    if error.validator == "enum":
        return f"must be one of {', '.join(map(str, error.validator_value))}"
    types: list[str] = []
    for schema in error.validator_value if error.validator == "oneOf" else [error.schema]:
        expected = schema.get("type", [])
        types += [expected] if isinstance(expected, str) else expected
    names = " or ".join(name for name in types if name != "null")
    return f"must be of type {names}" if names else "has an invalid value"


def load(files: Iterable[ManifestFile], kubernetes: MinorVersion) -> list[Object]:
    """Return the operator's objects.

    Raises:
        BakeErrors: One error for each mistake, with its location.
    """
    return [_without_addon_label(manifest.content) for manifest in read(files, kubernetes)[0]]


def digests(files: Iterable[ManifestFile], kubernetes: MinorVersion, key: bytes) -> dict[str, str]:
    """Return title -> keyed digest of each of the operator's objects. The cluster applies an object when it changes.

    Args:
        files: The operator's manifests.
        kubernetes: The version whose schemas the objects must follow.
        key: 32 secret bytes. Readers of the cluster see the digests, and could otherwise guess a Secret.

    Raises:
        BakeErrors: One error for each mistake, with its location.
    """
    objects = load(files, kubernetes)
    return {kinds.title(item): hmac.digest(key, canonical_json(item), "sha256").hex()[:32] for item in objects}


def _without_addon_label(item: Object) -> Object:
    """Remove the label from a copy of an add-on's object. The copy is not a part of the add-on."""
    labels = item["metadata"].get("labels")
    if not isinstance(labels, dict):
        return item
    labels = {key: value for key, value in labels.items() if key != ADDON_LABEL}
    return {**item, "metadata": {**item["metadata"], "labels": labels}}


def read(files: Iterable[ManifestFile], kubernetes: MinorVersion) -> tuple[list[Manifest], list[BakeWarning]]:
    """Return the objects in the operator's manifests, with their files' default namespaces, and warnings.

    Raises:
        BakeErrors: One error for each mistake, with its location.
    """
    valid_manifests: list[tuple[Manifest, str | None]] = []  # each with its default namespace
    warnings: list[BakeWarning] = []
    mistakes: list[BakeError] = []
    for file in files:
        try:
            manifests, reported = kubeyaml.read(file.path)
        except BakeError as error:
            mistakes.append(error)
            continue
        warnings += reported
        for manifest in manifests:
            candidate = manifest.content
            reason = _shape_error(candidate) or schema_error(candidate, kubernetes) or kinds.definition_error(candidate)
            if reason is None:
                valid_manifests.append((manifest, file.namespace))
            else:
                mistakes.append(
                    BakeError(
                        f"{_title(candidate)[:300]} is not valid in Kubernetes {kubernetes.name}: {reason[:1000]}",
                        where=manifest.where,
                        remedy="correct the manifest",
                    )
                )
    if mistakes:
        raise BakeErrors(mistakes)
    cluster_scoped = kinds.cluster_scoped(manifest.content for manifest, _ in valid_manifests)
    placed = [_in_namespace(manifest, namespace, cluster_scoped) for manifest, namespace in valid_manifests]
    _check_size_of_record(placed)
    return placed, warnings


def _check_size_of_record(manifests: Iterable[Manifest]) -> None:
    size = 0
    for count, manifest in enumerate(manifests):
        size += len(kinds.title(manifest.content)) + _ENTRY_BYTES
        if size > _MAX_RECORD_BYTES:
            problem = f"cannot add this object: the cluster's record of applied objects is full after {count} objects"
            raise BakeErrors([BakeError(problem, where=manifest.where, remedy="apply some objects with kubectl")])


def _in_namespace(manifest: Manifest, namespace: str | None, cluster_scoped: set[tuple[str, str]]) -> Manifest:
    """Give an object the default namespace, unless it names a namespace, or its kind is known to have none."""
    item = manifest.content
    if namespace is None or item["metadata"].get("namespace") or kinds.group_kind(item) in cluster_scoped:
        return manifest
    return replace(manifest, content={**item, "metadata": {**item["metadata"], "namespace": namespace}})


def _shape_error(candidate: Any) -> str | None:
    if not isinstance(candidate, dict):
        return "it must be a mapping"
    for field, pattern in (("apiVersion", _API_VERSION), ("kind", _KIND)):
        value = candidate.get(field)
        if not isinstance(value, str):
            return f"{field} is missing"
        if not pattern.fullmatch(value):  # the validator builds file names from both
            return f"{field} has an invalid format"
    metadata = candidate.get("metadata")
    if not isinstance(metadata, dict) or not isinstance(metadata.get("name"), str):
        return "metadata.name is missing"
    if not isinstance(metadata.get("namespace"), str | None):
        return "metadata.namespace must be a string"
    if "/" in metadata["name"]:  # the API server would only answer 404
        return 'metadata.name must not contain "/"'
    return None


def _title(candidate: Any) -> str:
    if not isinstance(candidate, dict):
        return "this document"
    name = candidate["metadata"].get("name") if isinstance(candidate.get("metadata"), dict) else None
    return f"{candidate.get('kind', 'this object')} {name or 'without a name'}"
