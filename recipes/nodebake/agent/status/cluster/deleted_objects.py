"""Find the objects of CoreDNS and of other add-ons that somebody has deleted. Only root on a control plane can."""

from __future__ import annotations

import logging

from nodebake.protocol.errors import AgentError
from nodebake.protocol.typed_json import UnreadableRecord
from nodebake.protocol.updates.target import REAPPLY

from ...controller import prune
from ...controller.objects import object_record
from ...controller.objects.object_record import ObjectRecord
from ...host.log import abbreviate
from ...host.system import System
from ...kube import masters
from ...kube.client import Api

log = logging.getLogger(__name__)


def warnings(system: System) -> list[str]:
    """Return a warning if such objects are missing. As a problem, they would block the update that repairs them."""
    try:
        with masters.connect(system, "nodebake:status") as api:
            return describe(api, object_record.get(api))
    except UnreadableRecord as error:
        return [str(error)]
    except (AgentError, OSError, ValueError) as error:
        log.debug("cannot look for deleted objects: %s", error)
        return []


def describe(api: Api, record: ObjectRecord) -> list[str]:
    """Return a line if such objects are missing, or raise ApiError or OSError."""
    own = [name for name in record.wanted if record.entries[name].is_own]
    missing = [name for name in own if not prune.find(api, record.entries[name])]
    if not missing:
        return []
    return [f"objects of Nodebake were deleted: {abbreviate(missing)}. To create them again, run: {REAPPLY}"]
