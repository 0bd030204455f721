"""Name the claims of extraObjects and helmCharts that no backup will cover."""

from collections import defaultdict
from collections.abc import Sequence

from nodebake.builder.addons.storage.objects import STORAGE_CLASS
from nodebake.builder.checks.objects import controllers, effect, workload_claims
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.render import kinds, operator_objects
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning
from nodebake.protocol.backups import claims

_DEFAULT_CLASS = "storageclass.kubernetes.io/is-default-class"
_CLAIM_SOURCES = {"persistentvolumeclaims": "", "statefulsets": "apps"}  # resource -> API group
_SET_A_TARGET = "Set kubernetes.etcd.backupTarget (recipes/docs/back-up.md)"


def warnings(cluster: Cluster, rendered: Sequence[Manifest] = ()) -> list[BakeWarning]:
    """Return a warning for each claim that no backup covers, unless the claim opts out.

    A controller that may create claims counts as a claim.

    Args:
        cluster: The cluster with its extraObjects, which the API server has accepted.
        rendered: The objects of helmCharts.
    """
    applied, _ = operator_objects.read(cluster.extra_objects)
    manifests = [*operator_objects.last_copies(applied), *rendered]
    manifests = [item for item in manifests if kinds.group_kind(item.content)[0] in operator_objects.OWN_GROUPS]
    objects = [manifest.content for manifest in manifests]
    pods = defaultdict(list)
    for item in objects:
        if pod := workload_claims.running_pod(item):
            pods[kinds.namespace(item)].append(pod)
    uncovered = {}
    for manifest in manifests:
        for claim in workload_claims.created(manifest.content):
            coverage = claims.coverage(
                claim,
                pods[kinds.namespace(claim)],
                is_local=_is_local(cluster, claim, objects),
                has_target=cluster.backup_target is not None,
            )
            if coverage.method == claims.Method.NONE:
                uncovered[claims.name_of(claim)] = manifest.where, coverage.reason
    if cluster.backup_target is None:
        kind = Kind.NO_BACKUP_TARGET
        remedy = _SET_A_TARGET
    else:
        kind = Kind.UNPROTECTED_CLAIM
        remedy = f"Annotate its pod with {claims.COMMAND} and {claims.PATH}"
    opt_out = f'If the data is disposable, annotate the claim with {claims.ENABLED}: "false"'
    of_claims = [
        BakeWarning(kind, f"{where}: no backup covers the claim {name}: {reason}. {remedy}. {opt_out}", name)
        for name, (where, reason) in uncovered.items()
    ]
    return of_claims + effect.as_warnings(cluster, _controller_problems(cluster, manifests))


def _controller_problems(cluster: Cluster, manifests: Sequence[Manifest]) -> list[effect.Problem]:
    """Return the controllers whose claims may get no backup. The build cannot know which class a controller chooses."""
    objects = [manifest.content for manifest in manifests]
    classes = [item["metadata"]["name"] for item in objects if item["kind"] == "StorageClass"]
    remote = [name for name in classes if not _is_local(cluster, {"spec": {"storageClassName": name}}, objects)]
    if cluster.backup_target is None:
        kind = Kind.NO_BACKUP_TARGET
        reason = "the cluster has no backup target"
        remedy = _SET_A_TARGET
    elif remote or not (classes or cluster.local_storage or cluster.storage_classes):
        kind = Kind.UNPROTECTED_CLAIM
        reason = f"the storage class {remote[0]} is not local" if remote else "the cluster has no local storage class"
        remedy = f"Give its claims a local class, or its pods {claims.COMMAND}, and then acknowledge this warning"
    else:
        return []
    problem = f"may create claims that no backup covers: {reason}"
    return [(item, kind, problem, remedy) for item in controllers.that_may_create(manifests, _CLAIM_SOURCES)]


def _is_local(cluster: Cluster, claim: Object, objects: Sequence[Object]) -> bool:
    """Return whether a claim will get a file system of the type `local`. Unknown provisioners count as remote."""
    spec = claim.get("spec") or {}
    if spec.get("volumeMode") == "Block":
        return False
    storage_class = spec.get("storageClassName")
    if storage_class is None:
        classes = [item for item in objects if item["kind"] == "StorageClass"]
        defaults = [
            item["metadata"]["name"] for item in classes if claims.annotations_of(item).get(_DEFAULT_CLASS) == "true"
        ]
        storage_class = next(iter(defaults), STORAGE_CLASS if cluster.local_storage else "")
    volumes = [item for item in objects if item["kind"] == "PersistentVolume"]
    named = [item for item in volumes if item["metadata"]["name"] == spec.get("volumeName")]
    of_class = [
        item for item in volumes if (kinds.texts_at(item, "spec", "storageClassName") or {""}) == {storage_class}
    ]
    if named or of_class:
        return all(kinds.texts_at(item, "spec", "local", "path") for item in named or of_class)
    return storage_class in cluster.storage_classes or bool(cluster.local_storage and storage_class == STORAGE_CLASS)
