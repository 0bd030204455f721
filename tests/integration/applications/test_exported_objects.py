"""Objects that kubectl has exported from one real control plane pass the build's checks, and work in another one."""

import json
import subprocess
from contextlib import contextmanager
from dataclasses import replace

import pytest

from nodebake.agent.kube import client_certificates
from nodebake.builder.model.cluster import ManifestFile
from nodebake.builder.render import kinds, operator_objects
from tests.support import samples
from tests.support.applications.chart_site import Site, claim, custom, definition, deployment, item, service
from tests.support.kubernetes.plane import begun, eventually, is_ready
from tests.support.machines.layout import on_loopback

pytestmark = [pytest.mark.built, pytest.mark.long]

POD = "{restartPolicy: Never, containers: [{name: a, image: 'app:1'}]}"
TEMPLATE = """selector: {matchLabels: {app: b}},
  template: {metadata: {labels: {app: b}}, spec: {containers: [{name: a, image: 'app:1'}]}}"""
STORAGE = "{accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}, storageClassName: absent}"
OBJECTS = [
    item("ConfigMap", "shop", "data: {colour: green}"),
    item("Secret", "login", "stringData: {user: shop}"),
    item("ServiceAccount", "shop"),
    item(
        "Secret",
        "token, annotations: {kubernetes.io/service-account.name: shop}",
        "type: kubernetes.io/service-account-token",
    ),
    deployment("web"),
    service("web", "selector: {app: a}"),
    item("Service", "db", "spec: {clusterIP: None, selector: {app: b}}"),
    item(
        "StatefulSet",
        "db",
        f"spec: {{{TEMPLATE}, volumeClaimTemplates: [{{metadata: {{name: a}}, spec: {STORAGE}}}]}}",
        "apps/v1",
    ),
    item("DaemonSet", "agent", f"spec: {{{TEMPLATE}}}", "apps/v1"),
    item("Job", "once", f"spec: {{template: {{spec: {POD}}}}}", "batch/v1"),
    item(
        "CronJob",
        "dump",
        f"spec: {{schedule: '@yearly', jobTemplate: {{spec: {{template: {{spec: {POD}}}}}}}}}",
        "batch/v1",
    ),
    item("Pod", "alone", f"spec: {POD}"),
    item(
        "PersistentVolume",
        "share",
        "spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, nfs: {server: 192.0.2.1, path: /a}}",
    ),
    claim("data"),
    custom("Widget"),
]
KINDS = "all,cm,secrets,sa,pvc,pv,endpoints,endpointslices,controllerrevisions,events,crd,things,namespaces"
CORE = "/api/v1/namespaces/default"


@contextmanager
def control_plane(folder, binaries):
    folder.mkdir()
    with begun(folder, binaries, on_loopback(samples.single())) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin) and stand.found(CORE) is not None, "ready")
        with stand.machine.running("kube-controller-manager.service", "--secure-port=0", "--leader-elect=false"):
            eventually(lambda: stand.found(f"{CORE}/serviceaccounts/default") is not None, "controllers run")
            yield stand


def kubectl(stand, binaries, *words, stdin=""):
    login = client_certificates.Identity(stand.authority, stand.folder / "alice.pem", "alice", "system:masters")
    login.renew_if_due()
    options = [f"--client-certificate={login.file}", f"--client-key={login.file}", f"--cache-dir={stand.folder}"]
    options += [f"--server={stand.server}", f"--certificate-authority={stand.authority.certificate}"]
    return subprocess.check_output([binaries / "kubectl", *options, *words], input=stdin, text=True)


def wait_until_working(stand):
    """Wait until the claim is bound, the token exists, and each workload has created its pod."""
    claim_path = f"{CORE}/persistentvolumeclaims/data"
    eventually(lambda: stand.found(claim_path)["status"]["phase"] == "Bound", "the claim is bound")
    eventually(lambda: "data" in stand.found(f"{CORE}/secrets/token"), "the token exists")
    eventually(lambda: len(stand.found(f"{CORE}/pods")["items"]) == 4, "there are four pods")


def test_exports_are_installed_and_updated(tmp_path, binaries):
    with control_plane(tmp_path / "old", binaries) as old:
        kubectl(old, binaries, "create", "--filename=-", stdin=definition("Widget"))
        kubectl(old, binaries, "wait", "--for=condition=Established", "crd", "--all")
        kubectl(old, binaries, "apply", "--filename=-", stdin="\n---\n".join(OBJECTS))
        wait_until_working(old)
        as_yaml = kubectl(old, binaries, "get", KINDS, "--output=yaml")
        as_json = kubectl(old, binaries, "get", KINDS, "--output=json", "--show-managed-fields")

    site = Site(tmp_path, binaries)
    for export in (as_yaml, as_json):
        site.objects = [export.replace("10.96.", "10.43.")]  # as if the other cluster had another subnet
        assert "skipped-object:own.yaml" in [warning.name for warning in site.check().warnings]

    file = tmp_path / "export.yaml"
    file.write_text(as_yaml)
    applied = {kinds.title(content) for content in operator_objects.load([ManifestFile(file)])}
    assert {title for title in applied if title.startswith(("Pod", "Replica", "End", "Event"))} == {"Pod default/alone"}
    with control_plane(tmp_path / "new", binaries) as new:
        cluster = replace(new.cluster, extra_objects=(ManifestFile(file),))
        with new.daemon(new.artifact(1, cluster)):
            new.applied(1)
        wait_until_working(new)
        # A later export has other versions, and also the annotations of Nodebake's controller.
        later = json.loads(kubectl(new, binaries, "get", "deployments,services,jobs,pvc,pv,cm,sts", "--output=json"))
        file.write_text(as_yaml + "---\n" + json.dumps(later).replace("green", "red"))
        with new.daemon(new.artifact(2, cluster)):
            new.applied(2)
        assert new.found(f"{CORE}/configmaps/shop")["data"] == {"colour": "red"}
