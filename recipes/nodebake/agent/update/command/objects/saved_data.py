"""Find out whether an application that is gone has left data behind."""

from __future__ import annotations

from contextlib import suppress

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError

from ....backup_store import catalog
from ....host.log import short_reason
from ....host.system import System
from ....kube.client import METADATA_LIST, Api
from ....kube.resources import NODES, VOLUMES
from ....volumes import set_aside_list


def find(system: System, api: Api, namespace: str) -> str:
    """Return one place where a namespace's data is or may be, or "" if there is none. Raise ApiError or OSError."""
    return _in_cluster(api, namespace) or _on_nodes(api, namespace) or _at_target(system, namespace)


def _in_cluster(api: Api, namespace: str) -> str:
    for claim in api.items(f"/api/v1/namespaces/{namespace}/persistentvolumeclaims", accept=METADATA_LIST):
        return f"the claim {namespace}/{claim['metadata']['name']} still exists"
    for volume in api.items(VOLUMES):
        if volume["spec"].get("claimRef", {}).get("namespace") == namespace:
            return f"the volume {volume['metadata']['name']} still exists"
    return ""


def _on_nodes(api: Api, namespace: str) -> str:
    for node in api.items(NODES, accept=METADATA_LIST):
        name = node["metadata"]["name"]
        is_complete = False
        with suppress(AgentError):
            published = set_aside_list.of_node(node)
            for entry in published.entries:
                if entry.claim.startswith(f"{namespace}/"):
                    return f"{name} has set aside the data of {entry.claim}"
            is_complete = published.count <= len(published.entries)
        if not is_complete:
            return f"{name} may have set aside its data"
    return ""


def _at_target(system: System, namespace: str) -> str:
    if not system.exists(paths.BACKUP_TARGET):
        return ""
    try:
        with catalog.opened(system) as found:
            for copy in found.copies:
                if copy.name.startswith(f"{namespace}/"):
                    return f"the backup target has a copy of {copy.name}"
            problem = next(iter(found.problems), "")
    except (AgentError, OSError) as error:
        problem = short_reason(error)
    return f"the backup target may have copies of its data ({problem})" if problem else ""
