"""The build host renders helmCharts with the real Helm, for its checks and to find the images."""

from __future__ import annotations

import io
import json
import os
import subprocess
import tarfile
import tempfile
from pathlib import Path
from typing import NamedTuple

import pytest

from nodebake.builder.checks import charts
from nodebake.builder.clusterfile import validation
from nodebake.builder.formats import helm
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.warnings import BakeWarning
from tests.conftest import copy_project
from tests.support import upstream
from tests.support.build_host import FILE, NOW, Host
from tests.support.charts import job, package, publish_helm, publish_image

pytestmark = pytest.mark.built  # they need helm
ISSUER = "{apiVersion: cert-manager.io/v1, kind: Issuer, metadata: {name: own, namespace: app}, spec: {selfSigned: {}}}"


class Outcome(NamedTuple):
    images: list[str]  # those that belong in the artifacts
    warnings: list[BakeWarning]
    listing: str


def check(folder: Path, *archives: Path, more: str = "", keys: str = "", accept: str = "") -> Outcome:
    entries = [f"{{name: r{at}, namespace: app, chart: {archive}, {keys}}}" for at, archive in enumerate(archives)]
    file = Host(folder).file("c.yaml", f"{FILE}helmCharts: [{', '.join(entries)}]\n{more}\n")
    cluster = validation.load(file, now=NOW)
    by_chart = dict(zip(cluster.helm_charts, archives, strict=True))
    result = charts.check(cluster, by_chart, upstream.helm(), Path(tempfile.mkdtemp(dir=folder)), [accept])
    names = [image.name for images in result.images.values() for image in images if not image.exemption]
    return Outcome(names, result.warnings, result.describe_images())


@pytest.mark.parametrize(
    ("chart", "count", "image", "expected"),
    [
        ("podinfo-6.9.2", 1, "ghcr.io/stefanprodan/podinfo:6.9.2", []),  # without the images of its tests
        ("cert-manager-v1.11.5", 5, "quay.io/jetstack/cert-manager-ctl:v1.11.5", []),  # of a hook
        (
            "longhorn-1.6.0",
            13,
            "docker.io/longhornio/csi-attacher:v4.4.2",
            ["longhorn-manager cannot run"],
        ),
        pytest.param(
            "rook-ceph-1.20.6",
            9,
            "quay.io/cephcsi/cephcsi:v3.17.0",
            ["rook-ceph-operator may start"],
            marks=pytest.mark.long,
        ),
        pytest.param("metallb-0.16.1", 4, "quay.io/frrouting/frr:10.4.3", ["cannot run"] * 3, marks=pytest.mark.long),
        pytest.param(
            "tigera-operator-v3.31.7",
            1,
            "quay.io/tigera/operator:v1.40.15",
            ["tigera-operator cannot run", "uninstall cannot run", "tigera-operator may start other pods"],
            marks=pytest.mark.long,
        ),
        pytest.param(
            "kube-prometheus-stack-88.5.3",
            8,
            "quay.io/prometheus/alertmanager:v0.34.0",
            ["node-exporter cannot run"],
            marks=pytest.mark.long,
        ),
    ],
)
def test_upstream_charts_pass(chart: str, count: int, image: str, expected: list[str], tmp_path: Path) -> None:
    (tmp_path / "no-grafana.yaml").write_text("grafana: {enabled: false}")
    keys = "valuesFile: no-grafana.yaml" if chart.startswith("kube-prometheus-stack") else ""
    images, warnings, _ = check(tmp_path, upstream.file(f"charts/{chart}.tgz"), keys=keys)
    assert image in images and len(images) == count, list(images)
    assert len(warnings) == len(expected) and all(text in "".join(map(str, warnings)) for text in expected), warnings
    assert all(line.text.startswith(f"{tmp_path}/c.yaml:7:14: ") for line in warnings)


def test_the_images_in_the_custom_resource_of_gpu_operator_are_found_and_can_be_ignored(tmp_path: Path) -> None:
    keys = "ignoreImages: ['*/vgpu-*', '*/k8s-cc-manager:*', '*/kubevirt-*', '*-sandbox-*']"  # for virtual machines
    images, _, listing = check(tmp_path, upstream.file("charts/gpu-operator-26.7.0.tgz"), keys=keys)
    expected = """container-toolkit dcgm-exporter driver gpu-operator k8s-device-plugin k8s-driver-manager
        k8s-mig-manager node-feature-discovery"""
    assert sorted(name.rpartition("/")[2].partition(":")[0] for name in images) == expected.split()
    assert "container-toolkit:v1.20.0 (guess) in ClusterPolicy.nvidia.com cluster-policy: spec.toolkit" in listing
    assert "gpu-operator:v26.7.0 (required) in Deployment.apps app/gpu-operator: containers.image" in listing
    assert listing.count("(left out by ignoreImages)") == 4


def test_objects_and_later_charts_can_use_the_definitions_and_the_namespace_of_a_chart(tmp_path: Path) -> None:
    group = "{group: cert-manager.io, scope: Namespaced, names: {kind: Issuer, plural: issuers}"
    spec = f"{group}, versions: [{{name: v1, served: true, storage: true}}]}}"
    definition = (
        f"apiVersion: apiextensions.k8s.io/v1\nkind: CustomResourceDefinition\nmetadata: {{name: i}}\nspec: {spec}"
    )
    first = package(tmp_path / "first.tgz", definition)
    condition = '{{ if .Capabilities.APIVersions.Has "cert-manager.io/v1/Issuer" }}'
    second = package(tmp_path / "second.tgz", f"{condition}\n{job('j', 'app:1')}{{{{ end }}}}")
    (tmp_path / "issuer.yaml").write_text(ISSUER)
    more = "extraObjects: [issuer.yaml]"
    assert list(check(tmp_path, first, second, more=more).images) == ["docker.io/library/app:1"]
    with pytest.raises(BakeError) as caught:
        check(tmp_path, second, more=more)
    assert "no CustomResourceDefinition defines Issuer" in str(caught.value)


@pytest.mark.parametrize("condition", ["true", ".Release.IsUpgrade"])
def test_a_claim_that_is_a_hook_needs_consent(tmp_path: Path, condition: str) -> None:
    metadata = "{name: data, annotations: {helm.sh/hook: pre-upgrade}}"
    claim = f"apiVersion: v1\nkind: PersistentVolumeClaim\nmetadata: {metadata}\nspec: {{}}"
    archive = package(tmp_path / "a.tgz", job("j", "app:1"), f"{{{{ if {condition} }}}}\n{claim}\n{{{{ end }}}}")
    with pytest.raises(BakeError, match=r"(?s)PersistentVolumeClaim app/data: it is a hook.*accept=dataHooks"):
        check(tmp_path, archive)
    assert check(tmp_path, archive, accept="dataHooks").images


def test_images_of_the_clusters_registries_are_left_to_the_machines(tmp_path: Path) -> None:
    archive = package(tmp_path / "a.tgz", job("j", "r.example/app:1"))
    assert not check(tmp_path, archive, more="registries: [{host: r.example, machinesPull: all}]").images


@pytest.mark.parametrize(
    "more",
    [
        "registries: [{host: r.example}]",
        "registries: [{host: r.example, username: u, passwordFile: c.yaml, machinesPull: missing}]",
        "downloads: {hosts: [{host: r.example, username: u, passwordFile: c.yaml}]}",
    ],
)
def test_a_login_removes_no_image(tmp_path: Path, more: str) -> None:
    archive = package(tmp_path / "a.tgz", job("j", "r.example/app:1"))
    assert list(check(tmp_path, archive, more=more).images) == ["r.example/app:1"]


def test_a_chart_sees_the_stable_kinds_of_kubernetes(tmp_path: Path) -> None:
    has = ".Capabilities.APIVersions.Has"
    version = f'{{{{ {has} "policy/v1/PodDisruptionBudget" | ternary "v1" "v1beta1" }}}}'
    budget = f"apiVersion: policy/{version}\nkind: PodDisruptionBudget\nmetadata: {{name: a}}"
    condition = f'{{{{ if and ({has} "v1/Secret") ({has} "apiregistration.k8s.io/v1") }}}}'
    archive = package(tmp_path / "a.tgz", budget, f"{condition}\n{job('j', 'app:1')}{{{{ end }}}}")
    assert list(check(tmp_path, archive).images) == ["docker.io/library/app:1"]


def test_an_image_that_only_an_upgrade_needs_is_found(tmp_path: Path) -> None:
    migration = job("j", '{{ .Release.IsUpgrade | ternary "migrate" "setup" }}:1')
    images = check(tmp_path, package(tmp_path / "a.tgz", migration)).images
    assert sorted(images) == ["docker.io/library/migrate:1", "docker.io/library/setup:1"]


def test_a_chart_may_need_the_cluster_to_render_an_upgrade(tmp_path: Path) -> None:
    password = '{{ if .Release.IsUpgrade }}{{ fail "lookup has not found the password" }}{{ end }}'
    assert check(tmp_path, package(tmp_path / "a.tgz", password, job("j", "app:1"))).images


@pytest.mark.parametrize("annotations", ["", "helm.sh/hook: pre-install"])
def test_a_chart_must_not_have_an_object_of_extra_objects(annotations: str, tmp_path: Path) -> None:
    (tmp_path / "own.yaml").write_text(job("j", "app:1"))
    archive = package(tmp_path / "a.tgz", job("j, namespace: default", "app:1", annotations))
    with pytest.raises(BakeError, match=r"default/j is also in \S+/own\.yaml:1"):
        check(tmp_path, archive, more="extraObjects: [own.yaml]")


def test_two_releases_may_share_a_hook_but_no_other_object(tmp_path: Path) -> None:
    hook = package(tmp_path / "hook.tgz", job("j", "app:1", "helm.sh/hook: pre-install"))
    check(tmp_path, hook, hook)
    archive = package(tmp_path / "a.tgz", job("j", "app:1"))
    with pytest.raises(BakeError, match=r"app/j is also in \S+/c\.yaml:7:14"):
        check(tmp_path, archive, archive)


def names_in(archive: bytes) -> set[str]:
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        return {name.partition("/")[2] for name in tar.getnames()}


def test_a_directory_is_packed_with_the_files_that_helm_packs(tmp_path: Path) -> None:
    subprocess.run(["tar", "xf", upstream.file("charts/podinfo-6.9.2.tgz")], cwd=tmp_path, check=True)
    chart = tmp_path / "podinfo"
    for name in (".git/config", "a/.git", "a/b.key", "a/c", "top", "a/top", "x/a/c", "templates/.swp", "n1", "n2"):
        (chart / name).parent.mkdir(parents=True, exist_ok=True)
        (chart / name).write_text("text")
    (chart / "link").symlink_to("x")
    (chart / ".helmignore").write_text("# n1\n\n.git/\n*.key\n/top\na/c\nn[^1]\n")
    subprocess.run([upstream.helm(), "package", chart], cwd=tmp_path, check=True)
    packed = helm.archive(chart)
    assert names_in(packed) == names_in((tmp_path / "podinfo-6.9.2.tgz").read_bytes())
    os.utime(chart / "values.yaml", (0, 0))
    assert helm.archive(chart.rename(tmp_path / "moved")) == packed
    assert list(check(tmp_path, tmp_path / "moved").images) == ["ghcr.io/stefanprodan/podinfo:6.9.2"]


def test_a_chart_directory_must_not_contain_the_site(tmp_path: Path) -> None:
    (tmp_path / "Chart.yaml").touch()
    with pytest.raises(BakeError, match="contains the cluster file"):
        check(tmp_path, tmp_path)


def test_several_values_files_are_merged_as_helm_merges_them(tmp_path: Path) -> None:
    texts = {
        "a": "m: {a: 1, b: 1, c: 1}\nl: [1, 2]\nt: |+\n  x\n",
        "b": "",
        "c": "\ufeff---\nm: {b: 2, c: null}\nl: [3]",
    }
    for name, text in texts.items():
        (tmp_path / name).write_text(text)
    archive = package(tmp_path / "a.tgz", job("j", "app:{{ toJson .Values | sha1sum }}"))
    expected = subprocess.check_output([upstream.helm(), "template", archive, "-f=a,b,c"], cwd=tmp_path, text=True)
    [image] = check(tmp_path, archive, keys="valuesFile: [a, b, c]").images
    assert image.removeprefix("docker.io/library/") in expected
    (tmp_path / "b").write_text("a: 1\nb: c: d\n")
    with pytest.raises(BakeError, match="/b:2:5: cannot read this YAML"):
        check(tmp_path, archive, keys="valuesFile: [a, b, c]")


MISTAKES = {
    "a password is required": '{{ required "a password is required" .Values.password }}',
    "Job j is not valid": job("j", "app:1").replace("restartPolicy", "restartPolcy"),
    "is not a valid image name": job("j", "app name:1"),
    "nothing creates the Namespace other": job("j, namespace: other", "app:1"),
    "the add-on metricsServer installs metrics-server too": (
        "apiVersion: apiregistration.k8s.io/v1\nkind: APIService\nmetadata: {name: v1beta1.metrics.k8s.io}"
    ),
}


@pytest.mark.parametrize("problem", MISTAKES)
def test_a_mistake_is_reported_at_the_charts_entry(problem: str, tmp_path: Path) -> None:
    with pytest.raises(BakeError) as caught:
        check(tmp_path, package(tmp_path / "a.tgz", MISTAKES[problem]))
    message, remedy = str(caught.value).splitlines()
    assert message.startswith(f"{tmp_path}/c.yaml:7:14: cannot ") and problem in message and remedy.startswith("  -> ")


@pytest.mark.long  # it packs a payload
def test_doit_builds_a_cluster_with_a_chart(warm_cache: None, tmp_path: Path) -> None:
    project = copy_project(tmp_path)
    file = project.clusters / "charts.yaml"
    values = project.clusters / "values,web.yaml"
    values.write_text("ui: {message: first-secret}")
    subprocess.run(["tar", "xf", upstream.file("charts/podinfo-6.9.2.tgz")], cwd=project.clusters, check=True)
    entry = f"{{name: web, chart: podinfo, valuesFile: '{values.name}'}}"
    file.write_text(f"{FILE.replace('name: ha', 'name: charts')}helmCharts: [{entry}]\n")
    project.remember("charts")
    mirror = project.root / "mirror"
    publish_helm(project, mirror)
    cluster = f"cluster={file}"
    image = "ghcr.io/stefanprodan/podinfo:6.9.2"
    project.doit(cluster, "charts", f"mirror={mirror}")
    output = project.doit(cluster, "images", f"mirror={mirror}", fails=True).stdout
    assert f"charts.yaml:7:14: cannot pull {image} for the release default/web" in output
    digest = publish_image(mirror, image)
    project.doit(cluster, "images", f"mirror={mirror}")
    project.doit(cluster)
    assert "default/web-podinfo: containers.image" in (project.root / "build/charts/report.html").read_text()
    assert json.loads(file.with_suffix(".lock").read_text())["tags"] == {image: digest}
    record = json.loads((project.root / "build/charts/payloads/control-plane-amd64.json").read_text())
    assert image in record["closure"]["names"] and "/opt/nodebake/current/bin/helm" in record["closure"]["names"]
    assert "No machine changes" in project.doit(cluster, "diff").stdout
    assert "passed objects" in " ".join(project.doit(cluster, "validate").stdout.split())
    values.write_text("ui: {message: second-secret}")
    output = project.doit(cluster, "diff").stdout
    assert "Helm release default/web" in output and "payload: unknown" in output and "-secret" not in output
    project.doit(cluster, "node", "update")
    project.doit(cluster, "verify", "build/charts/nodes/control-1.tar")
    file.write_text(file.read_text().replace(entry, ""))
    assert "uninstalls the removed Helm releases, and keeps" in project.doit(cluster, "diff").stdout
