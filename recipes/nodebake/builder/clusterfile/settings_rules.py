"""Check upstream's settings without the programs: what Nodebake owns, and what weakens the cluster.

checks/settings.py gives the remaining settings to the real programs.
"""

import difflib
import json
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Final

from nodebake.builder.clusterfile import audit_rules
from nodebake.builder.clusterfile import settings_tables as tables
from nodebake.builder.clusterfile.fields import Malformed, host_of_url
from nodebake.builder.clusterfile.schema import ClusterFile, Kubernetes, MachineEntry
from nodebake.builder.model.cluster import DNS_SERVICE_INDEX
from nodebake.builder.model.findings import Finding, Loc
from nodebake.builder.model.settings import Settings, leaves, merge
from nodebake.builder.util import certificate_files
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.portable_yaml import AmbiguousScalar
from nodebake.builder.util.warning_kinds import Kind

_DECIMAL: Final = re.compile(r"(0|[1-9][0-9]{0,8})\.[0-9]{1,9}")  # every YAML reader takes this for the same number
_FILE_FLAG: Final = re.compile(
    r".*(file|filepath.*|-dir|-path|(?<!runtime)-config|kubeconfig|-endpoint|-manifest|-cert-key)"
)


def settings(kubernetes: Kubernetes) -> Settings:
    """Return the settings for the whole cluster."""
    return Settings(
        api_server=tuple(sorted(kubernetes.api_server.extra_args.items())),
        controller_manager=tuple(sorted(kubernetes.controller_manager.extra_args.items())),
        scheduler=tuple(sorted(kubernetes.scheduler.extra_args.items())),
        etcd=tuple(sorted(kubernetes.etcd.extra_args.items())),
        authentication=_as_json(_with_clean_cas(kubernetes.api_server.authentication)),
        audit_policy=_as_json(kubernetes.api_server.audit_policy),
        pod_security=_as_json({name: value for name, value in kubernetes.api_server.pod_security if value}),
        kube_proxy=_as_json(kubernetes.kube_proxy.config if kubernetes.kube_proxy else {}),
    )


def kubelet_config(spec: ClusterFile, entry: MachineEntry) -> str:
    """Return the fields for the kubelets of a node or pool as JSON, or "" if there are none."""
    if entry.role not in ("control-plane", "worker"):
        return ""
    return _as_json(merge(spec.kubelet.config, entry.kubelet.config))


def _with_clean_cas(value: Any, key: str = "") -> Any:
    """Return a copy of the authentication settings, in which the issuers' CAs are PEM as Go reads it."""
    if isinstance(value, dict):
        return {name: _with_clean_cas(item, name) for name, item in value.items()}
    if isinstance(value, list):
        return [_with_clean_cas(item) for item in value]
    if key == "certificateAuthority" and isinstance(value, str):
        with suppress(BakeError):  # findings() reports it
            return _clean_pem(value)
    return value


def _clean_pem(text: str) -> str:
    return certificate_files.as_pem(certificate_files.certificates_in(text, Path("FILE"))).decode()


def _as_json(fields: Mapping[str, Any]) -> str:
    def resolve(scalar: AmbiguousScalar) -> float | str:
        return float(scalar.raw) if _DECIMAL.fullmatch(scalar.raw) else scalar.raw

    return json.dumps(fields, default=resolve, sort_keys=True) if fields else ""


def findings(spec: ClusterFile) -> Iterator[Finding]:
    """Yield errors and warnings, each with its place in the cluster file."""
    kubernetes = spec.kubernetes
    for component, section in (
        ("apiServer", kubernetes.api_server),
        ("controllerManager", kubernetes.controller_manager),
        ("scheduler", kubernetes.scheduler),
        ("etcd", kubernetes.etcd),
    ):
        yield from _section(component, section.extra_args, ("kubernetes", component, "extraArgs"))
    for component, fields in (
        ("authentication", kubernetes.api_server.authentication),
        ("auditPolicy", kubernetes.api_server.audit_policy),
        ("podSecurity", dict(kubernetes.api_server.pod_security)),
    ):
        yield from _section(component, fields, ("kubernetes", "apiServer", component))
    yield from audit_rules.findings(kubernetes.api_server.audit_policy)
    yield from _section("kubelet", spec.kubelet.config, ("kubelet", "config"))
    yield from _cluster_dns(spec, spec.kubelet.config, ("kubelet", "config"))
    for key, entries in (("nodes", spec.nodes), ("pools", spec.pools)):
        for at, entry in enumerate(entries):
            yield from _kubelet_of(spec, entry, (key, at, "kubelet"))
    if kubernetes.kube_proxy:
        yield from _kube_proxy(kubernetes.kube_proxy.config, ("kubernetes", "kubeProxy", "config"))


def _kube_proxy(config: Mapping[str, Any], loc: Loc) -> Iterator[Finding]:
    yield from _section("kubeProxy", config, loc)
    mode = config.get("mode", "nftables")
    other_mode = "nftables" if mode == "iptables" else "iptables"
    if other_mode in config:
        problem = f"kube-proxy ignores these fields unless its mode is {other_mode}"
        yield Finding(problem, f"Set mode: {other_mode}, or remove them.", (*loc, other_mode), key=True)


def _cluster_dns(spec: ClusterFile, config: Mapping[str, Any], loc: Loc) -> Iterator[Finding]:
    """Warn of servers other than CoreDNS, because some installers move CoreDNS to the address in clusterDNS."""
    address = str(spec.networking.service_subnet.network_address + DNS_SERVICE_INDEX)
    if config.get("clusterDNS") == []:
        yield Finding("clusterDNS is an empty list", "Add an address, or remove the key.", (*loc, "clusterDNS"))
    elif spec.addons.core_dns and config.get("clusterDNS", [address]) != [address]:
        problem = f"clusterDNS does not move CoreDNS, which stays at {address}"
        remedy = "Install a DNS server at each other address, such as NodeLocal DNSCache."
        yield Finding(problem, remedy, (*loc, "clusterDNS"), Kind.OTHER_CLUSTER_DNS)


def _kubelet_of(spec: ClusterFile, entry: MachineEntry, loc: Loc) -> Iterator[Finding]:
    if entry.role not in ("control-plane", "worker"):
        if entry.kubelet.config:
            problem = f"{entry.name} cannot have kubelet: machines with the role {entry.role} have no kubelet"
            yield Finding(problem, "Remove it.", loc, key=True)
        return
    yield from _section("kubelet", entry.kubelet.config, (*loc, "config"))
    yield from _cluster_dns(spec, entry.kubelet.config, (*loc, "config"))
    merged = dict(leaves(merge(spec.kubelet.config, entry.kubelet.config)))
    for path in merged:
        if path[0] == "evictionSoft" and len(path) == 2 and ("evictionSoftGracePeriod", path[1]) not in merged:
            section = loc if path in dict(leaves(entry.kubelet.config)) else ("kubelet",)
            remedy = f"Add evictionSoftGracePeriod: {{{path[1]}: 1m}}."
            yield Finding(f"evictionSoft of {path[1]} has no grace period", remedy, (*section, "config", *path))


def _section(component: str, fields: Mapping[str, Any], loc: Loc) -> Iterator[Finding]:
    """Check the flags of one program, or the fields of one configuration file."""
    for name, value in fields.items():
        if remedy := remedy_if_owned(component, name):
            yield Finding(f"cannot set {name}: Nodebake manages this setting", remedy, (*loc, name), key=True)
        elif loc[-1] == "extraArgs" and _FILE_FLAG.fullmatch(name):
            problem = f"cannot set {name}: Nodebake cannot check flags that name a file or directory"
            yield Finding(problem, "Remove it.", (*loc, name), key=True)
        else:
            for path, leaf in leaves(value, (name,)):
                yield from _value(component, path, leaf, (*loc, *path))


def remedy_if_owned(component: str, name: str) -> str | None:
    """Return what to do instead of a flag or field that Nodebake owns, or None. The component is a key of OWNED."""
    for remedy, patterns in tables.OWNED[component].items():
        if any(fnmatchcase(name, pattern) for pattern in patterns.split()):
            return remedy
    return None


def _value(component: str, path: Loc, value: object, loc: Loc) -> Iterator[Finding]:
    name = ".".join(step for step in path if isinstance(step, str))
    text = json.dumps(value) if isinstance(value, int) else str(value)
    if isinstance(value, AmbiguousScalar):
        text = value.raw
        if value.meaning == "nothing":
            yield Finding(f"{name} has no value", "Give it a value, or remove the key.", loc)
            return
        if not _DECIMAL.fullmatch(text):
            problem = f"{name} is {text}, which some YAML readers read as {value.meaning}"
            yield Finding(problem, f'Write true, false, a decimal number, or "{text}" with quotes.', loc)
            return
    if component == "authentication" and name in ("jwt.issuer.url", "jwt.issuer.discoveryURL"):
        try:
            host_of_url(text)  # kube-apiserver accepts ports that do not exist
        except Malformed as error:
            yield Finding(error.problem, error.remedy, loc)
    if component == "authentication" and name == "jwt.issuer.certificateAuthority" and text:
        try:
            _clean_pem(text)
        except BakeError as error:
            yield Finding(error.problem, "Paste the output of: openssl x509 -in CA_FILE", loc)
    keys = tables.KUBELET_KEYS.get(str(path[0])) if component == "kubelet" and len(path) > 1 else None
    if keys and path[1] not in keys:
        close = difflib.get_close_matches(str(path[1]), keys, n=1)
        remedy = f"Did you mean {close[0]}?" if close else f"Use one of {', '.join(keys)}."
        yield Finding(f"unknown key {path[1]} in {path[0]}", remedy, loc, key=True)
    for rule in tables.REQUIRED:
        if rule.concerns(component, name) and not re.fullmatch(rule.values, text):
            yield Finding(f'cannot set {name} to "{text}"', rule.text, loc)
    for rule in tables.WEAKENING:
        if rule.concerns(component, name) and re.fullmatch(rule.values, text):
            problem = f"this value of {name} {rule.text}"
            yield Finding(problem, "Remove it unless you need it.", loc, Kind.WEAK_SETTING, f"{component}/{name}")
