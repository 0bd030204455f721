"""Nodebake's objects that depend on both the newest inventory and the target's. Only a plan widens their access."""

from __future__ import annotations

import json
import re
from dataclasses import replace

from nodebake.protocol.types import Json

from .inventory import DesiredState, Inventory

_APPROVAL = "ClusterRoleBinding.rbac.authorization.k8s.io nodebake:approve-node-client"
_PLACEMENT = "AdmissionPolicy.admissionregistration.k8s.io nodebake-placement-"
_TITLES = (_APPROVAL, f"Validating{_PLACEMENT}", f"Mutating{_PLACEMENT}")
# The lists in the CEL expressions of placement() in builder/render/admission.py: taint keys, or else names.
_CEL_LIST = re.compile(r"((?P<keys>\?key\.orValue\(''\) in )| in | == |dyn\()\[[^]]*\]")


def of(desired: DesiredState) -> dict[str, Json]:
    """Return title -> object for these objects of a build."""
    return {name: desired.objects[name] for name in desired.own_titles if name.startswith(_TITLES)}


def with_stricter_approval(newest: Inventory, target: Inventory) -> Inventory:
    """Return the newest inventory, with `approval: group` only if the target has that setting too."""
    return replace(newest, approval=target.approval) if newest.approval == "group" else newest


def restricted(desired: DesiredState, newest: Inventory, target: Inventory) -> DesiredState:
    """Return a build with the stricter approval, and with placement policies for the control planes of both."""
    if newest.document == target.document:
        return desired
    objects = dict(desired.objects)
    for name, item in of(desired).items():
        if not name.startswith(_APPROVAL):
            objects[name] = _with_control_planes(item, newest, target)
        elif with_stricter_approval(newest, target).approval != "group":
            objects[name] = item | {"subjects": []}
    return replace(desired, objects=objects)


def _with_control_planes(policy: Json, newest: Inventory, target: Inventory) -> Json:
    """Like its Node, a control plane has the target's taints, unless the target lacks the machine."""
    taints = {
        kubelet.name: [taint for taint in kubelet.taints if not taint.endswith(":PreferNoSchedule")]
        for kubelet in (*newest.kubelets.values(), *target.kubelets.values())
        if kubelet.role == "control-plane"
    }
    names = {name for name in taints if taints[name]}
    keys = {taint.partition("=")[0] for name in names for taint in ("", *taints[name])}

    def new_list(match: re.Match[str]) -> str:
        return match[1] + json.dumps(sorted(keys if match["keys"] else names)).replace('"', r"\"")

    return dict(json.loads(_CEL_LIST.sub(new_list, json.dumps(policy))))
