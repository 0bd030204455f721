"""A stand-in for CloudNativePG that needs no containers. tests/lab has the real operator.

Like that operator, it adopts claims only while a Cluster has no status, starts one pod after the other, and trusts the
status or the labels to name the primary. Each other instance gets the primary's data when it starts.
"""

import struct
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from nodebake.agent.kube.client import MERGE, Api, ApiError, try_call
from nodebake.builder.model.resources import resource
from nodebake.protocol.types import Json
from tests.support.applications.chart_installer import CLAIM_SPEC, DEFINITIONS
from tests.support.backup.application_site import Site
from tests.support.kubernetes.plane import eventually

VERSION = "postgresql.cnpg.io/v1"
INSTANCES = ("db-1", "db-2", "db-3")


def path_of(namespace: str, plural: str = "clusters") -> str:
    return f"/apis/{VERSION}/namespaces/{namespace}/{plural}"


def write_instance(database: Path, text: str, timeline: int, *, is_primary: bool) -> None:
    database.write_text(text)
    control = database.parent / "pgdata/global/pg_control"
    control.parent.mkdir(parents=True, exist_ok=True)
    control.write_bytes(struct.pack("<48xI12x", timeline))
    standby = database.parent / "pgdata/standby.signal"
    standby.unlink(missing_ok=True) if is_primary else standby.touch()


def add_claim(api: Api, cluster: Json, name: str) -> None:
    labels = {"cnpg.io/instanceName": name, "cnpg.io/instanceRole": "primary" if name == "db-1" else "replica"}
    metadata = {"name": name, "labels": labels, "ownerReferences": [_reference(cluster)]}
    claims = f"/api/v1/namespaces/{cluster['metadata']['namespace']}/persistentvolumeclaims"
    api.call("POST", claims, {"metadata": metadata, "spec": CLAIM_SPEC})


@contextmanager
def running(site: Site, namespace: str) -> Iterator[None]:
    """Define the kinds Cluster, Backup and Restore, and reconcile the Cluster db of one namespace."""
    for kind in ("Cluster", "Backup", "Restore"):
        _define(site.stand.admin, kind)
    stop = threading.Event()

    def run() -> None:
        with closing(site.connect()) as api:
            while not stop.wait(0.5):
                with suppress(ApiError, FileNotFoundError):
                    _reconcile(site, api, api.call("GET", f"{path_of(namespace)}/db"))

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def _define(api: Api, kind: str) -> None:
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    version = {"name": "v1", "served": True, "storage": True, "schema": schema, "subresources": {"status": {}}}
    names = {"kind": kind, "plural": f"{kind.lower()}s"}
    spec = {"group": "postgresql.cnpg.io", "scope": "Namespaced", "names": names, "versions": [version]}
    name = f"{names['plural']}.{spec['group']}"
    try_call(api, "POST", DEFINITIONS, resource("apiextensions.k8s.io/v1", "CustomResourceDefinition", name, spec=spec))
    collection = path_of("default", names["plural"])
    eventually(lambda: try_call(api, "GET", collection, tolerated=(404, 429)), "the kind is served")


def _reference(cluster: Json) -> Json:
    return {
        "apiVersion": VERSION,
        "kind": "Cluster",
        "name": "db",
        "uid": cluster["metadata"]["uid"],
        "controller": True,
    }


def _reconcile(site: Site, api: Api, cluster: Json) -> None:
    namespace = cluster["metadata"]["namespace"]
    top = f"/api/v1/namespaces/{namespace}"
    items = list(api.items(f"{top}/persistentvolumeclaims"))
    claims = {claim["metadata"]["name"]: claim["metadata"] for claim in items}
    bound = [claim["metadata"]["name"] for claim in items if "volumeName" in claim["spec"]]
    owned = {"ownerReferences": [_reference(cluster)]}
    if "status" not in cluster:
        for name, metadata in claims.items():
            api.call("PATCH", f"{top}/persistentvolumeclaims/{name}", {"metadata": owned}, kind=MERGE)
            if metadata["labels"]["cnpg.io/instanceRole"] == "primary":
                api.call("PATCH", f"{path_of(namespace)}/db/status", {"status": {"targetPrimary": name}}, kind=MERGE)
        return
    primary = cluster["status"]["targetPrimary"]
    pods = {pod["metadata"]["name"]: pod for pod in api.items(f"{top}/pods")}
    for name in sorted(claims, key=lambda name: name != primary):
        if not claims[name].get("ownerReferences") or "deletionTimestamp" in claims[name]:
            continue
        if name not in pods:
            if name != primary and name in bound:
                source, own = (site.database(namespace, claim, api) for claim in (primary, name))
                if not (source and own):
                    return
                own.write_text(source.read_text())
            volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]
            spec = {"containers": [{"name": "main", "image": "postgres"}], "volumes": volumes}
            api.call("POST", f"{top}/pods", {"metadata": {"name": name, **owned}, "spec": spec})
        if pods.get(name, {}).get("status", {}).get("phase") != "Running":
            return
