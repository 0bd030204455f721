"""Decide whether the size of a provisioned volume is its limit."""

from __future__ import annotations

import math

from ..types import Json
from .quantities import to_bytes

PROVISIONER = "rancher.io/local-path"
# An annotation of the PersistentVolume, where no tenant can change it. An admission policy sets it on new volumes, and
# the controller on enlarged ones. Volumes of earlier versions lack it, because their data may exceed their size.
LIMITED = "nodebake.local/size-is-limit"
_LARGEST = 1 << 60  # bytes. The kernel's numbers must not overflow


def limit_of(volume: Json) -> int:
    """Return the limit of a PersistentVolume in bytes, or 0 if it has none."""
    if volume["metadata"].get("annotations", {}).get(LIMITED) != "true":
        return 0
    return math.ceil(min(to_bytes(volume["spec"]["capacity"]["storage"]), _LARGEST))
