"""Name the objects and Helm releases that have left the cluster file, but not the cluster, for `nodebake status`."""

from __future__ import annotations

from itertools import islice

from nodebake.protocol.updates import approvals

from ...kube.client import Api, ApiError
from .. import prune
from ..charts import managed_releases, releases
from ..inventory import Inventory
from ..objects import object_record
from ..objects.object_record import AppliedObject

_MAX_OBJECTS = 20


def describe(api: Api, masters: Api, inventory: Inventory) -> list[str]:
    """Return a warning for each pending removal, up to a limit.

    Args:
        api: A client that may read the records of objects and releases.
        masters: A client that may read all objects. It is used only if objects were removed.
        inventory: The inventory of the target whose objects are applied.
    """
    wanted = releases.digests(inventory.document)
    titles = [f"{approvals.RELEASE}{title}" for title in managed_releases.get(api).releases if title not in wanted]
    record = object_record.get(api)
    titles += islice((name for name in record.removed if _exists(masters, record.entries[name])), _MAX_OBJECTS)
    return list(map(approvals.describe_pending, titles))


def _exists(api: Api, entry: AppliedObject) -> bool:
    try:
        return prune.find(api, entry).get("uid") == entry.uid
    except ApiError:
        return True
