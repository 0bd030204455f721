"""Write JSON without white space, so that the same data always gives the same bytes."""

import json
from collections.abc import Sequence
from typing import Any

Object = dict[str, Any]


def json_list(objects: Sequence[Object], **fields: object) -> bytes:
    """Return Kubernetes objects as a List in JSON. Keyword arguments become further fields of the List.

    Both readers accept JSON: nodebake-controller uses Python's json module, and kubectl detects JSON by its first byte.
    Do not pass the result to a YAML parser. JSON escapes characters above U+FFFF as surrogate pairs, which YAML does
    not decode.
    """
    document = {"apiVersion": "v1", "kind": "List", "items": objects, **fields}
    return json.dumps(document, separators=(",", ":")).encode() + b"\n"


def canonical_json(value: Any) -> bytes:
    """Return JSON with sorted keys and no white space: the same bytes for the same value."""
    return json.dumps(value, sort_keys=True, separators=(",", ":")).encode()
