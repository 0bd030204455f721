"""Reject changes that a running cluster does not support, by comparing this build with the cluster's history.

The build host cannot know which generation is installed. So a value may stay as it was last built, or return to the
base's value. Any other change needs `accept=` with its name. The cluster checks versions and subnets again.
"""

import hmac
import json
import re
import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping
from enum import StrEnum
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Any, Final

from nodebake.builder.clusterfile import schema
from nodebake.builder.clusterfile.locations import Document
from nodebake.builder.clusterfile.schema import ClusterFile
from nodebake.builder.clusterfile.validation import CONTROL_PLANE_TAINT
from nodebake.builder.model.cluster import Cluster, Node, join_ranges
from nodebake.builder.model.history import Difference, History
from nodebake.builder.model.versions import numbers, setting
from nodebake.builder.render import kinds, objects, operator_objects
from nodebake.builder.sources.components import versions_of
from nodebake.builder.util import text_files
from nodebake.builder.util.errors import BakeError, BakeErrors, Location
from nodebake.protocol.machine.data_disks import SERVICE_FOLDERS
from nodebake.protocol.updates.facts import FIXED, Facts, Topic, is_denied, natural_order, removed_kubelets
from nodebake.protocol.versions import distance, minor

PROCEDURES: Final = '"Changing a running cluster" in recipes/docs/cluster-file.md'
_WITH_DATA: Final = ("kubernetes", "etcd")  # the components that store and interpret the cluster's data

# Fields that the API server does not change in an existing object, with their default values.
# tests/integration/updates/test_running_cluster.py tries each one.
IMMUTABLE: Final[Mapping[str, Mapping[str, Any]]] = {
    "ClusterRoleBinding": {"roleRef": None},
    "CSIDriver": {"spec.attachRequired": True, "spec.volumeLifecycleModes": ["Persistent"]},
    "CustomResourceDefinition": {"spec.scope": None},
    "DaemonSet": {"spec.selector": None},
    "Deployment": {"spec.selector": None},
    "EndpointSlice": {"addressType": None},
    "IngressClass": {"spec.controller": None},
    "Job": {
        "spec.backoffLimitPerIndex": None,
        "spec.completionMode": "NonIndexed",
        "spec.completions": None,
        "spec.managedBy": None,
        "spec.podFailurePolicy": None,
        "spec.selector": None,
        "spec.successPolicy": None,
        "spec.template": None,
    },
    "PersistentVolume": {"spec.nodeAffinity": None, "spec.volumeMode": "Filesystem"},
    "PersistentVolumeClaim": {
        "spec.accessModes": None,
        "spec.selector": None,
        "spec.storageClassName": None,
        "spec.volumeMode": "Filesystem",
    },
    "PriorityClass": {"preemptionPolicy": "PreemptLowerPriority", "value": 0},
    "ReplicaSet": {"spec.selector": None},
    "ResourceQuota": {"spec.scopes": None},
    "RoleBinding": {"roleRef": None},
    "RuntimeClass": {"handler": None},
    "Secret": {"type": "Opaque"},
    "Service": {"spec.clusterIP": None, "spec.loadBalancerClass": None},
    "StatefulSet": {
        "spec.podManagementPolicy": "OrderedReady",
        "spec.selector": None,
        "spec.serviceName": None,
        "spec.volumeClaimTemplates": None,
    },
    "StorageClass": {
        "parameters": None,
        "provisioner": None,
        "reclaimPolicy": "Delete",
        "volumeBindingMode": "Immediate",
    },
}
_CONTENT: Final = ("data", "binaryData", "stringData")  # of a ConfigMap or Secret with `immutable: true`
# The fields of a PersistentVolume that do not say where the data is.
_NOT_A_SOURCE: Final = frozenset(
    (
        "accessModes",
        "capacity",
        "claimRef",
        "mountOptions",
        "nodeAffinity",
        "persistentVolumeReclaimPolicy",
        "storageClassName",
        "volumeAttributesClassName",
        "volumeMode",
    )
)


class Restricted(StrEnum):
    """The topics of the facts that cannot change, or only in some ways, once a cluster is installed."""

    VERSIONS = "data versions"  # component -> version
    SETTINGS = FIXED
    MACHINES = "roles"  # machine -> result of _role()
    IPV6 = "IPv6 addresses"  # machine -> address
    DISKS = "service disks"  # machine -> result of _service_disks()
    OBJECTS = "immutable fields"  # title of an object -> JSON: field -> keyed digest, because objects may be secret
    NETWORKS = "interfaces"  # machine -> names of the cards that carry its address
    RELEASES = "releases"  # has NAMESPACE/NAME for each entry of helmCharts
    KEYS = "lasting keys"  # has helmCharts and the keys for logins while they are in use


Refusal = tuple[str, BakeError]  # the name for accept=, and the error without that argument


def restricted_values(cluster: Cluster, key: bytes | None) -> Facts:
    """Return the facts of this build that a running cluster restricts.

    Args:
        key: 32 secret bytes for the keyed digests. Without a key, objects are left out.
    """
    images = dict.fromkeys(("coredns", "pause"), "any")  # no immutable field contains one of these images
    digests = {title(item): dict(_digests(item, key)) for item in objects.other_objects(cluster, images)} if key else {}
    uses = {
        "helmCharts": cluster.has_helm,
        "access.machineUsers": bool(cluster.users),
        "access.consolePassword": cluster.has_console_password,
    }
    return {
        Restricted.VERSIONS: versions_of(cluster),
        Restricted.SETTINGS: {
            **cluster.fixed_networking,
            "kubernetes.etcd.topology": cluster.etcd,
            "kubernetes.kubeProxy": "true" if cluster.kube_proxy else "false",
            "operatingSystem.diskEncryption": "true" if cluster.disk_encryption else "false",
        },
        Restricted.IPV6: {node.name: str(node.ipv6.address) for node in cluster.nodes if node.ipv6},
        Restricted.DISKS: {node.name: _service_disks(node) for node in cluster.nodes},
        Restricted.MACHINES: {node.name: _role(node) for node in cluster.nodes},
        Restricted.OBJECTS: {name: json.dumps(fields, sort_keys=True) for name, fields in digests.items() if fields},
        Restricted.NETWORKS: {node.name: " ".join(link.name for link in node.network.links) for node in cluster.nodes},
        Restricted.RELEASES: {chart.title: "" for chart in cluster.helm_charts},
        Restricted.KEYS: {name: "" for name, is_used in uses.items() if is_used},
    }


def _service_disks(node: Node) -> str:
    """Describe the disks of etcd, containerd and the kubelet. No update moves their data."""
    disks = [disk for disk in node.system.disks if disk.mount_point in SERVICE_FOLDERS] if node.system else []
    return " and ".join(sorted(f"{disk.mount_point} ({disk.filesystem})" for disk in disks)) or "none"


def _role(node: Node) -> str:
    """Return "ROLE ADDRESS", followed by " etcd" for an etcd member. An address that may change is "any"."""
    address = node.address if node.role in ("control-plane", "etcd") else "any"
    return f"{node.role} {address}{' etcd' if node.runs_etcd else ''}"


def check(cluster: Cluster, history: History, now: Facts, accepted: Collection[str]) -> None:
    """Check that a running cluster supports all changes since its history.

    Args:
        now: The result of restricted_values().
        accepted: The names from `accept=`.

    Raises:
        BakeErrors: One error for each unsupported change that is not accepted.
    """
    if not history.records:
        return
    comparison = _Comparison(cluster, history, now)
    checks = (
        comparison.versions,
        comparison.settings,
        comparison.machines,
        comparison.networks,
        comparison.removals,
        comparison.denials,
        comparison.taints,
    )
    refusals = [refusal for run in checks for refusal in run() if refusal[0] not in accepted]
    # A new serviceSubnet means a new cluster, and changes the address of the DNS Service too.
    if not refusals and "networking.serviceSubnet" not in dict(comparison.settings()):
        refusals = [refusal for refusal in comparison.objects() if refusal[0] not in accepted]
    if errors := list({str(error): error for _, error in refusals}.values()):
        names = ",".join(sorted({*accepted, *dict(refusals)}))
        last = errors[-1]
        remedy = (
            f"{last.remedy}\n  -> If the cluster never had the old value, or a procedure says so, add "
            f"accept={shlex.quote(names)}"
        )
        raise BakeErrors([*errors[:-1], BakeError(last.problem, where=last.where, remedy=remedy)])


class _Comparison:
    """Compares a build with the history, and finds the place of each change in the cluster file or in a manifest."""

    def __init__(self, cluster: Cluster, history: History, now: Facts) -> None:
        self._cluster = cluster
        self._history = history
        self._now = now

    @cached_property
    def _file(self) -> tuple[ClusterFile, Document]:
        return schema.read(self._cluster.file)

    def _changed(self, topic: Restricted) -> Iterator[tuple[str, str, str]]:
        """Yield name, last value and new value. Removed names count, because the cluster may still have them."""
        first, last = self._history.first_and_last(topic)
        for name, value in self._now[topic].items():
            if name in last and value not in (first.get(name), last[name]):
                yield name, last[name], value

    def versions(self) -> Iterator[Refusal]:
        """Refuse an earlier release of any component, and check the minor versions of those that store data.

        A return to the base's release counts too, because a reverted cluster file looks the same.
        """
        # The minor version of etcd follows from that of Kubernetes, so one error is enough.
        yield from islice(self._minor_versions(), 1)
        _, last = self._history.first_and_last(Restricted.VERSIONS)
        for name, version in self._now[Restricted.VERSIONS].items():
            old = last.get(name, version)
            is_checked = name in _WITH_DATA and distance(old, version) != 0
            if numbers(version) < numbers(old) and not is_checked:
                problem = f"cannot downgrade {name} from {old} to {version}: the machines may lose security fixes"
                yield self._version_refusal(name, problem, f"set {setting(name)} to {old} or later")

    def _minor_versions(self) -> Iterator[Refusal]:
        """Refuse a new minor version that is neither the same nor the next one."""
        page = "recipes/docs/update-the-cluster.md"
        for name, old, version in self._changed(Restricted.VERSIONS):
            steps = distance(old, version)
            if name in _WITH_DATA and steps not in (0, 1):
                problem = f"cannot change {name} of a running cluster from {old} to {version}"
                problem += ": that is a downgrade" if steps < 0 else ": that skips a minor version"
                remedy = f"write {setting(name)}: {old}, or a release of the minor version after {minor(old)}"
                yield self._version_refusal(name, problem, f"{remedy}: {page}")

    def _version_refusal(self, component: str, problem: str, remedy: str) -> Refusal:
        key = setting(component)
        return key, BakeError(problem, where=self._file[1].place(*key.split(".")), remedy=remedy)

    def settings(self) -> Iterator[Refusal]:
        for name, old, value in self._changed(Restricted.SETTINGS):
            problem = f"cannot change {name} of a running cluster from {old} to {value}"
            remedy = f"restore the value {old}, or follow {PROCEDURES}"
            key = name
            if old.partition(",")[0] == value.partition(",")[0]:  # see Cluster.fixed_networking
                key = "networking.ipv6"
                problem = f"cannot add, change or remove {key} in a running cluster: Nodes keep their address ranges"
                remedy = f"undo this change, or create a new cluster: {PROCEDURES}"
            yield name, BakeError(problem, where=self._file[1].place(*key.split(".")), remedy=remedy)

    def machines(self) -> Iterator[Refusal]:
        remedy = f"undo this change, or replace the machine with one that has another name: {PROCEDURES}"
        for name, old, machine in self._changed(Restricted.MACHINES):
            old_role, old_address, *_ = old.split()
            role, address, *_ = machine.split()
            if role != old_role:
                problem = f"cannot change the role of {name} in a running cluster from {old_role} to {role}"
                yield name, BakeError(problem, where=self._place(name, "role"), remedy=remedy)
            elif address != old_address:
                problem = f"cannot change the address of {name} in a running cluster from {old_address} to {address}"
                yield name, BakeError(problem, where=self._place(name, "address"), remedy=remedy)
        for name, old, address in self._changed(Restricted.IPV6):
            problem = f"cannot change the IPv6 address of {name} in a running cluster from {old} to {address}"
            yield name, BakeError(problem, where=self._place(name, "address6"), remedy=remedy)
        for name, old, disks in self._changed(Restricted.DISKS):
            problem = f"cannot change the service disks of {name} from {old} to {disks}: an update moves no data"
            remedy = f"undo this change, or follow {PROCEDURES}"
            yield "operatingSystem.disks", BakeError(problem, where=self._place(name, "name"), remedy=remedy)
        old_members = etcd_members(self._history.facts)
        members = etcd_members(self._now)
        bases = (self._history.base, self._history.without_receipt.base)
        if set(old_members).isdisjoint(members) and any(members != etcd_members(base.facts) for base in bases):
            problem = f"cannot replace all etcd members at once: the cluster's data is on {', '.join(old_members)}"
            remedy = f"keep at least one until the others have joined: {PROCEDURES}"
            yield "nodes", BakeError(problem, where=self._place(members[0], "name"), remedy=remedy)

    def removals(self) -> Iterator[Refusal]:
        file = self._cluster.file
        _, releases = self._history.first_and_last(Restricted.RELEASES)
        removed = self._history.facts.get(Restricted.KEYS, {}).keys() - self._now[Restricted.KEYS].keys()
        if releases and "helmCharts" in removed:
            problem = f"cannot remove the key helmCharts: Helm must first uninstall {', '.join(releases)}"
            remedy = "write helmCharts: [], and update the cluster. Then remove the key, and add accept=helmCharts"
            yield "helmCharts", BakeError(problem, where=file, remedy=remedy)
        if "access.machineUsers" in removed:
            problem = "cannot remove the last account: after the update, only a console password could let you in"
            remedy = f"keep one entry of access.machineUsers with a key, or follow {PROCEDURES}"
            yield "access.machineUsers", BakeError(problem, where=file, remedy=remedy)
        if "access.consolePassword" in removed and self._cluster.has_os_image and not self._cluster.users:
            problem = "cannot disable the console password: after the update, nobody could log in to undo that"
            remedy = "add an account to access.machineUsers"
            yield "access.consolePassword", BakeError(problem, where=file, remedy=remedy)

    def denials(self) -> Iterator[Refusal]:
        """Refuse the name of a machine that was denied when it left, because the name is all that a denial checks."""
        before = {Topic.MACHINES.value: self._history.last_values(Topic.MACHINES)}
        allowed = {node.name for node in self._cluster.kubelets if not node.denied}
        returning = allowed & removed_kubelets(self._history.facts)
        if denied := sorted((name for name in returning if is_denied(before, name)), key=natural_order):
            problem = f"cannot add {join_ranges(denied)} again: a denied machine's certificate would be accepted again"
            remedy = f"use another name, or list the name under `removed` in its pool: {PROCEDURES}"
            yield "access.denied", BakeError(problem, where=self._place(denied[0], "name"), remedy=remedy)

    def taints(self) -> Iterator[Refusal]:
        """Ask for a choice when the first or the last worker changes the default taint of existing control planes."""
        before = self._history.facts.get(Topic.MACHINES, {})
        had_workers = any(machine.startswith("worker") for machine in before.values())
        if had_workers == bool(self._cluster.workers):
            return
        spec, _ = self._file
        undecided = {entry.name for entry in (*spec.nodes, *spec.pools) if entry.taints is None}
        existing = [node for node in self._cluster.control_planes if node.name in before]
        changed = [node for node in existing if not before[node.name].startswith(node.role_and_taints)]
        if names := [node.name for node in changed if (node.pool or node.name) in undecided]:
            listed = join_ranges(names)
            problem = (
                f"cannot remove the last worker: that would open {listed} to the pods of all namespaces"
                if had_workers
                else f"cannot add the first worker: that would taint {listed}, and strand pods with local volumes there"
            )
            remedy = (
                "choose in each control plane's entry: write `taints: []` to run workloads there, or "
                f'`taints: ["{CONTROL_PLANE_TAINT}"]` to keep new pods off'
            )
            yield "taints", BakeError(problem, where=self._place(names[0], "name"), remedy=remedy)

    def networks(self) -> Iterator[Refusal]:
        """Refuse to replace all cards at once. That usually renames a card, which no rollback undoes."""
        machines: dict[tuple[str, str], list[str]] = {}  # by old and new cards
        for name, old, new in self._changed(Restricted.NETWORKS):
            if set(old.split()).isdisjoint(new.split()):
                machines.setdefault((old, new), []).append(name)
        key = "machineNetwork.interface"
        remedy = f"restore the old value, or follow {PROCEDURES}. An interface chosen at the console can be accepted"
        for (old, new), names in machines.items():
            problem = (
                f"cannot change the interfaces of {join_ranges(names)} from {old} to {new}: an update must keep one"
            )
            yield key, BakeError(problem, where=self._place_of_network(names[0], key), remedy=remedy)

    def _place_of_network(self, name: str, key: str) -> Location:
        """Return the place of a key in the machine's entry, or else in the cluster's settings."""
        _, document = self._file
        entry = document.entry_of(name)
        places = [(*owner, *key.split(".")) for owner in (entry, ())]
        return document.place(*next((place for place in places if document.contains(*place)), entry))

    def objects(self) -> Iterator[Refusal]:
        remedy = f"give the object another name, or follow {PROCEDURES}"
        for name, old, new in self._changed(Restricted.OBJECTS):
            fields = " and ".join(_changed_keys(old, new))
            problem = f"cannot change {fields} of {name}: the API server rejects it for existing objects"
            yield name.replace(" ", "/"), BakeError(problem, where=self._place_of_object(name), remedy=remedy)

    def _place(self, name: str, key: str) -> Location:
        """Return the place of a machine's key in the cluster file."""
        _, document = self._file
        if entry := document.entry_of(name):
            return document.place(*entry, schema.POOL_KEYS.get(key, key) if entry[0] == "pools" else key)
        return Location(document.file)

    def _place_of_object(self, title: str) -> Location:
        """Return a volume's place in the cluster file, or the line of a manifest that names the object."""
        name = title.rpartition(" ")[2].rpartition("/")[2]
        if title.startswith("PersistentVolume "):
            for node in self._cluster.nodes:
                if any(f"{node.name}-{volume.name}" == name for volume in node.volumes):
                    return self._place(node.name, "volumes")
        files = [file.path for file in self._cluster.extra_objects]
        return next(_lines_naming(files, name), Location(self._cluster.file))


def etcd_members(facts: Difference) -> list[str]:
    """Return the sorted names of etcd's members in the topic Restricted.MACHINES."""
    return sorted(name for name, role in facts[Restricted.MACHINES].items() if role and role.endswith(" etcd"))


def _changed_keys(old_json: str, new_json: str) -> list[str]:
    """Return the keys in which two flat JSON objects differ."""
    return sorted(dict(json.loads(old_json).items() ^ json.loads(new_json).items()))


def title(item: Mapping[str, Any]) -> str:
    """Return kind, namespace and name of an object."""
    metadata = item["metadata"]
    namespace = f"{metadata['namespace']}/" if "namespace" in metadata else ""
    return f"{item['kind']} {namespace}{metadata['name']}"


def immutable(item: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield each field that cannot change, and its value."""
    if item["apiVersion"].rpartition("/")[0] not in operator_objects.OWN_GROUPS:
        return  # a custom resource, whose kind may have the same name
    kind = item["kind"]
    spec = item["spec"] if isinstance(item.get("spec"), dict) else {}  # the API server reports a malformed object later
    if kind == "Job" and "ttlSecondsAfterFinished" in spec:
        return  # the cluster deletes it, and the next one may differ
    for path, default in IMMUTABLE.get(kind, {}).items():
        value: Any = item
        for step in path.split("."):
            value = value.get(step) if isinstance(value, Mapping) else None
        if value is None:
            value = default
        if value is not None:
            yield path, value
    if kind == "PersistentVolume":
        yield from ((f"spec.{name}", value) for name, value in spec.items() if name not in _NOT_A_SOURCE)
    if kind == "Pod":
        containers = {
            field: [{**entry, "image": ""} for entry in kinds.values_at(spec, [field]) if isinstance(entry, dict)]
            for field in ("containers", "initContainers")
        }
        yield "spec", spec | containers
    if kind in ("ConfigMap", "Secret") and item.get("immutable"):
        yield from ((name, item[name]) for name in _CONTENT if name in item)
        yield "immutable", True


def _digests(item: Mapping[str, Any], key: bytes) -> Iterator[tuple[str, str]]:
    for path, value in immutable(item):
        text = json.dumps([title(item), path, value], sort_keys=True, default=str)
        yield path, hmac.digest(key, text.encode(), "sha256").hex()[:16]


def _lines_naming(files: Iterable[Path], name: str) -> Iterator[Location]:
    pattern = re.compile(rf"""\bname["']?:\s*["']?{re.escape(name)}["']?\s*(?:[,}}#]|$)""")
    for file in files:
        for number, line in enumerate(text_files.read(file, "the file").split("\n"), 1):
            if match := pattern.search(line):
                yield Location(file, number, match.start() + 1)
