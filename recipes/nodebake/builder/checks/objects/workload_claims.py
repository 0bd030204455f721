"""Find the PersistentVolumeClaims that objects create and mount. A StatefulSet's claims have N for the pod's number."""

from collections.abc import Iterator

from nodebake.builder.render import kinds
from nodebake.builder.util.compact_json import Object


def created(item: Object) -> Iterator[Object]:
    """Yield the claims that an object is or creates."""
    namespace = kinds.namespace(item)
    if item["kind"] == "PersistentVolumeClaim":
        yield {**item, "metadata": {**item["metadata"], "namespace": namespace}}
    for name, template in _templates(item).items():
        metadata = {**template["metadata"], "namespace": namespace, "name": _claim_name(item, name)}
        yield {**template, "metadata": metadata}


def mounted(item: Object) -> set[str]:
    """Return NAMESPACE/NAME of the claims that a workload which keeps running mounts."""
    names = kinds.texts_at(running_pod(item), "spec", "volumes", "persistentVolumeClaim", "claimName")
    return {f"{kinds.namespace(item)}/{name}" for name in names}


def running_pod(item: Object) -> Object | None:
    """Return the pod template of a workload that keeps running. See pod()."""
    return None if item["kind"] in ("CronJob", "Job") else pod(item)


def pod(item: Object) -> Object | None:
    """Return the pod template of a workload, with the volumes that a StatefulSet adds."""
    template = kinds.pod_template(item)
    if not template.get("spec"):
        return None
    volumes = [
        {"name": name, "persistentVolumeClaim": {"claimName": _claim_name(item, name)}} for name in _templates(item)
    ]
    spec = {**template["spec"], "volumes": [*kinds.values_at(template, ("spec", "volumes")), *volumes]}
    return {"metadata": template.get("metadata") or {}, "spec": spec}


def _templates(item: Object) -> dict[str, Object]:
    """Return name -> volumeClaimTemplate."""
    templates = kinds.values_at(item, ("spec", "volumeClaimTemplates")) if item["kind"] == "StatefulSet" else ()
    return {name: template for template in templates for name in kinds.texts_at(template, "metadata", "name")}


def _claim_name(stateful_set: Object, template: str) -> str:
    return f"{template}-{stateful_set['metadata']['name']}-N"
