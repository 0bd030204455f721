"""Permissions for network-policies.service on each node.

recipes/nodebake/agent/helpers/policy_token.py explains how the service authenticates.
"""

from nodebake.builder.addons import parts
from nodebake.builder.addons.parts import NODES, Inputs
from nodebake.builder.model.resources import RBAC, grant, rule
from nodebake.builder.util.compact_json import Object

HOME = "nodebake-policies"
_ACCOUNT = "network-policies"
_USER = "nodebake:network-policies"


def is_replaced_by(item: Object) -> bool:
    """Return False: the unit is part of the payload, so only `networkPolicy: false` removes it."""
    return False


def objects(inputs: Inputs) -> list[Object]:
    reading = [rule("", "namespaces pods", "list watch"), rule("networking.k8s.io", "networkpolicies", "list watch")]
    request = rule("", "serviceaccounts/token", "create", resourceNames=[_ACCOUNT])
    return [
        parts.namespace(HOME, "restricted"),
        *parts.account(_ACCOUNT, HOME, reading),
        *grant("policy-token", NODES, [rule("", "users", "impersonate", resourceNames=[_USER])]),
        *grant("policy-token", {"apiGroup": RBAC, "kind": "User", "name": _USER}, [request], HOME),
    ]
