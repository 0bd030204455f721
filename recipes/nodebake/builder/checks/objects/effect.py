"""Find the operator's objects that will have no effect in this cluster, or may lack something.

A controller that would give an object its effect is recognized by the rights of its service account.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from nodebake.builder.addons.storage.objects import STORAGE_CLASS, ends_retention
from nodebake.builder.checks.objects.controllers import account_of, accounts_that_may
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.render import kinds, operator_objects
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning

Problem = tuple[Manifest, Kind, str, str]  # an object, the kind of warning, the reason, and the remedy
_SHOWN: Final = 5  # warnings for one kind of problem
_ENFORCE: Final = "pod-security.kubernetes.io/enforce"
_MULTUS: Final = "/thin_entrypoint"
_CNI_CONFIGURATION: Final = "/etc/cni/net.d"
# type of volume -> the program that the kubelet runs to mount it, and its Debian package
_VOLUME_CLIENTS: Final = {"iscsi": ("iscsiadm", "open-iscsi"), "nfs": ("mount.nfs", "nfs-common")}


def warnings(
    cluster: Cluster, rendered: Sequence[Manifest] = (), violation: Callable[[Object], str] = lambda _: ""
) -> list[BakeWarning]:
    """Return a warning, with place and remedy, for each object without effect in extraObjects.

    The API server must have accepted the objects.

    Args:
        cluster: The cluster with its extraObjects.
        rendered: The objects of helmCharts, which are checked too.
        violation: Returns the reason why Pod Security refuses the pods of a workload, or "".
    """
    contained, _ = operator_objects.read(cluster.extra_objects)
    contained = [*operator_objects.last_copies(contained), *rendered]
    manifests = [item for item in contained if kinds.group_kind(item.content)[0] in operator_objects.OWN_GROUPS]
    problems = list(_problems(cluster, manifests, violation))
    if not cluster.has_os_image:  # Nodebake's operating system has open-iscsi and nfs-common
        problems += _storage_clients(manifests)
    return as_warnings(cluster, problems)


def as_warnings(cluster: Cluster, problems: Iterable[Problem]) -> list[BakeWarning]:
    """Return named warnings. If many objects have the same problem, the last warning only counts the rest."""
    lines = []
    by_kind: dict[tuple[Kind, str], list[BakeWarning]] = defaultdict(list)
    for manifest, kind, problem, remedy in problems:
        name = title(manifest.content)
        warning = BakeWarning(kind, f"{manifest.where}: {name} {problem}. {remedy}", name.replace(" ", "/"))
        # The operator needs the name of each stop. An acknowledged warning must not take the place of an open one.
        if warning.stops or warning.matches(cluster.acknowledged_warnings):
            lines.append(warning)
        else:
            by_kind[kind, remedy].append(warning)
    for (kind, _), all_of_kind in by_kind.items():
        lines += all_of_kind[:_SHOWN]
        if len(all_of_kind) > _SHOWN:
            lines.append(BakeWarning(kind, f"{len(all_of_kind) - _SHOWN} more objects have this kind of problem"))
    return lines


def _problems(cluster: Cluster, manifests: Sequence[Manifest], violation: Callable[[Object], str]) -> Iterator[Problem]:
    """Yield each object that will not work."""
    contents = [manifest.content for manifest in manifests]
    classes = _storage_classes(cluster, contents)
    enforcers = accounts_that_may(contents, "networkpolicies", "watch")
    has_enforcer = any(account_of(item) in enforcers for item in _of_kind(contents, "DaemonSet"))
    enforces_policies = cluster.network_policy or cluster.pod_network != "flannel" or has_enforcer
    has_load_balancer = cluster.service_addresses or accounts_that_may(contents, "services/status", "update", "patch")
    has_ingress = cluster.ingress or accounts_that_may(contents, "ingresses/status", "update", "patch")
    for manifest in manifests:
        item = manifest.content
        kind = manifest.content["kind"]
        spec = item.get("spec") or {}
        if _pod(item) and (reason := violation(item)):
            yield (
                manifest,
                Kind.POD_SECURITY,
                f"cannot run in this namespace: it violates {reason}",
                f"Correct these fields, or use a namespace with the label {_ENFORCE}: privileged",
            )
        yield from _cni_problems(cluster, manifest)
        if cluster.local_storage and ends_retention(item):
            yield (
                manifest,
                Kind.REPLACED_STORAGE,
                "takes the place of the add-on localStorage, which keeps a deleted claim's data for seven days",
                "Upstream's provisioner erases that data at once. Remove its objects from extraObjects",
            )
        if kind == "NetworkPolicy" and not enforces_policies:
            yield (
                manifest,
                Kind.UNSERVED_OBJECT,
                "has no effect: flannel does not enforce network policies",
                "Remove addons.networkPolicy: false from the cluster file",
            )
        if kind == "Ingress" and not has_ingress:
            yield (
                manifest,
                Kind.UNSERVED_OBJECT,
                "has no effect: there is no ingress controller",
                "Add addons.ingress: true to the cluster file",
            )
        if kind == "Service" and spec.get("type") == "LoadBalancer" and not has_load_balancer:
            yield (
                manifest,
                Kind.UNSERVED_OBJECT,
                "gets no address: there is no controller for the type LoadBalancer",
                "Add addons.serviceAddresses to the cluster file, or use the type NodePort",
            )
        for claim in _claims(item):
            name = claim.get("storageClassName")
            if classes is None or name == "" or (name or "") in classes or claim.get("volumeName"):
                continue
            reason = (
                f"there is no storage class {name}" if name else "it names no storage class, and there is no default"
            )
            yield (
                manifest,
                Kind.UNSERVED_OBJECT,
                f"gets no volume: {reason}",
                "Name a class of addons.storageClasses in the cluster file, or add a StorageClass to extraObjects",
            )


def _cni_problems(cluster: Cluster, manifest: Manifest) -> Iterator[Problem]:
    """Yield an object whose pods can break the network of new pods, as _problems() does."""
    pod = _pod(manifest.content)
    words = [word for key in ("command", "args") for word in kinds.values_at(pod, ("containers", key))]
    if _MULTUS in words:
        if not _multus_renews_token(words):
            yield (
                manifest,
                Kind.MULTUS_TOKEN,
                "never renews its token, which expires after an hour. Then no new pod gets a network",
                "Use --multus-conf-file=auto and --cleanup-config-on-exit=true, without --skip-config-watch",
            )
    elif cluster.pod_network == "flannel" and _CNI_CONFIGURATION in _host_paths(pod):
        yield (
            manifest,
            Kind.CNI_CONFIGURATION,
            f"mounts {_CNI_CONFIGURATION}, so it may replace flannel's configuration",
            "If it is a pod network, write networking.podNetwork: none before you install the cluster",
        )


def _multus_renews_token(arguments: Iterable[object]) -> bool:
    """Return whether Multus enters its watch loop: see cmd/thin_entrypoint/main.go of v4.3.0."""
    flags = {name: value or "true" for name, _, value in (str(argument).partition("=") for argument in arguments)}
    return (
        flags.get("--cleanup-config-on-exit") == "true"
        and flags.get("--multus-conf-file", "auto") == "auto"
        and flags.get("--skip-config-watch") != "true"
    )


def _storage_clients(manifests: Sequence[Manifest]) -> Iterator[Problem]:
    """Yield each object that may need a program of the machines' own Linux, as _problems() does."""
    for manifest in manifests:
        item = manifest.content
        volumes = [item.get("spec") or {}] if item["kind"] == "PersistentVolume" else _pod(item).get("volumes") or ()
        for volume_type, (program, package) in _VOLUME_CLIENTS.items():
            if any(volume.get(volume_type) for volume in volumes):
                yield (
                    manifest,
                    Kind.MISSING_PROGRAM,
                    f"needs {program} on the machines, which Nodebake does not install",
                    f"Make sure that the operating system has {package}",
                )


def title(item: Object) -> str:
    """Return the name of an object in warnings, such as "Deployment shop/web"."""
    if kinds.group_kind(item) in kinds.cluster_scoped([]):
        return f"{item['kind']} {item['metadata']['name']}"
    return f"{item['kind']} {kinds.namespace(item)}/{item['metadata']['name']}"


def _of_kind(contents: Iterable[Mapping[str, Any]], *kinds: str) -> list[Mapping[str, Any]]:
    return [item for item in contents if item["kind"] in kinds]


def _pod(item: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the spec of the pods that an object stands for. It is empty for other objects."""
    return kinds.pod_template(item).get("spec") or {}


def _host_paths(pod: Mapping[str, Any]) -> set[str]:
    return {path.rstrip("/") or "/" for path in kinds.values_at(pod, ("volumes", "hostPath", "path"))}


def _claims(item: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    """Yield the specs of the PersistentVolumeClaims that an object is or creates."""
    if item["kind"] == "PersistentVolumeClaim":
        yield from kinds.values_at(item, ("spec",))
    elif item["kind"] == "StatefulSet":
        yield from kinds.values_at(item, ("spec", "volumeClaimTemplates", "spec"))


def _storage_classes(cluster: Cluster, contents: Sequence[Mapping[str, Any]]) -> set[str] | None:
    """Return the storage classes that claims may name, or None if a controller creates more of them.

    "" stands for a claim that names none: a default class or a volume without a class serves it.
    """
    if accounts_that_may(contents, "storageclasses", "create"):
        return None
    names = set(cluster.storage_classes)
    if cluster.local_storage:
        names |= {"", STORAGE_CLASS}
    for item in _of_kind(contents, "StorageClass"):
        names.add(item["metadata"]["name"])
        if (item["metadata"].get("annotations") or {}).get("storageclass.kubernetes.io/is-default-class") == "true":
            names.add("")
    volumes = _of_kind(contents, "PersistentVolume")
    return names | {(volume.get("spec") or {}).get("storageClassName") or "" for volume in volumes}
