"""Find the Services, Ingresses and claims of a running cluster that lead nowhere. No I/O."""

from collections.abc import Iterator, Sequence

from nodebake.builder.addons.storage.objects import STORAGE_CLASS
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.render.kinds import values_at
from nodebake.protocol.kubernetes.quantities import to_bytes
from nodebake.protocol.types import Json

STORAGE_KINDS = ("StorageClass", "PersistentVolume", "DaemonSet")
_PROPAGATION = ("spec", "template", "spec", "containers", "volumeMounts", "mountPropagation")
_POD_LABELS = ("statefulset.kubernetes.io/pod-name", "apps.kubernetes.io/pod-index")  # no template has them


def selects(service: Json, item: Json) -> bool:
    """Return whether a Service selects a pod, or the pods that a workload would create."""
    spec = item["spec"].get("jobTemplate", item)["spec"]
    labels = spec.get("template", item).get("metadata", {}).get("labels", {})
    ignored = () if item["kind"] == "Pod" else _POD_LABELS
    return all(labels.get(key) == value for key, value in service["spec"]["selector"].items() if key not in ignored)


def covers(budget: Json, pod: Json) -> bool:
    """Return whether a PodDisruptionBudget selects a pod of its namespace."""
    selector = budget["spec"].get("selector")
    labels = pod["metadata"].get("labels", {})
    if selector is None or not selector.get("matchLabels", {}).items() <= labels.items():
        return False
    return all(
        (labels.get(rule["key"]) in rule["values"] if rule.get("values") else rule["key"] in labels)
        == (rule["operator"] in ("In", "Exists"))
        for rule in selector.get("matchExpressions", ())
    )


def missing_ports(service: Json, pods: Sequence[Json]) -> list[str]:
    """Return the named target ports that none of a Service's pods has."""
    names = {
        name for key in ("containers", "initContainers") for name in values_at(pods, ("spec", key, "ports", "name"))
    }
    targets = values_at(service, ("spec", "ports", "targetPort"))
    return [target for target in targets if isinstance(target, str) and target not in names]


def missing_backends(ingress: Json, services: Sequence[Json]) -> Iterator[str]:
    """Yield NAME:PORT for each backend that the Services of an Ingress's namespace lack."""
    specs = {service["metadata"]["name"]: service["spec"] for service in services}
    for path in (("defaultBackend",), ("rules", "http", "paths", "backend")):
        for backend in values_at(ingress, ("spec", *path, "service")):
            spec = specs.get(backend["name"], {})
            port = backend["port"].get("name") or backend["port"].get("number")
            ports = {entry.get(key) for entry in spec.get("ports", ()) for key in ("name", "port")}
            if port not in ports and spec.get("type") != "ExternalName":
                yield f"{backend['name']}:{port}"


def claim_problem(claim: Json, site: Cluster, storage: Sequence[Json]) -> str:
    """Return why the site can never bind a claim, or "". `storage` has the lab's objects of STORAGE_KINDS."""
    if claim["status"].get("phase") == "Bound":
        return ""
    spec = claim["spec"]
    name = spec.get("storageClassName", "")
    size = spec["resources"]["requests"]["storage"]
    volumes = [item["spec"] for item in storage if item["kind"] == "PersistentVolume"]
    offers = [
        (volume["capacity"]["storage"], volume["accessModes"])
        for volume in volumes
        if volume.get("storageClassName", "") == name
    ]
    local = {volume.size for node in site.kubelets for volume in node.volumes if volume.storage_class == name}
    offers += [(capacity, ["ReadWriteOnce"]) for capacity in local]
    is_provisioned = name == STORAGE_CLASS and site.local_storage
    if is_provisioned and spec.get("volumeMode") != "Block" and not spec.get("selector"):
        offers.append((size, ["ReadWriteOnce", "ReadWriteOncePod"]))
    if any(to_bytes(capacity) >= to_bytes(size) and {*spec["accessModes"]} <= {*modes} for capacity, modes in offers):
        return ""
    if is_provisioned or name in site.storage_classes:
        wanted = ", ".join([size, *spec["accessModes"], spec.get("volumeMode", "Filesystem")])
        return f"needs a volume ({wanted}) that the StorageClass {name} cannot provide"
    classes = {item["metadata"]["name"] for item in storage if item["kind"] == "StorageClass"}
    # A storage driver passes its mounts to the host. Some create their StorageClass only once they run.
    has_driver = any("Bidirectional" in values_at(item, _PROPAGATION) for item in storage)
    return "" if name in classes or has_driver else f'needs the unknown StorageClass "{name}"'
