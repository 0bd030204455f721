"""Definitions of the kind Widget, with different fields and versions."""

from nodebake.builder.model.resources import resource
from nodebake.protocol.types import Json

TEXT = {"type": "string"}
PRESERVE = {"x-kubernetes-preserve-unknown-fields": True}


def fields(**properties: Json) -> Json:
    return {"type": "object", "properties": properties}


OLD = fields(size=TEXT)
NEW = fields(size=TEXT, colour=TEXT)
WEBHOOK = {
    "strategy": "Webhook",
    "webhook": {"conversionReviewVersions": ["v1"], "clientConfig": {"url": "https://127.0.0.1:1"}},
}


def definition(group: str = "shop.test", **specs: Json) -> Json:
    """Return a definition from version -> schema of the field spec. The last version is the storage version."""
    storage = list(specs)[-1]
    versions = [
        {"name": name, "served": True, "storage": name == storage, "schema": {"openAPIV3Schema": fields(spec=schema)}}
        for name, schema in specs.items()
    ]
    names = {"kind": "Widget", "plural": "widgets"}
    spec = {"group": group, "scope": "Namespaced", "names": names, "versions": versions}
    return resource("apiextensions.k8s.io/v1", "CustomResourceDefinition", f"widgets.{group}", spec=spec)


def red_widget(api_version: str = "shop.test/v1") -> Json:
    return resource(api_version, "Widget", "one", spec={"size": "1", "colour": "red"})


_MAP = {"type": "object", "additionalProperties": NEW}
_LIST = {"type": "array", "items": NEW}
_OPEN = fields() | PRESERVE
_RED = {"colour": "red"}
CHANGES: list[tuple[Json, Json, object, list[str]]] = [  # the old and the new schema, a value, and the lost paths
    (OLD, NEW, {"size": "1"}, []),
    (NEW, OLD, _RED, [".spec.colour"]),
    (NEW, OLD | PRESERVE, _RED, []),
    (NEW, {"type": "object", "additionalProperties": TEXT}, _RED, []),
    (_OPEN, OLD, _RED, [".spec.*"]),
    (_OPEN, NEW | PRESERVE, _RED, []),
    (_OPEN, fields(a=OLD) | PRESERVE, {"a": _RED}, [".spec.a.*"]),
    (fields(a=NEW), fields(a=OLD) | PRESERVE, {"a": _RED}, [".spec.a.colour"]),
    (_MAP, _MAP | {"additionalProperties": OLD}, {"a": _RED}, [".spec.*.colour"]),
    (_MAP, _MAP | {"additionalProperties": True}, {"a": _RED}, [".spec.*.colour", ".spec.*.size"]),
    (_MAP, fields(a=NEW), {"b": _RED}, [".spec.*"]),
    (_LIST, _LIST | {"items": OLD}, [_RED], [".spec[].colour"]),
    (_LIST, _LIST | {"items": OLD} | PRESERVE, [_RED], []),
    (_LIST, PRESERVE | {"description": "anything"}, [_RED], []),
    (_LIST, NEW, [_RED], [".spec (array becomes object)"]),
    (PRESERVE, TEXT, _RED, [".spec (any type becomes string)"]),
    (PRESERVE, _LIST | PRESERVE, [_RED], []),
    (_OPEN, fields(a={"type": "array", "items": TEXT}) | PRESERVE, {"a": ["b"]}, []),
    (TEXT, {"x-kubernetes-int-or-string": True}, "a", []),
    ({"type": "integer"}, {"type": "number"}, 1, []),
    (
        OLD | {"x-kubernetes-embedded-resource": True},
        OLD,
        {"apiVersion": "v1", "kind": "A"},
        [".spec.apiVersion", ".spec.kind", ".spec.metadata"],
    ),
]
