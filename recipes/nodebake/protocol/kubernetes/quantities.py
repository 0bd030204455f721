"""Parse Kubernetes' quantities (k8s.io/apimachinery, pkg/api/resource)."""

from __future__ import annotations

import string


def to_bytes(quantity: str) -> float:
    """Return the bytes of a valid quantity such as 100Gi, 2G or 1e9."""
    number = quantity.rstrip(string.ascii_letters)
    unit = quantity.removeprefix(number)
    if unit == "m":
        return float(number) / 1000
    base = 1024.0 if unit.endswith("i") else 1000.0
    exponent = "KMGTPE".index(unit[0].upper()) + 1 if unit else 0
    return float(number) * base**exponent
