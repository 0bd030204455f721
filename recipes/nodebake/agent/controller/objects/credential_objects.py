"""Choose between the newest generation's objects and the target's, by the builder's labels.

protocol/artifacts/parts.py describes the labels.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from nodebake.protocol.administrators import ADMIN_BINDING, ADMIN_USER
from nodebake.protocol.artifacts import parts
from nodebake.protocol.types import Json
from nodebake.protocol.updates.facts import Facts, Topic, is_revoked

from ...host import generations
from ...host.system import System
from ..inventory import DesiredState, Inventory

_ADMINISTRATORS = f"ClusterRoleBinding.rbac.authorization.k8s.io {ADMIN_BINDING}"


def of(desired: DesiredState) -> dict[str, Json]:
    """Return title -> object for the identity of a build, without the administrators that were revoked later."""
    objects = desired.marked(parts.IDENTITY)
    if _ADMINISTRATORS in objects:
        objects[_ADMINISTRATORS] = without_revoked(objects[_ADMINISTRATORS], read_facts())
    return objects


def maintained(local: DesiredState) -> dict[str, Json]:
    """Return the objects that the control plane with the newest artifact applies without a plan. None goes back."""
    return of(local) | local.marked(parts.ACCESS)


def with_stricter_approval(newest: Inventory, target: Inventory) -> Inventory:
    """Return the newest inventory, with `approval: group` only if the target has that setting too."""
    return replace(newest, approval=target.approval) if newest.approval == "group" else newest


def restricted(desired: DesiredState, newest: Inventory, target: Inventory) -> DesiredState:
    """Return a build with the stricter approval, and with placement policies for the control planes of both."""
    if newest.document == target.document:
        return desired
    # Like its Node, a control plane has the target's taints, unless the target lacks the machine.
    kubelets = (*newest.kubelets.values(), *target.kubelets.values())
    taints = {kubelet.name: kubelet.taints for kubelet in kubelets if kubelet.role == "control-plane"}
    objects = dict(desired.objects)
    for title, item in desired.marked(parts.ACCESS).items():
        if title in desired.forms:
            objects[title] = parts.fill_placement(desired.forms[title], taints)
        elif with_stricter_approval(newest, target).approval != "group":
            objects[title] = item | {"subjects": []}
    return replace(desired, objects=objects)


def without_revoked(binding: Json, facts: Facts) -> Json:
    """Return the administrators' binding, in which each revoked key is replaced by its successor or left out.

    If nobody would remain, the binding names the administrators in the facts. Otherwise an update that replaces all
    names would lock everybody out until the first control plane has its new files.
    """
    old = binding.get("subjects", [])
    new = [subject | {"name": user} for subject in old if (user := _current_user(subject["name"], facts))]
    if old and not new:
        new = [old[0] | {"name": user} for user in _administrators(facts)]
    return binding if new == old else binding | {"subjects": new}


def read_facts() -> Facts:
    """Return the facts in this machine's copy of the cluster's generation."""
    head = generations.record(System()).newest
    return head.facts if head else {}


def _current_user(user: str, facts: Facts) -> str:
    name, _, fingerprint = user.removeprefix(ADMIN_USER).rpartition(":")
    if not is_revoked(facts, f"{name}.conf", fingerprint):
        return user
    successor = facts.get(Topic.CREDENTIALS, {}).get(f"{name}.conf")
    return f"{ADMIN_USER}{name}:{successor}" if successor else ""


def _administrators(facts: Facts) -> Iterator[str]:
    for name in sorted(facts.get(Topic.ADMINISTRATORS, {})):
        fingerprint = facts.get(Topic.CREDENTIALS, {}).get(f"{name}.conf")
        if fingerprint and not is_revoked(facts, f"{name}.conf", fingerprint):
            yield f"{ADMIN_USER}{name}:{fingerprint}"
