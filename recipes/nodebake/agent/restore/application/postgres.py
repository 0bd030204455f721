"""Find the primary of a CloudNativePG Cluster from its data. The functions raise AgentError or OSError.

That operator does not compare its instances when it starts them. It promotes the one that the Cluster's status or the
claims' labels name, and rewinds any other primary to it (verifyPgDataCoherenceForPrimary in version 1.31). After a
failover, the saved objects name the wrong instance, which may lack acknowledged writes.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from contextlib import suppress

from nodebake.protocol.kubernetes.workloads import custom_owner
from nodebake.protocol.types import Json

from ...backup import restore
from ...kube.as_node import is_ready
from ...kube.client import MERGE, Api, get_object
from ...kube.resources import NODES, VOLUMES
from ...volumes.directory import LocalVolume

CLUSTER = "Cluster.postgresql.cnpg.io"
_INSTANCE = "cnpg.io/instanceName"
_ROLES = ("cnpg.io/instanceRole", "role")
_STANDBY = "pgdata/standby.signal"
_CONTROL = "pgdata/global/pg_control"
_CONTROL_FIELDS = struct.Struct("<24xq16xI")  # ControlFileData since PostgreSQL 11: its time, and the timeline


def cluster_of(claim: Json) -> str:
    """Return the UID of the Cluster whose instance has a claim, or ""."""
    owner = custom_owner(claim)
    is_cluster = f"{owner.get('kind')}.{owner.get('apiVersion')}".startswith(f"{CLUSTER}/")
    return owner["uid"] if is_cluster and _INSTANCE in claim["metadata"].get("labels", {}) else ""


def appoint_primary(api: Api, names: Iterable[str]) -> Json:
    """Label the claims NAMESPACE/CLAIM of one Cluster as their data says. Return the fields for its status."""
    live = [get_object(api, restore.claim_path(name)) for name in names]
    claims = [claim for claim in live if restore.is_bound(claim) and _INSTANCE in claim["metadata"].get("labels", {})]
    ranks = {}
    for claim in claims:
        volume = LocalVolume.of(get_object(api, f"{VOLUMES}/{claim['spec']['volumeName']}"))
        if volume is None:
            return {}
        if not is_ready(get_object(api, f"{NODES}/{volume.node}")):  # the operator would fail over too
            continue
        files = restore.peek(api, claim, [_STANDBY, _CONTROL])
        with suppress(KeyError, ValueError, struct.error):  # the claim has only the log, or a tablespace
            time, timeline = _CONTROL_FIELDS.unpack_from(bytes.fromhex(files[_CONTROL]))
            # A former primary that has not rejoined has an earlier timeline, or has stopped earlier.
            ranks[claim["metadata"]["labels"][_INSTANCE]] = timeline, _STANDBY not in files, time
    if not ranks:
        return {}
    primary = max(ranks, key=ranks.__getitem__)
    for claim in claims:
        role = "primary" if claim["metadata"]["labels"][_INSTANCE] == primary else "replica"
        path = restore.claim_path("{namespace}/{name}".format(**claim["metadata"]))
        api.call("PATCH", path, {"metadata": {"labels": dict.fromkeys(_ROLES, role)}}, kind=MERGE)
    timeline, was_primary, _ = ranks[primary]
    doubt = "" if was_primary else ". It was a replica, because no Ready node has the data of the last primary"
    print(f"The primary of PostgreSQL is {primary}{doubt}")
    return {"currentPrimary": primary, "targetPrimary": primary, "timelineID": timeline}
