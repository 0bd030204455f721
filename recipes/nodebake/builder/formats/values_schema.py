"""Recognize a values.schema.json that would make Helm read from the build host.

Helm 4 loads references from files and URLs, and resolves relative ones against file:/// (pkg/chart/common/util).
"""

import json
import re
from typing import Final

from nodebake.builder.model.settings import leaves

# "$id", or "id" in draft 4, sets the base of "#". Helm loads a base that it spells differently, such as file:/a.
_KEYWORDS: Final = ("$dynamicRef", "$id", "$recursiveRef", "$ref", "$schema", "id")
# The document itself, a URN, which Helm never loads, or a URL for which Helm uses its dead proxy.
# Go exempts "localhost" and loopback addresses from the proxy.
_HARMLESS: Final = re.compile(r"#|urn:|https?://([a-z0-9-]+\.)+[a-z]+/")


def may_read_host(content: bytes) -> bool:
    """Return whether a schema may refer to a file, or to a server on loopback. An unreadable schema may."""
    try:
        entries = leaves(json.loads(content.decode("utf-8-sig")))
        return any(path and path[-1] in _KEYWORDS and not _HARMLESS.match(str(value)) for path, value in entries)
    except ValueError, RecursionError:
        return True
