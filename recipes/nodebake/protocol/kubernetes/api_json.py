"""Encode requests to the Kubernetes API."""

from __future__ import annotations

import json
import re


def encode(body: object) -> bytes:
    """Return JSON that is also valid YAML, which server-side apply parses.

    YAML accepts neither raw control characters nor the surrogate pairs with which JSON escapes an emoji.
    """
    text = json.dumps(body, ensure_ascii=False)
    return re.sub(r"[\x7f-\uffff]", lambda match: f"\\u{ord(match[0]):04x}", text).encode()
