"""Reject changes that a running cluster does not support, by comparing this build with the last one.

The secret store has a file `last-bake.json` with the values that a running cluster restricts. Objects may contain
secrets, so the file has only keyed digests of them. Without the file, every change is accepted: remove the file if the
cluster was never installed.
"""

from __future__ import annotations

import hmac
import json
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, Final, NamedTuple

from recipes.agent.protocol.versions import distance, minor
from recipes.clusterfile import schema
from recipes.clusterfile.locations import Document
from recipes.clusterfile.schema import ClusterFile
from recipes.model.cluster import Cluster, Node, bond_device, join_ranges
from recipes.render import objects, operator_objects
from recipes.sources.components import COMPONENTS, components_of
from recipes.util.errors import BakeError, BakeErrors, Location

PROCEDURES: Final = '"Changing a running cluster" in recipes/docs/reference/cluster-file.md'

# Fields that the API server does not change in an existing object, with their default values.
# tests/integration/test_running_cluster.py tries each one.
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


class RestrictedValues(NamedTuple):
    """The values that cannot change, or only in some ways, once a cluster is installed from a build.

    Attributes:
        versions: Component -> version, for the components that store and interpret the cluster's data.
        settings: Key of the cluster file, with dots -> value.
        machines: Machine name -> "ROLE ADDRESS", followed by " etcd" for an etcd member.
        objects: Title of an object -> immutable field -> keyed digest of its value.
        networks: Machine name -> key of the cluster file -> value, for the keys that only an installation applies.
        releases: NAMESPACE/NAME of each entry of helmCharts.
        has_login: Whether an account has a key or a password.
    """

    versions: dict[str, str]
    settings: dict[str, Any]
    machines: dict[str, str]
    objects: dict[str, dict[str, str]]
    networks: dict[str, dict[str, str]]
    releases: Sequence[str] = ()
    has_login: bool = False


def restricted_values(cluster: Cluster, key: bytes, before: Mapping[str, Any] | None) -> RestrictedValues:
    """Return the values of this build that a running cluster restricts.

    The result includes objects of earlier builds, because the cluster may not have had the update that deletes them.

    Args:
        cluster: The cluster of this build.
        key: 32 secret bytes for the keyed digests.
        before: The restricted values of the last build as parsed JSON, or None for the first build.
    """
    images = dict.fromkeys(("coredns", "pause"), "any")  # no immutable field contains one of these images
    current = {title(item): dict(_digests(item, key)) for item in objects.other_objects(cluster, images)}
    earlier = before["objects"] if before else {}
    components = components_of(cluster)
    return RestrictedValues(
        {name: components[name].version for name in ("kubernetes", "etcd")},
        {
            "networking.podSubnet": str(cluster.pod_subnet),
            "networking.serviceSubnet": str(cluster.service_subnet),
            "networking.dnsDomain": cluster.dns_domain,
            "networking.nodeCIDRMaskSize": cluster.node_cidr_mask,
            "podNetwork": cluster.pod_network,
            "flannelBackend": cluster.flannel_backend,
            "etcd": cluster.etcd,
            "kubeProxy": "true" if cluster.kube_proxy else "false",
            "diskEncryption": "true" if cluster.disk_encryption else "false",
        },
        {node.name: f"{node.role} {node.address}{' etcd' if node.runs_etcd else ''}" for node in cluster.nodes},
        earlier | {name: fields for name, fields in current.items() if fields},
        {node.name: _cards(node) for node in cluster.nodes},
        [chart.title for chart in cluster.helm_charts],
        any(user.ssh_authorized_keys or user.password_hash for user in cluster.users),
    )


def _cards(node: Node) -> dict[str, str]:
    """Return the cards of the first network, and the bonds of the others. netplan cannot rearrange them safely."""
    extra_bonds = [
        f"{bond_device(number)} ({network.bond}) of {' '.join(link.name for link in network.links)}"
        for number, network in enumerate(node.extra_networks, 1)
        if network.bond
    ]
    values = {
        "links": " ".join(link.name for link in node.network.links),
        "bond": node.network.bond,
        "extraNetworks": ", ".join(extra_bonds),
    }
    return {key: value for key, value in values.items() if value}


def check(cluster: Cluster, before: Mapping[str, Any], now: RestrictedValues, record: Path) -> None:
    """Check that a running cluster supports all changes since the last build.

    Args:
        cluster: The cluster of this build.
        before: The restricted values of the last build, as parsed JSON.
        now: The restricted values of this build.
        record: The file that `before` was read from. The remedy names it.

    Raises:
        BakeErrors: One error for each unsupported change.
    """
    comparison = _Comparison(cluster)
    errors = [
        *comparison.versions(before["versions"], now.versions),
        *comparison.settings({"diskEncryption": "false", **before["settings"]}, now.settings),
        *comparison.machines(before["machines"], now.machines),
    ]
    errors = errors or list(comparison.networks(before.get("networks", {}), now.networks))
    if before.get("releases") and not cluster.has_helm:
        errors.append(
            BakeError(
                f"cannot remove the key helmCharts: Helm must first uninstall {', '.join(before['releases'])}",
                where=cluster.file,
                remedy="write helmCharts: [], and update the cluster. Then remove the key",
            )
        )
    if before.get("has_login") and not now.has_login:
        errors.append(
            BakeError(
                "cannot remove the last account of users: after the update, nobody could log in to undo that",
                where=cluster.file,
                remedy=f"keep one account with a key, or follow {PROCEDURES}",
            )
        )
    errors = errors or list(comparison.objects(before["objects"], now.objects))
    if errors:
        last = errors[-1]
        remedy = f"{last.remedy}\n  -> If the cluster was never installed: rm {shlex.quote(str(record))}"
        raise BakeErrors([*errors[:-1], BakeError(last.problem, where=last.where, remedy=remedy)])


class _Comparison:
    """A comparison of two builds. It reports each change with its place in the cluster file or in a manifest."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    @cached_property
    def _file(self) -> tuple[ClusterFile, Document]:
        return schema.read(self._cluster.file)

    def versions(self, before: Mapping[str, str], now: Mapping[str, str]) -> Iterator[BakeError]:
        """Yield an error if a new minor version is neither the same nor the next one.

        The version of etcd follows from that of Kubernetes, so only the first error is reported.
        """
        runbook = "recipes/docs/runbook/update-the-cluster.md"
        for name, version in now.items():
            old = before[name]
            steps = distance(old, version)
            if steps in (0, 1):
                continue
            problem = f"cannot change {name} of a running cluster from {old} to {version}"
            problem += ": that is a downgrade" if steps < 0 else ": that skips a minor version"
            if name == "kubernetes":
                remedy = f"write kubernetesVersion: {old}, or a release of the minor version after {minor(old)}"
                yield BakeError(problem, where=self._file[1].place("kubernetesVersion"), remedy=f"{remedy}: {runbook}")
            else:
                remedy = f"build and apply each minor version in turn, never an earlier one: {runbook}"
                yield BakeError(problem, where=COMPONENTS, remedy=remedy)
            return

    def settings(self, before: Mapping[str, Any], now: Mapping[str, Any]) -> Iterator[BakeError]:
        for name, value in now.items():
            old = before.get(name, value)
            if old == value:
                continue
            yield BakeError(
                f"cannot change {name.rpartition('.')[2]} of a running cluster from {old} to {value}",
                where=self._file[1].place(*name.split(".")),
                remedy=f"restore the value {old}, or follow {PROCEDURES}",
            )

    def machines(self, before: Mapping[str, str], now: Mapping[str, str]) -> Iterator[BakeError]:
        remedy = f"undo this change, or replace the machine with one that has another name: {PROCEDURES}"
        for name, machine in now.items():
            old = before.get(name, machine)
            if old == machine:
                continue
            (old_role, old_address, *_) = old.split()
            (role, address, *etcd) = machine.split()
            if role != old_role:
                problem = f"cannot change the role of {name} in a running cluster from {old_role} to {role}"
                yield BakeError(problem, where=self._place(name, "role"), remedy=remedy)
            elif address != old_address and (etcd or role == "control-plane"):
                problem = f"cannot change the address of {name} in a running cluster from {old_address} to {address}"
                yield BakeError(problem, where=self._place(name, "address"), remedy=remedy)
        old_members = _etcd_members(before)
        members = _etcd_members(now)
        if old_members and not set(old_members) & set(members):
            yield BakeError(
                f"cannot replace all etcd members at once: the cluster's data is on {', '.join(old_members)}",
                where=self._place(members[0], "name"),
                remedy=f"keep at least one until the others have joined: {PROCEDURES}",
            )

    def networks(
        self, before: Mapping[str, Mapping[str, str]], now: Mapping[str, Mapping[str, str]]
    ) -> Iterator[BakeError]:
        machines: dict[tuple[str, str, str], list[str]] = {}  # by key, old value and new value
        for name, network in now.items():
            for key in sorted({key for key, _ in network.items() ^ before.get(name, network).items()}):
                machines.setdefault((key, before[name].get(key, "none"), network.get(key, "none")), []).append(name)
        for (key, old, new), names in machines.items():
            yield BakeError(
                f"cannot change {key} of {join_ranges(names)} from {old} to {new}: updates keep cards and bonds",
                where=self._place_of_network(names[0], key),
                remedy=f"restore the old value, or follow {PROCEDURES}",
            )

    def _place_of_network(self, name: str, key: str) -> Location:
        """Return the place of a key in the machine's entry, or else in machineNetwork."""
        spec, document = self._file
        entries = [("nodes", at) for at, node in enumerate(spec.nodes) if node.name == name]
        entries += [("pools", at) for at, pool in enumerate(spec.pools) if pool.name == name.rpartition("-")[0]]
        keys = (key, "interface") if key == "links" else (key,)
        places = [(*owner, name) for owner in (entries[0], ("machineNetwork",)) for name in keys]
        return document.place(*next((place for place in places if document.contains(*place)), entries[0]))

    def objects(
        self, before: Mapping[str, Mapping[str, str]], now: Mapping[str, Mapping[str, str]]
    ) -> Iterator[BakeError]:
        for name, fields in now.items():
            old = before.get(name, fields)
            changed = [field for field in sorted({*old, *fields}) if old.get(field) != fields.get(field)]
            if changed == ["spec.clusterIP"] and not fields:  # the API server keeps an address that is left out
                continue
            if changed:
                yield BakeError(
                    f"cannot change {' and '.join(changed)} of {name}: the API server rejects it for existing objects",
                    where=self._place_of_object(name),
                    remedy=f"give the object another name, or follow {PROCEDURES}",
                )

    def _place(self, name: str, key: str) -> Location:
        """Return the place of a machine's key in the cluster file."""
        spec, document = self._file
        for index, node in enumerate(spec.nodes):
            if node.name == name:
                return document.place("nodes", index, key)
        for index, pool in enumerate(spec.pools):
            if pool.name == name.rpartition("-")[0]:
                return document.place("pools", index, "firstAddress" if key == "address" else key)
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


def _etcd_members(machines: Mapping[str, str]) -> list[str]:
    return [name for name, machine in machines.items() if machine.endswith(" etcd")]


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
    spec = item.get("spec") or {}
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
            field: [{**container, "image": ""} for container in spec.get(field) or ()]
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
        for number, line in enumerate(file.read_text(encoding="utf-8").splitlines(), 1):
            if match := pattern.search(line):
                yield Location(file, number, match.start() + 1)
