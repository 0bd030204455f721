"""Find the objects of CoreDNS and of other add-ons that somebody has deleted. Only root on a control plane can."""

from __future__ import annotations

import logging

from nodebake.protocol.errors import AgentError
from nodebake.protocol.target import REAPPLY
from nodebake.protocol.typed_json import UnreadableRecord

from ..controller import object_record, prune
from ..host.log import abbreviate
from ..host.system import System
from ..kube import masters

log = logging.getLogger(__name__)


def warnings(system: System) -> list[str]:
    """Return a warning if such objects are missing. As a problem, they would block the update that repairs them."""
    try:
        with masters.connect(system, "nodebake:status") as api:
            record = object_record.get(api)
            own = [name for name, entry in record.entries.items() if entry.is_own and name not in record.removed]
            missing = [name for name in own if not prune.find(api, record.entries[name])]
    except UnreadableRecord as error:
        return [str(error)]
    except (AgentError, OSError, ValueError) as error:
        log.debug("cannot look for deleted objects: %s", error)
        return []
    if not missing:
        return []
    return [f"objects of Nodebake were deleted: {abbreviate(missing)}. To create them again, run: {REAPPLY}"]
