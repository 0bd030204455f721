"""Find what existing objects would lose if one CustomResourceDefinition replaced another. No I/O.

The API server drops each field that the schema lacks whenever it reads or writes an object
(k8s.io/apiextensions-apiserver, pkg/apiserver/schema/pruning). It has no dry run that would show this.
"""

from __future__ import annotations

from collections.abc import Iterator

from nodebake.protocol.types import Json

_PRESERVE = "x-kubernetes-preserve-unknown-fields"
_EMBEDDED = "x-kubernetes-embedded-resource"
_RESOURCE_FIELDS = ("apiVersion", "kind", "metadata")  # a resource keeps them, whatever its schema says
_OTHER_FIELDS = "*"
_ANYTHING: Json = {_PRESERVE: True}  # this very object stands for a field that is kept although no schema declares it


def between(live: Json, wanted: Json) -> list[str]:
    """Return the losses, such as "the stored version v2" and "the field .spec.colour of v1"."""
    old = versions(live)
    new = versions(wanted)
    stored = live["status"]["storedVersions"]
    storage = storage_version(wanted)
    pairs = [(name, name) for name in old if name in new and (name in stored or new[name].get("served"))]
    if storage and not has_webhook(wanted) and (has_webhook(live) or storage != storage_version(live)):
        pairs += [(name, storage) for name in stored]  # the next write only changes an object's apiVersion
    losses = [f"the stored version {name}" for name in stored if name not in new]
    if storage and losses and not has_webhook(live):
        pairs += [(name, migration_version(live, wanted)) for name in stored]
    for source, destination in pairs:
        paths = _lost_fields(_root(live, source), _root(wanted, destination), "")
        losses += [f"the field {path} of {source}" for path in paths]
    return list(dict.fromkeys(losses))


def versions(definition: Json) -> dict[str, Json]:
    """Return name -> entry of spec.versions."""
    return {version.get("name", ""): version for version in _spec(definition).get("versions") or ()}


def storage_version(definition: Json) -> str:
    """Return the version in which the API server writes objects, or "" for an invalid definition."""
    return next((name for name, version in versions(definition).items() if version.get("storage")), "")


def migration_version(live: Json, wanted: Json) -> str:
    """Return the version in which all objects are rewritten before a stored version is removed.

    The live definition converts the objects. Its webhook cannot know a new version, and a new webhook does not run yet.
    """
    storage = storage_version(wanted)
    if not has_webhook(live) and not has_webhook(wanted):
        return storage
    preferred = storage if has_webhook(live) else storage_version(live)
    common = [name for name in versions(live) if name in versions(wanted)]
    return preferred if preferred in common else next(iter(common), storage)


def has_webhook(definition: Json) -> bool:
    """Return whether a webhook converts objects between the versions."""
    return (_spec(definition).get("conversion") or {}).get("strategy") == "Webhook"


def _spec(definition: Json) -> Json:
    return definition.get("spec") or {}


def _root(definition: Json, version: str) -> Json:
    if _spec(definition).get("preserveUnknownFields"):
        return _ANYTHING
    schema = (versions(definition)[version].get("schema") or {}).get("openAPIV3Schema") or {}
    return {**schema, _EMBEDDED: True}


def _lost_fields(old: Json | None, new: Json | None, path: str) -> Iterator[str]:
    """Yield the paths that the old schema keeps and the new one does not. None stands for a dropped field."""
    if old is None or new in (old, _ANYTHING):
        return
    if new is None:
        yield path
    elif _changes_type(old, new):
        yield f"{path} ({old['type']} becomes {new['type']})"
    elif "array" in (old.get("type"), new.get("type")):
        yield from _lost_fields(_items(old), _items(new), f"{path}[]")
    elif new.get("type", "object") == "object":
        names = {*(old.get("properties") or ()), *(new.get("properties") or ()), _OTHER_FIELDS}
        for name in sorted(names.union(_RESOURCE_FIELDS) if old.get(_EMBEDDED) else names):
            yield from _lost_fields(_field(old, name), _field(new, name), f"{path}.{name}")
    elif "type" not in old and old.get(_PRESERVE) and old is not _ANYTHING:
        yield f"{path} (any type becomes {new['type']})"


def _changes_type(old: Json, new: Json) -> bool:
    types = old.get("type"), new.get("type")
    return all(types) and types[0] != types[1] and types != ("integer", "number")


def _items(schema: Json) -> Json:
    if schema is _ANYTHING:
        return _ANYTHING
    items = schema.get("items") or {}
    return items | _ANYTHING if schema.get(_PRESERVE) else items


def _field(schema: Json, name: str) -> Json | None:
    if schema.get(_EMBEDDED) and name in _RESOURCE_FIELDS:
        return _ANYTHING
    field = (schema.get("properties") or {}).get(name, schema.get("additionalProperties"))
    if isinstance(field, dict):
        return field
    if field:  # `additionalProperties: true` keeps a field, but not the fields inside it
        return {}
    return _ANYTHING if schema.get(_PRESERVE) else None
