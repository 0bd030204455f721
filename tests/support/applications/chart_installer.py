"""Templates and helpers for the tests that run the controller with the real Helm and API server."""

import itertools
import json
import time
from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from nodebake.agent.controller import stored_approvals
from nodebake.agent.kube.client import Api
from nodebake.agent.kube.client_certificates import Identity
from nodebake.agent.update.command.objects.removal_plan import RemovalPlan
from nodebake.agent.update.coordinator import commit, removals, transitions
from nodebake.builder.model.cluster import HelmChart
from nodebake.builder.model.resources import RBAC, resource
from nodebake.builder.util.errors import Location
from nodebake.protocol.types import Json
from nodebake.protocol.updates.generation import Generation
from nodebake.protocol.updates.rollout import Rollout, Trigger
from nodebake.protocol.updates.target import Build
from tests.support import upstream
from tests.support.applications.charts import job
from tests.support.applications.removals import store
from tests.support.kubernetes.plane import Stand
from tests.support.machines.layout import Running

GENERATIONS = itertools.count(1)
SEQUENCES = itertools.count(1)
SECRET = (
    "apiVersion: v1\nkind: Secret\nmetadata: {name: app}\nstringData: {word: '{{ .Values.word | default \"none\" }}'}"
)
INSTALL_HOOK = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: installed, annotations: {helm.sh/hook: post-install}}"
ADMINISTRATOR = "alice"
EDITOR = "mallory"
ROLE_BINDINGS = f"/apis/{RBAC}/v1/clusterrolebindings"
CLAIM_SPEC = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
CLAIM = json.dumps(resource("v1", "PersistentVolumeClaim", "files", spec=CLAIM_SPEC))
FAILING_HOOK = job("hook", "", "helm.sh/hook: 'post-install,post-upgrade'")
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"


def role_binding(name: str, role: str, *users: str) -> Json:
    subjects = [{"apiGroup": RBAC, "kind": "User", "name": user} for user in users]
    reference = {"apiGroup": RBAC, "kind": "ClusterRole", "name": role}
    return resource(f"{RBAC}/v1", "ClusterRoleBinding", name, roleRef=reference, subjects=subjects)


def api_as(stand: Stand, user: str) -> Api:
    return Api(stand.server, stand.authority.certificate, Identity(stand.authority, stand.folder / f"{user}.pem", user))


def helm_as(stand: Stand, user: str, namespace: str, *arguments: str) -> list[str]:
    """Return the command line with which a user runs Helm."""
    certificate = stand.folder / "admin.pem"
    login = {"client-certificate": str(certificate), "client-key": str(certificate), "as": user}
    cluster = {"server": stand.server, "certificate-authority": str(stand.authority.certificate)}
    kubeconfig = {
        "clusters": [{"name": "a", "cluster": cluster}],
        "users": [{"name": "a", "user": login}],
        "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
        "current-context": "a",
    }
    file = stand.folder / f"{user}.conf"
    file.write_text(json.dumps(kubeconfig))
    return [str(upstream.helm()), *arguments, f"--namespace={namespace}", f"--kubeconfig={file}"]


def chart(stand: Stand, namespace: str, archive: Path, values: str = "") -> HelmChart:
    file = stand.folder / f"values-{time.monotonic_ns()}.yaml"
    file.write_text(values)
    return HelmChart("app", namespace, archive.name, Location(file), file=archive, values_files=(file,))


def build_of(folder: Path) -> Build:
    return Build(Generation(json.loads((folder / "inventory.json").read_text())["generation"]))


def stored_rollout(stand: Stand) -> Rollout:
    rollout = stored_approvals.rollout(stand.admin)
    assert rollout
    return rollout


def carry_out(stand: Stand, plan: RemovalPlan) -> dict[str, str]:
    """Take the running rollout through its last step with a plan's approvals. Return what still exists."""
    rollout = transitions.confirm(stored_rollout(stand), plan.announced, plan.revision)
    work = removals.run(stand.control_plane, store(stand, rollout, Trigger.DONE, Trigger.DONE))
    try:
        while True:
            next(work)
    except StopIteration as end:
        store(stand, replace(rollout, consent={}))
        return dict(end.value)


def controller(stand: Stand, folder: Path, node: str = "control-1") -> AbstractContextManager[Running]:
    return stand.daemon(folder, f"--helm={upstream.helm()}", node=node)


def statuses(stand: Stand, namespace: str) -> list[str]:
    """Return the status of each revision of Helm in a namespace."""
    listing = stand.admin.call("GET", f"/api/v1/namespaces/{namespace}/secrets", query={"labelSelector": "owner=helm"})
    return [item["metadata"]["labels"]["status"] for item in listing["items"]]


def children(running: Running) -> list[int]:
    tasks = Path(f"/proc/{running.process.pid}/task").iterdir()
    return [int(pid) for task in tasks for pid in (task / "children").read_text().split()]


def update_waits_for(stand: Stand) -> str:
    """Return what the coordinator of an update waits for, with the coordinator's own permissions."""
    identity = Identity(stand.authority, stand.folder / "update.pem", "nodebake:update")
    manifest = cast(Any, SimpleNamespace(generation=Generation(1)))
    api = Api(stand.server, stand.authority.certificate, identity)
    return commit.unapplied_objects(api, stored_rollout(stand), manifest)


def claim_path(namespace: str) -> str:
    return f"/api/v1/namespaces/{namespace}/persistentvolumeclaims/files"
