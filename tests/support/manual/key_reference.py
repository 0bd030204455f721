"""Generate the reference of the cluster file's keys from its JSON Schema."""

import json
import re
from collections.abc import Iterator
from functools import cache
from typing import Any

from nodebake.builder.clusterfile import schema
from tests.support.manual.command_reference import escape

Shape = dict[str, Any]

# Heading -> its top-level keys. All other keys stand under the first heading.
_SECTIONS = {
    "Network settings": ("machineNetwork",),
    "Nodes and pools": ("nodes", "pools"),
    "Operating system settings": ("operatingSystem",),
    "Media settings": ("media",),
    "Access settings": ("access",),
    "Certificate settings": ("certificates",),
    "Kubernetes and kubelet": ("kubernetes", "kubelet"),
    "Pod and Service networks": ("networking",),
    "Add-ons and monitoring": ("addons", "monitoring"),
    "Workloads": ("images", "registries", "extraObjects", "helmCharts"),
    "Downloads": ("downloads",),
}
# Key -> the section of the manual that explains it
_LINKS = {
    "base": "#base-files",
    "versions": "update-the-cluster.md#component-versions",
    "acknowledgedWarnings": "warnings.md",
    "machineNetwork.interface": "machines.md#network-interfaces",
    "machineNetwork.netplan": "machines.md#bonds-vlans-and-bridges",
    "nodes[].extraNetworks": "machines.md#routes-and-extra-networks",
    "nodes[].labels": "#labels-and-taints",
    "nodes[].taints": "#labels-and-taints",
    "nodes[].volumes": "#local-volumes",
    "pools[].removed": "add-and-remove-machines.md#remove-a-worker",
    "operatingSystem.files": "machines.md#files",
    "operatingSystem.units": "machines.md#machine-settings",
    "operatingSystem.disks": "machines.md#disks",
    "operatingSystem.installDisk": "machines.md#disk-selection",
    "operatingSystem.type": "machines.md#operating-system",
    "operatingSystem.kernel": "machines.md#other-kernels",
    "operatingSystem.extraPackages": "machines.md#extra-packages-and-kernel-modules",
    "operatingSystem.diskEncryption": "machines.md#diskencryption",
    "media.type": "other-media.md#thin-media",
    "media.installBy": "replace-a-machine.md#worker-admission",
    "media.maxFileSize": "carry-media.md#fit-bundles-and-exports-to-your-media",
    "media.isoPassphrase": "machines.md#isopassphrase",
    "access.machineUsers": "#accounts",
    "access.consolePassword": "install.md#log-in",
    "access.clusterAdmins": "give-access.md",
    "access.denied": "revoke-access.md#deny-a-machine",
    "certificates.validity": "certificates.md#expiry-dates",
    "certificates.endorsements": "certificates.md#endorsements",
    "kubernetes.version": "update-the-cluster.md#kubernetes-versions",
    "kubernetes.apiServer.extraArgs": "kubernetes.md#flags",
    "kubernetes.apiServer.publicCertificate": "certificates.md#custom-api-certificate",
    "kubernetes.apiServer.authentication": "kubernetes.md#authentication",
    "kubernetes.apiServer.auditPolicy": "kubernetes.md#audit-policy",
    "kubernetes.apiServer.podSecurity": "kubernetes.md#pod-security",
    "kubernetes.etcd.backupTarget": "back-up.md#set-up-a-backup-target",
    "kubernetes.kubeProxy": "kubernetes.md#kube-proxy",
    "kubelet.config": "kubernetes.md#kubelet",
    "networking.ipv6": "networks.md#use-dual-stack",
    "networking.podNetwork": "networks.md#custom-pod-networks",
    "addons.coreDNS": "kubernetes.md#dns",
    "addons.localStorage": "kubernetes.md#volumes",
    "addons.serviceAddresses": "kubernetes.md#load-balancers",
    "addons.ingress": "kubernetes.md#ingress-and-gateways",
    "monitoring.syslog": "monitor.md#send-logs-to-a-collector",
    "monitoring.namespace": "monitor.md",
    "images": "#workload-images",
    "registries": "#registry-credentials",
    "extraObjects": "#extra-objects",
    "helmCharts": "helm-releases.md",
    "downloads.hosts": "#mirrors-and-logins",
    "downloads.debianVersions": "update-the-cluster.md#update-the-operating-system",
}


def keys() -> str:
    """Return a list of all keys, under the headings of _SECTIONS."""
    grouped = {key for names in _SECTIONS.values() for key in names}
    top_level = [key for key in _root()["properties"] if key not in grouped]
    paragraphs = []
    for title, names in {"Top-level keys": top_level, **_SECTIONS}.items():
        paragraphs += [f"### {title}", "\n".join(line for name in names for line in _lines(name, _root()))]
    return "\n\n".join(paragraphs) + "\n"


@cache
def _root() -> Shape:
    return schema.json_schema()


def _mapping(field: Shape) -> Shape:
    """Return the shape of a field's mapping, or of the mappings in its list. A field without keys gives {}."""
    value = field.get("items", field)
    for choice in value.get("anyOf", [value]):
        if "$ref" in choice:
            return _root()["$defs"][choice["$ref"].rpartition("/")[2]]
    return {}


def _lines(path: str, parent: Shape) -> Iterator[str]:
    """Yield the line of a key, and those of the keys below it. A shape that two keys share is described once."""
    owner, _, name = path.rpartition(".")
    field = parent["properties"][name]
    mapping = _mapping(field)
    children = list(mapping.get("properties", ()))
    sentences = _describe(field)
    if path == "pools":
        node_keys = _mapping(_root()["properties"]["nodes"])["properties"]
        node_only = [key for key in node_keys if key not in children]
        sentences.append(f"A pool has the keys of a node, except {_code(node_only)}")
        children = [key for key in children if mapping["properties"][key] != node_keys.get(key)]
    elif owner == "nodes[]" and children and name in _root()["properties"]:
        sentences.append(f"Keys: {_code(children)}")
        children = []
    is_list = field.get("type") == "array"
    is_heading = children and not is_list and (not owner or field["description"].endswith(" settings"))
    if not is_heading:  # the paths of the keys below already say as much
        label = f"[`{path}`]({_LINKS[path]})" if path in _LINKS else f"`{path}`"
        default = "required" if name in parent.get("required", ()) else _default(field)
        suffix = f" ({default})" if default else ""
        yield f"- {label}{suffix}: {'. '.join(sentences)}."
    for child in children:
        yield from _lines(f"{path}{'[]' if is_list else ''}.{child}", mapping)


def _describe(field: Shape) -> list[str]:
    """Return the description, and the choices, range or example that it does not contain."""
    text = escape(field["description"]).replace("*", r"\*")
    choices = field.get("enum", [field["const"]] if "const" in field else [])
    choices = field.get("propertyNames", {}).get("enum", choices)
    for choice in choices:
        text = re.sub(rf"(?<=[.;] ){choice}(?=: )|^{choice}(?=: )", f"`{choice}`", text)
    if any(f"`{choice}`" not in text for choice in choices if choice != field.get("default")):
        return [f"{text}: {_code(choices)}"]
    if "maximum" in field:
        return [text, f"From {field['minimum']} to {field['maximum']}"]
    examples = field.get("items", field).get("examples")
    if examples and not _default(field):
        return [text, f"Example: `{json.dumps(examples[:1] if 'items' in field else examples[0])}`"]
    return [text]


def _default(field: Shape) -> str:
    """Return the default as one writes it in the cluster file, or "" if it is empty."""
    value = field.get("default")
    if value in (None, [], {}):
        return ""
    text = json.dumps(value).replace('"', "")
    return f"`{text}`"


def _code(words: list[str]) -> str:
    return ", ".join(f"`{word}`" for word in words)
