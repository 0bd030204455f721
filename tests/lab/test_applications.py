"""Bake the unchanged manifests of real applications into a default cluster, and use the applications."""

from __future__ import annotations

import base64
import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from cryptography import x509

from recipes.lab.lab import Lab
from recipes.render.resources import resource
from recipes.sources.records import read_fetched
from tests.conftest import Project
from tests.lab import applications, checks
from tests.lab.checks import get
from tests.lab.scenario import BOOT, CLUSTERS, Baker, power_on, report_times, switched_on
from tests.lab.test_apply import copy_tarball, status
from tests.support.needs import unavailable

pytestmark = pytest.mark.long

API = "cert-manager.io/v1"
# These objects can be applied only after cert-manager's definitions, and only when its webhook answers.
REQUEST = {"secretName": "shop", "dnsNames": ["shop.example.internal"], "issuerRef": {"name": "self"}}
OBJECTS = [resource(API, "Issuer", "self", spec={"selfSigned": {}}), resource(API, "Certificate", "shop", spec=REQUEST)]


def bake_folder(project: Project, folder: Path) -> str:
    """Bake the cluster with all images and manifests of a folder. Return doit's output."""
    images, manifests = (sorted(map(str, folder.glob(pattern))) for pattern in ("*.tar", "*.yaml"))
    file = project.clusters / "applications.yaml"
    file.write_text(f"{(CLUSTERS / file.name).read_text()}images: {images}\nextraObjects: {manifests}\n")
    return project.doit(f"cluster={file}").stdout


@pytest.fixture(scope="module")
def lab(bake: Baker, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    if shutil.which("helm") is None:
        unavailable("helm not found: go install helm.sh/helm/v4/cmd/helm@latest")
    project = bake("applications")
    folder = tmp_path_factory.mktemp("applications")
    programs = read_fetched(project.root / "build/applications/binaries/amd64.json")
    kubectl = shutil.copyfile(next(file.path for file in programs if file.name == "kubectl"), folder / "kubectl")
    kubectl.chmod(0o755)
    applications.podinfo(folder)
    applications.postgresql(folder, kubectl)
    applications.cert_manager(folder)
    (folder / "a-certificate.yaml").write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": OBJECTS}))
    bake_folder(project, folder)
    with switched_on(bake, "applications") as lab:
        clock = checks.wait_ready(lab, BOOT, None, power_on(lab))
        lab.wait(lambda: status(lab.machine("control-1"))["objects"].endswith("is applied"), BOOT, "all is applied")
        clock.mark("all objects applied")
        report_times(clock)
        yield lab


def test_podinfo_answers_and_its_autoscaler_sets_the_minimum(lab: Lab) -> None:
    checks.wait_pods(lab, "app=podinfo", 2)
    url = f"http://{get(lab, 'service', 'podinfo')['spec']['clusterIP']}:9898/version"
    answer = lab.wait(lambda: checks.fetch_from_machine(lab, "control-1", url), 60, "podinfo answers")
    assert json.loads(answer)["version"] == "6.9.2"


def test_postgresql_keeps_a_row_when_its_pod_is_replaced(lab: Lab) -> None:
    psql = (
        "-n=kubeflow",
        "exec",
        "deploy/katib-postgres",
        "--",
        "psql",
        "postgres://katib:katib@katib-postgres",
        "-Atc",
    )
    lab.wait(lambda: lab.kubectl(*psql, "CREATE TABLE notes AS SELECT 'kept'"), 180, "the database answers")
    lab.kubectl("-n=kubeflow", "delete", "pods", "--all")
    assert lab.wait(lambda: lab.kubectl(*psql, "TABLE notes").stdout, 120, "the new pod answers") == "kept\n"


def test_cert_manager_issues_the_baked_certificate(lab: Lab) -> None:
    secret = lab.wait(lambda: get(lab, "secret", "shop"), 180, "the certificate is issued")
    certificate = x509.load_pem_x509_certificate(base64.b64decode(secret["data"]["tls.crt"]))
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == REQUEST["dnsNames"]
    checks.check_no_image_was_pulled(lab)


def test_kube_prometheus_and_the_newest_cert_manager_are_baked_and_applied(
    lab: Lab, bake: Baker, tmp_path: Path
) -> None:
    applications.kube_prometheus_manifests(tmp_path)
    version = applications.cert_manager_manifest(tmp_path, "cert-manager")
    applications.empty_images(tmp_path)
    assert "node-exporter cannot run in this namespace" in bake_folder(bake("applications"), tmp_path)
    namespace = resource("v1", "Namespace", "monitoring", labels={"pod-security.kubernetes.io/enforce": "privileged"})
    (tmp_path / "z-namespace.yaml").write_text(json.dumps(namespace))
    assert "cannot run" not in bake_folder(bake("applications"), tmp_path)
    machine = lab.machine("control-1")
    machine.run("nodebake", "apply", copy_tarball(machine, lab.build / "nodes/control-1.tar"), timeout=BOOT)
    lab.wait(lambda: status(machine)["objects"].endswith("is applied"), BOOT, "all is applied")
    assert get(lab, "-n=monitoring", "prometheus/k8s")["spec"]["replicas"] == 2
    assert version in get(lab, "-n=cert-manager", "deploy/cert-manager")["metadata"]["labels"].values()
    lab.wait(
        lambda: checks.items(lab, "pods", "-A", "-l=app.kubernetes.io/name=node-exporter"), 60, "pods are admitted"
    )
