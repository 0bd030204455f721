"""Warn of an audit policy that logs credentials. Rules match as in k8s.io/apiserver 1.37, pkg/audit/policy."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from nodebake.builder.model.findings import Finding
from nodebake.builder.util.warning_kinds import Kind

# API group, resource, and the levels at which the log contains the credential
_CREDENTIALS: Final = (
    ("", "secrets", ("Request", "RequestResponse")),
    ("", "serviceaccounts/token", ("RequestResponse",)),
    ("authentication.k8s.io", "tokenreviews", ("Request", "RequestResponse")),
)
_CONDITIONS: Final = ("namespaces", "userGroups", "users", "verbs")


def findings(policy: Mapping[str, Any]) -> Iterator[Finding]:
    """Yield a warning for each kind of credential, at the first rule that may log it."""
    with suppress(TypeError, AttributeError):  # kube-apiserver reports a malformed policy later in the build
        for group, resource, levels in _CREDENTIALS:
            for at, rule in enumerate(policy.get("rules", ())):
                entries = _matching_entries(rule, group, resource)
                if entries and rule.get("level") in levels:
                    selector = f'{{group: "{group}", resources: [{resource}]}}'
                    is_certain = not any(rule.get(condition) for condition in _CONDITIONS)
                    yield Finding(
                        f"this rule writes the credentials in {resource} to the audit log",
                        f"Insert this rule before it: {{level: Metadata, resources: [{selector}]}}.",
                        ("kubernetes", "apiServer", "auditPolicy", "rules", at),
                        Kind.LOGGED_CREDENTIALS if is_certain else Kind.WEAK_SETTING,
                        f"auditPolicy/{resource}",
                    )
                    break
                covers_all_names = any(not entry.get("resourceNames") for entry in entries)
                if covers_all_names and not any(map(rule.get, _CONDITIONS)):
                    break  # no request for the resource reaches a later rule


def _matching_entries(rule: Mapping[str, Any], group: str, resource: str) -> list[Mapping[str, Any]]:
    """Return the entries of a rule's `resources` that include a resource. An empty list in a rule means all."""
    if rule.get("nonResourceURLs"):
        return []
    parent, _, subresource = resource.partition("/")
    patterns = {"*", resource, f"{parent}/*", f"*/{subresource}"}
    return [
        entry
        for entry in rule.get("resources") or [{"group": "*"}]
        if entry.get("group", "") in (group, "*") and patterns.intersection(entry.get("resources") or ["*"])
    ]
