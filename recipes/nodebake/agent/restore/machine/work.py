"""Carry out the plan for a machine. A repetition makes a new plan, so only machine_restores.Progress is remembered.

A volume's data is complete on the new node before its PersistentVolume names that node. So no pod can find an old
directory there, and a failure until then changes nothing. `nodeAffinity` is immutable, so the PersistentVolume is then
created again, with the same name and `claimRef`. The claim keeps its UID, and thus its repository.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import replace
from http import HTTPStatus

from nodebake.protocol.backups import claims
from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ...backup import claim_pods, copy_to_node, downtime, hold_owner, machine_restores, node_client, node_launcher
from ...backup import restore as volumes
from ...backup.machine_restores import Progress
from ...backup.set_aside_data import Kept
from ...backup_store import series
from ...host.log import printable
from ...kube.as_node import is_ready
from ...kube.client import MERGE, Api, get_object, try_call
from ...kube.resources import NODES, VOLUMES
from ...volumes import calls, set_aside
from ...volumes.directory import LocalVolume
from . import service
from .plan import Case, Options, Plan, Step

log = logging.getLogger(__name__)

_SELECTED_NODE = "local.path.provisioner/selected-node"  # the provisioner tears the volume down there
_GONE = (HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT)


class Work:
    """One run of the command.

    Attributes:
        restored: The claims that have got their data.
        failed: The claims whose transfer has failed.
    """

    def __init__(self, api: Api, options: Options, progress: Progress) -> None:
        self._api = api
        self._machine = options.machine
        self._hold = options.hold
        self._progress = progress
        self._stored = deepcopy(progress)
        self._run = os.urandom(8).hex()
        self.restored: list[str] = []
        self.failed: list[str] = []

    def carry_out(self, plan: Plan) -> None:
        """Do all steps. The failure of one group does not stop the others."""
        if plan.takes_out:
            self._progress.boot_id = service.boot_id(get_object(self._api, f"{NODES}/{self._machine}"))
            self._store()
            service.set_out(self._api, self._machine, out=True)
        if plan.brings_back:
            self.set_aside_leftovers()
            service.set_out(self._api, self._machine, out=False)
            self._progress.boot_id = None
            self._store()
        if plan.case == Case.EMPTY:
            self._restore_in_place(plan)
            return
        if plan.case == Case.LIVING:  # an interrupted run may have stopped the pods of claims that now stay
            staying = [step.claim for step in plan.steps if step.obstacle]
            downtime.end(self._api, [claim.name for claim in staying if hold_owner.read(claim.volume) == self._hold])
        for group in plan.groups:
            places = [place for step in group for place in (step.volume, replace(step.volume, node=step.node))]
            self._progress.places = list(dict.fromkeys([*self._progress.places, *places]))
            self._store()
            try:
                self._transfer(group, plan.case)
            except AgentError as error:
                self._fail(group, error)
                if plan.case == Case.LIVING:
                    downtime.end(self._api, [step.claim.name for step in group])
            else:
                self._progress.volumes = list(map(_manifest_for, group))
                self._store()
                self.switch_volumes()

    def switch_volumes(self) -> None:
        """Create the recorded PersistentVolumes, and let their pods start."""
        names = [_claim_of(manifest) for manifest in self._progress.volumes if self._switch(manifest)]
        if self._progress.boot_id is not None:  # these pods tolerate the taint, or Kubernetes has not come to them yet
            for pod in claim_pods.find(self._api, names):
                if pod["spec"].get("nodeName") == self._machine:
                    path = "/api/v1/namespaces/{namespace}/pods/{name}".format(**pod["metadata"])
                    options = {"gracePeriodSeconds": 0, "preconditions": {"uid": pod["metadata"]["uid"]}}
                    try_call(self._api, "DELETE", path, options, tolerated=_GONE)
        holds = downtime.unfinished(self._api)
        names = [name for name in names if holds.get(name, self._hold) == self._hold]  # the others have no data yet
        downtime.end(self._api, names)
        self._progress.volumes = []
        self._store()
        self.restored += names

    def set_aside_leftovers(self) -> None:
        """Set aside the directories that no PersistentVolume names. Those on a dead node wait for its return."""
        for place in list(self._progress.places):
            self._store()  # another run may be filling this directory
            current = LocalVolume.of(get_object(self._api, f"{VOLUMES}/{place.name}"))
            if current is None or current.node != place.node:
                if not is_ready(get_object(self._api, f"{NODES}/{place.node}")):
                    continue
                self._vacate(place)
            self._progress.places.remove(place)
        self._store()

    def _restore_in_place(self, plan: Plan) -> None:
        steps = [step for group in plan.groups for step in group if not step.awaits]
        names = [step.claim.name for step in steps]
        holds = downtime.unfinished(self._api)
        self._progress.held = sorted({*names, *(name for name in self._progress.held if holds.get(name) == self._hold)})
        self._store()
        downtime.begin(self._api, names, self._hold)
        for step in steps:
            try:
                if not volumes.inspect(self._api, step.claim.manifest).is_lost:
                    raise AgentError("it has got data since the plan was made")
                for line in volumes.replace(self._api, step.claim.manifest, step.copy):
                    print(line)
            except AgentError as error:
                self._fail([step], error)
        downtime.end(self._api, self._progress.held)
        # An interrupted run may have held a claim that this run leaves without data.
        still_lost = {*self.failed, *(step.claim.name for step in plan.steps if step.obstacle or step.awaits)}
        self.restored += [name for name in self._progress.held if name not in still_lost]
        self._progress.held = []
        self._store()

    def _transfer(self, group: Sequence[Step], case: Case) -> None:
        """Fill the directories on the new node, or raise AgentError."""
        if case == Case.LIVING:
            downtime.begin(self._api, [step.claim.name for step in group], self._hold)
        for step in group:
            log.info("bringing the data of %s to %s", step.claim.name, step.node)
            target = replace(step.volume, node=step.node)
            self._present_volume(step)
            self._vacate(target)
            if step.awaits:
                continue  # the pods wait while the directory is missing
            if case == Case.LIVING:
                result = self._move(step, target)
            elif step.copy:
                result = copy_to_node.deliver(self._api, target, step.copy)
            else:
                result = node_client.call(self._api, target.node, calls.Move(target))
            if result.left_out:
                print(
                    f"{step.claim.name}: special files or attributes were left out: {printable(result.left_out, 1200)}"
                )
        if case == Case.DEAD:
            service.require_dead(self._api, self._machine)  # if it has returned, its data is better than the copy
            for step in group:
                if step.awaits or hold_owner.read(step.claim.volume):
                    hold_owner.write(self._api, step.claim.volume, step.awaits or self._hold)
        for step in group:
            step.claim = replace(step.claim, volume=self._present_volume(step))
            if case == Case.LIVING and hold_owner.read(step.claim.volume) != self._hold:
                raise AgentError("somebody has cancelled the move")

    def _move(self, step: Step, target: LocalVolume) -> calls.Replaced:
        expected = node_client.call(self._api, self._machine, calls.Digest(step.volume))
        source = Kept(self._machine, set_aside.Entry(step.volume.path, calls.HELD, step.size))
        result = copy_to_node.deliver(self._api, target, source)
        if node_client.call(self._api, target.node, calls.Digest(target)) != expected:
            raise AgentError(f"the files on {target.node} differ from those on {self._machine}", "Check both disks")
        return result

    def _present_volume(self, step: Step) -> Json:
        manifest = get_object(self._api, f"{VOLUMES}/{step.volume.name}")
        if not volumes.is_bound(manifest) or manifest["metadata"]["uid"] != step.claim.volume["metadata"]["uid"]:
            raise AgentError("its volume has changed since the plan was made")
        return manifest

    def _switch(self, manifest: Json) -> bool:
        """Replace a PersistentVolume. Return False if the move was cancelled, so that pods may have written since."""
        path = f"{VOLUMES}/{manifest['metadata']['name']}"
        old = get_object(self._api, path)
        if old and old["spec"]["nodeAffinity"] != manifest["spec"]["nodeAffinity"]:
            if "deletionTimestamp" not in old["metadata"] and hold_owner.read(old) != hold_owner.read(manifest):
                return False
            # The provisioner tears down only a Released volume, and this one stays Bound until it is gone.
            self._api.call("DELETE", path, {"preconditions": {"uid": old["metadata"]["uid"]}})
            if get_object(self._api, path):
                self._api.call("PATCH", path, {"metadata": {"finalizers": None}}, kind=MERGE)
        try_call(self._api, "POST", VOLUMES, manifest)

        def settled() -> Json:
            claim = get_object(self._api, volumes.claim_path(_claim_of(manifest)))
            if claim.get("metadata", {}).get("uid") != manifest["spec"]["claimRef"]["uid"]:
                return manifest  # the claim was deleted, so the provisioner sets the data aside
            return claim if volumes.is_bound(claim) and volumes.is_bound(get_object(self._api, path)) else {}

        if not node_launcher.wait_for(settled):
            raise AgentError(f"the claim {_claim_of(manifest)} is not bound yet", f"Run again: {self._hold.command}")
        return True

    def _vacate(self, place: LocalVolume) -> None:
        paths = node_client.call(self._api, place.node, calls.Vacate(place)).replaced
        name = set_aside.claim_of(place.path)
        for line in volumes.whereabouts(f"The old data of {name}", name, place, paths):
            print(line)

    def _fail(self, steps: Sequence[Step], error: AgentError) -> None:
        for step in steps:
            log.warning("%s: NOT RESTORED, because %s", step.claim.name, error)
            self.failed.append(step.claim.name)

    def _store(self) -> None:
        """Record the progress. If two runs meet, the one that has written last goes on, and the other ends here."""
        if machine_restores.read(self._api).get(self._machine, Progress()) != self._stored:
            raise AgentError("another run of this command has taken over", "Wait for its end")
        self._stored = machine_restores.write(self._api, self._machine, replace(self._progress, run=self._run))


def _claim_of(manifest: Json) -> str:
    return "{namespace}/{name}".format(**manifest["spec"]["claimRef"])


def _manifest_for(step: Step) -> Json:
    """Return the claim's PersistentVolume on its new node."""
    old = step.claim.volume
    annotations = dict(claims.annotations_of(old))
    if _SELECTED_NODE in annotations:
        annotations[_SELECTED_NODE] = step.node
    if step.copy and not step.awaits:
        annotations |= series.annotation(step.claim.manifest, step.copy.continues or step.copy.uid)
    metadata = {"name": step.volume.name, "labels": old["metadata"].get("labels", {}), "annotations": annotations}
    rule = {"key": "kubernetes.io/hostname", "operator": "In", "values": [step.node]}
    affinity = {"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}}
    return {"metadata": metadata, "spec": old["spec"] | {"nodeAffinity": affinity}}
