"""Stop the pods of some claims while their data is replaced, and start them again. This runs on a control plane.

Nothing is scaled. The nodes hold the volumes (directory.py), and the pods are deleted. Whatever creates a new pod, be
it a StatefulSet, an autoscaler, a CronJob or a Kubernetes operator, that pod waits for its volume. So no retention
policy deletes a claim, and no replica count has to be remembered.

Call begin(), restore.replace() for each claim, and end(). Each step can be repeated, also on another control plane.
All names are NAMESPACE/CLAIM. Claims that are missing, or have no local volume, are passed over.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from contextlib import suppress

from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ..kube.client import Api
from ..kube.resources import VOLUMES
from ..volumes import calls
from ..volumes.directory import LocalVolume
from . import claim_pods, hold_owner, node_client, node_launcher
from .hold_owner import Hold, Owner

log = logging.getLogger(__name__)


def describe(api: Api, names: Collection[str]) -> list[str]:
    """Return the lines for a plan that say which workloads stop. Raise AgentError if begin() would refuse."""
    volumes = _volumes(api, names)
    for name in {_local(volume).node for volume in volumes.values()}:
        node_launcher.require_ready(api, name)
    pods = claim_pods.find(api, volumes)
    claim_pods.require_replaceable(api, pods, volumes)
    workloads = sorted({claim_pods.workload_of(api, pod) for pod in pods})
    return [f"stops and starts again: {workload}" for workload in workloads]


def begin(api: Api, names: Collection[str], hold: Hold) -> None:
    """Hold the volumes, also across reboots, and wait until their pods have shut down."""
    describe(api, names)
    volumes = _volumes(api, names)
    added = []
    try:
        for name, volume in volumes.items():
            if not hold_owner.read(volume):
                added.append(name)
            hold_owner.write(api, volume, hold)
            node_client.call(api, _local(volume).node, calls.Hold(_local(volume)))
    except AgentError:
        with suppress(AgentError):  # status reports what stays held
            end(api, added)
        raise
    claim_pods.stop(api, volumes)


def end(api: Api, names: Collection[str]) -> None:
    """Let the pods start, with the data that the volumes have now. A volume whose data is gone stays held.

    Without a restore.replace() in between, this gives up and keeps the old data. Waiting pods are created again before
    the volumes are released, so they have their workloads' present templates.
    """
    volumes = {name: volume for name, volume in _volumes(api, names).items() if hold_owner.read(volume)}
    if not volumes:
        return
    log.info("starting the pods of %s", ", ".join(volumes))
    claim_pods.renew_waiting(api, volumes)
    errors = {}
    for name, volume in volumes.items():
        try:
            node_client.call(api, _local(volume).node, calls.Release(_local(volume)))
        except AgentError as error:  # a dead node must not keep the pods of other nodes waiting
            errors[name] = error
    released = volumes.keys() - errors.keys()
    claim_pods.resume(api, released, unfinished(api).keys() - released)
    for name in released:
        hold_owner.write(api, volumes[name], None)
    if errors:
        raise next(iter(errors.values()))


def cancel(api: Api, name: str) -> None:
    """Do end() for a claim, even if only its node knows of the restore, as after a restore of etcd."""
    for volume in _volumes(api, [name]).values():
        hold_owner.write(api, volume, Hold(Owner.CLAIM, f"kubectl nodebake restore {name} --cancel"))
    end(api, [name])


def unfinished(api: Api) -> dict[str, Hold]:
    """Return claim -> its hold, for the claims between begin() and end()."""
    holds = {_claim_of(volume): hold_owner.read(volume) for volume in api.items(VOLUMES)}
    return {name: hold for name in sorted(holds) if name and (hold := holds[name])}


def _volumes(api: Api, names: Collection[str]) -> Mapping[str, Json]:
    """Return claim -> its local PersistentVolume."""
    volumes = {_claim_of(volume): volume for volume in api.items(VOLUMES) if LocalVolume.of(volume)}
    return {name: volumes[name] for name in sorted(names) if name in volumes}


def _claim_of(volume: Json) -> str:
    """Return the claim of a PersistentVolume, or "" unless the volume is bound."""
    is_bound = volume.get("status", {}).get("phase") == "Bound"
    return "{namespace}/{name}".format(**volume["spec"]["claimRef"]) if is_bound else ""


def _local(volume: Json) -> LocalVolume:
    local = LocalVolume.of(volume)
    if local is None:
        raise ValueError(f"the volume {volume['metadata']['name']} is not local")
    return local
