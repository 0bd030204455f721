"""Generate the manual's tables of default and supported versions from the code."""

from nodebake.builder.checks import advisories
from nodebake.builder.model.kubernetes import SUPPORTED
from nodebake.builder.sources.components import Component, load_components


def kubernetes_table() -> str:
    """Return a table in Markdown with the supported minor versions of Kubernetes."""
    default_etcd = load_components()["etcd"].version
    lines = ["| Kubernetes | default etcd | API server limits | MutatingAdmissionPolicy |", "|---|---|---|---|"]
    for minor in SUPPORTED:
        limits = "files" if minor.reads_policy_files else "objects in the API"
        lines.append(f"| {minor.name} | {minor.etcd or default_etcd} | {limits} | `{minor.mutating_policies}` |")
    return "\n".join(lines) + "\n"


def components_table() -> str:
    """Return a table in Markdown with each component's default version."""
    lines = ["| component | default | if compiled |", "|---|---|---|"]
    for name, component in load_components().items():
        compiled = _version(component) if component.released else ""
        lines.append(f"| `{name}` | {_version(component.released or component)} | {compiled} |")
    return "\n".join(lines) + "\n"


def _version(component: Component) -> str:
    return f"{component.version}, with known advisories" if advisories.affecting(component) else component.version
