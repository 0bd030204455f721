"""Nodebake's objects with credentials or members. They follow the newest inventory, need no plan, and never go back."""

from __future__ import annotations

import base64
import hashlib
import json
import re
from collections.abc import Iterator
from pathlib import Path

from nodebake.protocol.administrators import ADMIN_BINDING, ADMIN_USER
from nodebake.protocol.daemons import REGISTRY_SERVICE
from nodebake.protocol.facts import Facts, Topic, is_revoked
from nodebake.protocol.types import Json

from ..host import generations
from ..host.system import System
from .inventory import DesiredState

_BINDING = "ClusterRoleBinding.rbac.authorization.k8s.io"
_KUBELET_CA = "ConfigMap kube-system/kubelet-serving-ca"
_METRICS_API = "APIService.apiregistration.k8s.io v1beta1.metrics.k8s.io"
_REGISTRY_CA = f"ConfigMap kube-system/{REGISTRY_SERVICE}"
_TITLES = re.compile(
    f"{_BINDING} {ADMIN_BINDING}|{_KUBELET_CA}|{_METRICS_API}|ConfigMap .*/(kubelet-ca|nodebake-metrics)"
    f"|{_REGISTRY_CA}|EndpointSlice.discovery.k8s.io kube-system/{REGISTRY_SERVICE}"
)


def of(desired: DesiredState) -> dict[str, Json]:
    """Return title -> object for these objects of a build, without the administrators that were revoked later."""
    objects = {name: desired.objects[name] for name in desired.own_titles if _TITLES.fullmatch(name)}
    admins = f"{_BINDING} {ADMIN_BINDING}"
    if admins in objects:
        objects[admins] = without_revoked(objects[admins], read_facts())
    return objects


def renewed(wanted: DesiredState, local: DesiredState, front_proxy_ca: Path) -> dict[str, Json]:
    """Return the objects of a build with the credentials and members of this machine's artifact."""
    objects = dict(wanted.objects)
    current = of(local)
    outdated = of(wanted)
    if _KUBELET_CA in current and _KUBELET_CA in outdated:  # the artifact may lack an add-on that has a copy
        for old, new in zip(_forms(outdated[_KUBELET_CA]), _forms(current[_KUBELET_CA]), strict=True):
            if old != new:
                objects |= {name: json.loads(json.dumps(objects[name]).replace(old, new)) for name in wanted.own_titles}
    if _METRICS_API in outdated.keys() - current.keys():
        spec = objects[_METRICS_API]["spec"] | {"caBundle": base64.b64encode(front_proxy_ca.read_bytes()).decode()}
        objects[_METRICS_API] = objects[_METRICS_API] | {"spec": spec}
    if _REGISTRY_CA in outdated.keys() - current.keys():
        objects[_REGISTRY_CA] = objects[_REGISTRY_CA] | {"data": {"ca.crt": front_proxy_ca.read_text()}}
    return objects | {name: item for name, item in current.items() if name in outdated}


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
    head = generations.of_cluster(System())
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


def _forms(config_map: Json) -> tuple[str, str]:
    """Return a CA as objects quote it in JSON, and the digest that restarts the pods which read the CA."""
    certificate = config_map["data"]["ca.crt"]
    return json.dumps(certificate), hashlib.sha256(certificate.encode()).hexdigest()
