"""Generate the admission policies that are stored in the API, because their content changes while the cluster runs.

All other policies are files in overlays/control-plane/etc/kubernetes/admission, which only kube-apiserver reads.

Every aggregated API server loads all policies that are stored in the API. With `paramKind`, such a server lists all
objects of that kind, and never becomes ready without the permission. So a policy here has no parameters, and matches
only API groups that kube-apiserver serves itself.
"""

from __future__ import annotations

from typing import Any

from recipes.render.resources import resource
from recipes.util.compact_json import Object

GROUP = "admissionregistration.k8s.io"
TOO_MANY_REQUESTS = "nodebake-too-many-csrs"


def request_quota() -> list[Object]:
    """Return the policy that rejects new certificate requests from machines that already have too many.

    nodebake-controller writes these machines into the policy's only variable (recipes/agent/controller/csr_quota.py).
    """
    remedy = "To delete them: kubectl delete csr --all"
    validation = {
        "expression": "!(request.userInfo.username in variables.blocked)",
        "messageExpression": f"request.userInfo.username + ' has too many certificate requests. {remedy}'",
    }
    requests = _rule("certificates.k8s.io", "certificatesigningrequests podcertificaterequests", "CREATE")
    return _validating(
        TOO_MANY_REQUESTS,
        failurePolicy="Ignore",  # machines must always be able to join
        matchConstraints={"resourceRules": [requests]},
        variables=[{"name": "blocked", "expression": "[]"}],
        validations=[validation],
    )


def _rule(group: str, resources: str, operations: str) -> Object:
    """Return a rule that matches all versions of an API group. Spaces separate the resources and the operations."""
    return {
        "apiGroups": [group],
        "apiVersions": ["*"],
        "resources": resources.split(),
        "operations": operations.split(),
    }


def _validating(name: str, **spec: Any) -> list[Object]:
    """Return a ValidatingAdmissionPolicy, and the binding that enforces the policy."""
    binding = {"policyName": name, "validationActions": ["Deny"]}
    return [
        resource(f"{GROUP}/v1", "ValidatingAdmissionPolicy", name, spec=spec),
        resource(f"{GROUP}/v1", "ValidatingAdmissionPolicyBinding", name, spec=binding),
    ]
