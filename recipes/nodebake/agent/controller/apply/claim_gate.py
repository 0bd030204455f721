"""Keep the pods with claims of a new cluster from starting, whoever creates them. first_start.py decides for how long.

An admission policy lets no claim be provisioned or bound, and the kubelet mounts no unbound claim. The scheduler and
the controller-manager keep trying, so the pods start by themselves once the policy is gone. A policy that refused pods
would fail Helm's hooks, and workloads would retry only after many minutes.
"""

from __future__ import annotations

from http import HTTPStatus

from nodebake.protocol.types import Json

from ...kube.client import Api, ApiError, get_object

_NAME = "nodebake-first-start"
_VERSION = "admissionregistration.k8s.io/v1"
_POLICIES = f"/apis/{_VERSION}/validatingadmissionpolicies"
_BINDINGS = f"/apis/{_VERSION}/validatingadmissionpolicybindings"
_ANNOTATIONS = ["volume.kubernetes.io/selected-node", "pv.kubernetes.io/bind-completed"]
_RULE = {
    "apiGroups": [""],
    "apiVersions": ["*"],
    "resources": ["persistentvolumeclaims", "persistentvolumeclaims/status"],
    "operations": ["UPDATE"],
}
_VALIDATION = {
    # A deleted claim must be able to lose its finalizer.
    "expression": "has(object.metadata.deletionTimestamp) || (object.?status.?phase.orValue('') != 'Bound'"
    f" && !object.metadata.?annotations.orValue({{}}).exists(key, key in {_ANNOTATIONS}))",
    "reason": "Forbidden",
    "message": "the backup target may have this claim's data. For the next step, run: kubectl nodebake status",
}


def close(api: Api) -> None:
    """Create the policy, unless another control plane has done so."""
    policy = {"matchConstraints": {"resourceRules": [_RULE]}, "validations": [_VALIDATION]}
    binding = {"policyName": _NAME, "validationActions": ["Deny"]}
    for path, spec in ((_POLICIES, policy), (_BINDINGS, binding)):
        _call(api, "POST", path, {"metadata": {"name": _NAME}, "spec": spec}, HTTPStatus.CONFLICT)


def is_closed(api: Api) -> bool:
    return bool(get_object(api, f"{_BINDINGS}/{_NAME}"))


def remove(api: Api) -> None:
    """Delete the policy. The binding goes last, so that is_closed() shows an interruption."""
    for path in (_POLICIES, _BINDINGS):
        _call(api, "DELETE", f"{path}/{_NAME}", None, HTTPStatus.NOT_FOUND)


def _call(api: Api, method: str, path: str, body: Json | None, harmless: HTTPStatus) -> None:
    try:
        api.call(method, path, body)
    except ApiError as error:
        if error.status != harmless:
            raise
