"""Write the files that tell a machine what belongs to its settings and to its identity.

protocol/artifacts/parts.py describes both parts.
"""

import hashlib
import json
from collections.abc import Iterable, Iterator

from nodebake.builder.model.cluster import Cluster, Role
from nodebake.builder.model.files import File
from nodebake.builder.model.settings import Settings, leaves
from nodebake.builder.render import overlays, registries
from nodebake.protocol import paths
from nodebake.protocol.artifacts.parts import PartDescription

# Tree -> its key in the cluster file, its unit, and its addresses. The unit and the addresses only work together.
_API_FRONTENDS = {
    "load-balancer": ("loadBalancer", "api-balancer.service", "/etc/nodebake/haproxy-servers.cfg"),
    "virtual-address": ("virtualIP", "api-vip.service", "/etc/nodebake/keepalived-addresses.conf"),
}
_LOOSER_LEVELS = {"baseline": ["baseline"], "privileged": ["baseline", "privileged"]}  # than "restricted"
_FLAG_TOPICS = {"admission": "admission", "audit": "auditing", "auth": "access", "oidc": "token issuers"}


def listing(path: str, settings: Iterable[File], records: Iterable[File] = ()) -> File:
    """Return a list of the files that a rollback restores.

    Args:
        settings: A change of these files makes the machine's earlier generation the target of `nodebake rollback`.
        records: Files that describe a generation. They have no digest, because a mere renewal changes them.
    """
    lines = [f"{hashlib.sha256(file.data or b'').hexdigest()} {file.path}\n" for file in settings]
    lines += [f"- {file.path}\n" for file in records]
    return File(path, data="".join(lines).encode())


def descriptions(cluster: Cluster, role: Role) -> tuple[File, File]:
    """Return the descriptions of a role's settings and of its identity."""
    settings_need = {}
    identity_needs = {}
    for tree in overlays.trees_of(cluster, role):
        if tree in _API_FRONTENDS:
            key, unit, addresses = _API_FRONTENDS[tree]
            settings_need[addresses] = key
            identity_needs[f"/etc/systemd/system/{unit}"] = key
    if cluster.public_certificate and role == "control-plane":
        settings_need[f"{paths.API_SNI}.key"] = "publicCertificate"
    if cluster.backup_target and role in ("control-plane", "etcd"):
        settings_need[paths.BACKUP_TARGET] = "backupTarget"
    if cluster.monitoring_namespace and role in ("etcd", "load-balancer"):
        settings_need[paths.METRICS_KEY] = "monitoring.namespace"
    joined = registries.joined(cluster) if role in ("control-plane", "worker") else {}
    settings_need |= {piece: "registries" for pieces in joined.values() for piece in pieces}
    settings = PartDescription(
        settings_need,
        joined,
        permits=sorted(_permits(cluster.settings)) if role == "control-plane" else (),
    )
    return (
        File(paths.SETTINGS_PART, data=settings.encode(), mode=0o600),  # it may quote secret flags
        File(paths.IDENTITY_PART, data=PartDescription(identity_needs).encode()),
    )


def _permits(settings: Settings) -> Iterator[str]:
    """Yield PartDescription.permits. If two values of a setting have no order, each counts as looser than the other."""
    authentication = json.loads(settings.authentication or "{}")
    issuers = authentication.pop("jwt", [])
    for path, url in leaves(issuers):  # kube-apiserver may not have validated the structure yet
        if path[1:] == ("issuer", "url"):
            yield f"token issuer {url}\t{json.dumps(issuers[path[0]], sort_keys=True)}"
    yield f"other authentication settings\t{json.dumps(authentication, sort_keys=True)}"
    pod_security = settings.effective_pod_security
    for kind, names in pod_security["exemptions"].items():
        yield from (f"Pod Security exemption of {name} ({kind})" for name in names)
    for mode, value in pod_security["defaults"].items():
        if mode.endswith("-version") and value != "latest":
            yield f"Pod Security default {mode}: {value}"
        yield from (f"Pod Security default {mode}: {level}" for level in _LOOSER_LEVELS.get(value, ()))
    yield f"another audit policy\t{settings.audit_policy}"
    for word, topic in _FLAG_TOPICS.items():
        flags = [flag for flag in settings.api_server if word in flag[0]]
        yield f"other API server flags for {topic}\t{json.dumps(flags)}"
