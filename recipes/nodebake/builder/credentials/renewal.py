"""Decide which leaf certificates an update renews. No I/O.

A renewal moves only the end of a certificate. The key, the names and notBefore stay, so nothing is revoked, and a
machine whose clock is behind the build host's accepts the new certificate.
"""

from collections.abc import Mapping
from datetime import datetime

from nodebake.builder.credentials.profiles import leaf_end, leaf_owners
from nodebake.builder.model.cluster import Cluster

# The part of its lifetime after which a certificate is renewed: 137 days by default. Two updates in consecutive years
# can be 731 days apart. A certificate that the first of them has not renewed lasts at least 120 days longer than that.
DUE_AFTER = 1 / 8


def first_ends(cluster: Cluster, issued: Mapping[str, datetime]) -> dict[str, datetime]:
    """Return owner -> when its first certificate expires, unless the CAs expire earlier.

    Args:
        cluster: Provides the owners and the lifetime.
        issued: Owner -> when its certificates were generated or last renewed (UTC). Other owners are left out.
    """
    ends: dict[str, datetime] = {}
    for owner, spec in leaf_owners(cluster):
        if owner in issued:
            end = leaf_end(cluster, owner, spec, issued[owner])
            ends[owner] = min(end, ends.get(owner, end))
    return ends


def due(cluster: Cluster, issued: Mapping[str, datetime], authorities_end: datetime, now: datetime) -> list[str]:
    """Return the owners whose certificates are old enough, and would last longer after a renewal.

    No certificate outlives its CA. A clock that is behind renews nothing, so it cannot shorten a certificate.
    """
    return [
        owner
        for owner, end in first_ends(cluster, issued).items()
        if end < authorities_end and now >= min(end, issued[owner] + cluster.validity.leaf * DUE_AFTER)
    ]
