"""Cut a saved object down to the fields that a rollback has to apply. No I/O.

The whole object would be wrong: its manager would own the replicas of an autoscaler or an injected caBundle, and the
next update would erase them. The format of managedFields is FieldsV1 (k8s.io/apimachinery, pkg/apis/meta/v1/types.go).
"""

from __future__ import annotations

import json
from typing import Any

from nodebake.protocol.types import Json


def to_restore(saved: Json, live: Json, manager: str) -> Json:
    """Return the saved values of the fields that a manager owned before the update, or owns now.

    If `live` is {}, the object has to be created, so the result has the fields of all managers.
    """
    if "managedFields" not in saved["metadata"]:  # a repair, which comes from a manifest
        generated = ("uid", "resourceVersion")
        return saved | {"metadata": {key: value for key, value in saved["metadata"].items() if key not in generated}}
    entries = [entry for item in (saved, live) for entry in item.get("metadata", {}).get("managedFields", ())]
    trees = [
        entry["fieldsV1"]
        for entry in entries
        if entry.get("subresource") != "status" and (entry.get("manager") == manager or not live)
    ]
    if saved["kind"] == "Secret":  # the API server stores stringData as data, but records it under its own name
        trees += [{"f:data": tree["f:stringData"]} for tree in trees if "f:stringData" in tree]
    item: Json = _select(saved, [{"f:apiVersion": {}, "f:kind": {}}, *trees])
    item.pop("status", None)
    return item | {"metadata": item.get("metadata", {}) | identity(saved)["metadata"]}


def identity(item: Json) -> Json:
    """Return an object without any fields but its type and its name."""
    names = {key: item["metadata"][key] for key in ("name", "namespace") if key in item["metadata"]}
    return {"apiVersion": item["apiVersion"], "kind": item["kind"], "metadata": names}


def has_helm(item: Json) -> bool:
    """Return whether Helm owns fields of a stored object."""
    return any(entry.get("manager") == "helm" for entry in item["metadata"].get("managedFields", ()))


def stale_keys(live: Json, item: Json, manager: str) -> list[str]:
    """Return the keys of a Secret that came from a manager's stringData. Applying `item` would not remove them."""
    entries = [entry for entry in live.get("metadata", {}).get("managedFields", ()) if entry.get("manager") == manager]
    keys = {field.removeprefix("f:") for entry in entries for field in entry["fieldsV1"].get("f:stringData", ())}
    return sorted(keys.intersection(live.get("data", ())).difference(item.get("data") or ()))


def _select(value: Any, trees: list[Json]) -> Any:
    """Return the parts of a value that any of the field sets names. A set without children names the whole value."""
    if not any(trees):
        return value
    if isinstance(value, dict):
        children = {key: [tree[f"f:{key}"] for tree in trees if f"f:{key}" in tree] for key in value}
        return {key: _select(value[key], owned) for key, owned in children.items() if owned}
    if isinstance(value, list):
        elements = [(element, _element_trees(element, trees)) for element in value]
        return [_select(element, owned) for element, owned in elements if owned]
    return value


def _element_trees(element: Any, trees: list[Json]) -> list[Json]:
    """Return the field sets of a list's element, which is named by its value (v:) or by its keys (k:)."""
    owned = []
    for tree in trees:
        for field, children in tree.items():
            if field.startswith("v:") and json.loads(field[2:]) == element:
                owned.append(children)
            elif field.startswith("k:") and (keys := json.loads(field[2:])).items() <= element.items():
                owned.append({f"f:{key}": {} for key in keys} | children if children else {})
    return owned
