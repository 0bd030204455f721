"""Check pods against the Pod Security Standards of Kubernetes, levels baseline and restricted."""

from __future__ import annotations

import re
from collections.abc import Container, Iterator, Mapping, Sequence
from typing import Any, Final

_APPARMOR: Final = "container.apparmor.security.beta.kubernetes.io/"
_PROFILES: Final = ("RuntimeDefault", "Localhost")
_CAPABILITIES: Final = (
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
)
_SYSCTLS: Final = (
    "kernel.shm_rmid_forced",
    *(f"net.ipv4.ip_{name}" for name in ("local_port_range", "unprivileged_port_start", "local_reserved_ports")),
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_wmem",
    "net.ipv4.tcp_slow_start_after_idle",
    "net.ipv4.tcp_notsent_lowat",
)
# Pod Security Standards, level baseline, of Kubernetes 1.37 (k8s.io/pod-security-admission, policy/check_*.go):
# field -> permitted values. A field that is absent is permitted.
_COMMON_RULES: Final[dict[str, Container[Any]]] = {  # fields that pods and containers have
    "securityContext.appArmorProfile.type": _PROFILES,
    "securityContext.seccompProfile.type": _PROFILES,
    "securityContext.seLinuxOptions.type": (
        "",
        "container_t",
        "container_init_t",
        "container_kvm_t",
        "container_engine_t",
    ),
    "securityContext.seLinuxOptions.user": ("",),
    "securityContext.seLinuxOptions.role": ("",),
    "securityContext.windowsOptions.hostProcess": (False,),
}
_POD_RULES: Final[dict[str, Container[Any]]] = {
    **_COMMON_RULES,
    "hostNetwork": (False,),
    "hostPID": (False,),
    "hostIPC": (False,),
    "volumes.hostPath": (),
    "securityContext.sysctls.name": _SYSCTLS,
}
_CONTAINER_RULES: Final[dict[str, Container[Any]]] = {
    **_COMMON_RULES,
    "securityContext.privileged": (False,),
    "securityContext.capabilities.add": _CAPABILITIES,
    "securityContext.procMount": ("Default",),
    "ports.hostPort": (0,),
    **{
        f"{handler}.{action}.host": ("",)
        for handler in ("livenessProbe", "readinessProbe", "startupProbe", "lifecycle.postStart", "lifecycle.preStop")
        for action in ("httpGet", "tcpSocket")
    },
}
# The additional rules of the level restricted. A rule of the same field replaces that of baseline.
_RESTRICTED_BOTH: Final[dict[str, Container[Any]]] = {
    "securityContext.runAsNonRoot": (True,),
    "securityContext.runAsUser": range(1, 1 << 63),
}
_RESTRICTED_VOLUMES: Final = (
    "awsElasticBlockStore",
    "azureDisk",
    "azureFile",
    "cephfs",
    "cinder",
    "fc",
    "flexVolume",
    "flocker",
    "gcePersistentDisk",
    "gitRepo",
    "glusterfs",
    "iscsi",
    "nfs",
    "photonPersistentDisk",
    "portworxVolume",
    "quobyte",
    "rbd",
    "scaleIO",
    "storageos",
    "vsphereVolume",
)
_RESTRICTED_POD: Final = {**_POD_RULES, **_RESTRICTED_BOTH, **{f"volumes.{kind}": () for kind in _RESTRICTED_VOLUMES}}
_RESTRICTED_CONTAINER: Final = {
    **_CONTAINER_RULES,
    **_RESTRICTED_BOTH,
    "securityContext.allowPrivilegeEscalation": (False,),
    "securityContext.capabilities.add": ("NET_BIND_SERVICE",),
}


def forbidden(metadata: Mapping[str, Any], pod: Mapping[str, Any], level: str = "baseline") -> list[str]:
    """Check a pod against one level of Pod Security.

    Args:
        metadata: The metadata of the Pod or pod template.
        pod: The spec of the Pod or pod template.
        level: "baseline" or "restricted".

    Returns:
        Each forbidden field as `field: value`, and each missing field as `container without field: value`.
    """
    restricted = level == "restricted"
    fields = list(_violations(pod, _RESTRICTED_POD if restricted else _POD_RULES, ""))
    for kind in ("initContainers", "containers", "ephemeralContainers"):
        for container in pod.get(kind) or ():
            name = f"{kind}[{container.get('name')}]"
            fields += _violations(container, _RESTRICTED_CONTAINER if restricted else _CONTAINER_RULES, f"{name}.")
            if restricted:
                fields += (f"{name} without {field}" for field in _missing(pod, container))
    if pod.get("hostUsers") is False:
        relaxed = re.compile("runAsNonRoot: |runAsUser: " if restricted else "procMount: ")
        fields = [field for field in fields if not relaxed.search(field)]
    for key, value in (metadata.get("annotations") or {}).items():
        if key.startswith(_APPARMOR) and not re.match(r"$|runtime/default$|localhost/", value or ""):
            fields.append(f"{key}: {value}")
    return fields


def _missing(pod: Mapping[str, Any], container: Mapping[str, Any]) -> Iterator[str]:
    """Yield the fields that the level restricted requires and that neither the container nor its pod has."""
    settings = {key: value for key, value in (container.get("securityContext") or {}).items() if value is not None}
    inherited = {**(pod.get("securityContext") or {}), **settings}
    if "allowPrivilegeEscalation" not in settings:
        yield "allowPrivilegeEscalation: false"
    if "ALL" not in values_at(settings, ("capabilities", "drop")):
        yield "capabilities.drop: ALL"
    if inherited.get("runAsNonRoot") is None:
        yield "runAsNonRoot: true"
    if inherited.get("seccompProfile") is None:
        yield "seccompProfile.type: RuntimeDefault"


def _violations(part: Mapping[str, Any], rules: Mapping[str, Container[Any]], prefix: str) -> Iterator[str]:
    for path, permitted in rules.items():
        for value in values_at(part, path.split(".")):
            if value not in permitted:
                shown = value.get("path", "...") if isinstance(value, dict) else value
                yield f"{prefix}{path}: {str(shown).lower() if isinstance(shown, bool) else shown}"


def values_at(part: Any, path: Sequence[str]) -> Iterator[Any]:
    """Yield the values of a field, in all items of the lists on its path."""
    if isinstance(part, list):
        for item in part:
            yield from values_at(item, path)
    elif part is not None and not path:
        yield part
    elif isinstance(part, dict):
        yield from values_at(part.get(path[0]), path[1:])
