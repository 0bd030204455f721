"""The real API server and Helm judge extraObjects and helmCharts. Many cases share one start of the server."""

import io
import json
import os
import secrets
import select
import socket
import subprocess
import tarfile
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from nodebake.builder import addons
from nodebake.builder.artifacts.node import any_images
from nodebake.builder.checks.objects import controller_images
from nodebake.builder.checks.trial_install import api_server, installation
from nodebake.builder.clusterfile import validation
from nodebake.builder.formats import helm
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.render import objects
from nodebake.builder.site import lock_file
from nodebake.builder.util.errors import BakeError
from tests.conftest import copy_project
from tests.support import samples, upstream
from tests.support.applications import controllers
from tests.support.applications.chart_site import (
    ADMISSION,
    ENFORCE,
    HAS,
    HOOK,
    SECRET,
    Site,
    assert_errors,
    claim,
    custom,
    definition,
    deployment,
    images_of,
    item,
    only_if,
    service,
)
from tests.support.applications.charts import REMOTE_SCHEMA, job, package, publish_helm, publish_image
from tests.support.builder.build_host import FILE, NOW, Host
from tests.support.builder.progress import by_name

pytestmark = [pytest.mark.built, pytest.mark.gate]  # they need helm


@pytest.fixture
def site(tmp_path: Path, binaries: Path) -> Site:
    return Site(tmp_path, binaries)


ENV_TWICE = "env: [{name: LEVEL, value: info}, {name: LEVEL, value: hunter2}]"
MISTAKES = [  # a manifest, and a part of its error
    (deployment("memory", "resources: {limits: {memory: 1GB}}"), "quantities must match"),
    (deployment("selector", label="b"), "`selector` does not match template `labels`"),
    (service("node-port", port=3080), "The range of valid ports is 30000-32767"),
    (deployment("env", ENV_TWICE), "duplicate entries for key"),
    (deployment("typo", "commands: [a]"), "Did you mean command?"),
    (deployment("mount", "volumeMounts: [{name: a, mountPath: /a}]"), "volumeMounts[0].name: Not found"),
    (service("subnet", "clusterIP: 192.0.2.7"), "spec.clusterIPs"),
    (service("dns", "clusterIP: 10.96.0.10"), "already allocated"),
    (service("external", "externalIPs: [192.0.2.7]"), "external IPs is denied"),
    (item("Secret", "base64", f"data: {{a: {SECRET} }}"), "illegal base64"),
    (item("Secret", "lines", r'stringData: "a\nhunter2"'), ".stringData: expected map"),
    (item("Secret", "list", "stringData: {a: [hunter2], b: [hunter2]}"), ".stringData.b: expected string"),
    (item("ConfigMap", "Upper"), "RFC 1123"),
    (custom("Widget", "rule", "size: 9"), "failed rule"),
    (custom("Widget", "enum", "mode: hunter2"), 'supported values: "a"'),
    (custom("Widget", "typo", "sizes: 1"), "Did you mean size?"),
]


def test_all_mistakes_are_reported_at_once_without_their_values(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HTTPS_PROXY", "http://127.0.0.1:1")
    rules = "resourceRules: [{apiGroups: [''], apiVersions: [v1], resources: [limitranges], operations: [CREATE]}]"
    policy = f"spec: {{matchConstraints: {{ {rules} }}, validations: [{{expression: 'false'}}]}}"
    own = [
        *MISTAKES,
        (item("Ingress", "a", version="extensions/v1beta1"), "there is no kind Ingress"),
        (item("ConfigMap", "a, namespace: other"), "nothing creates the Namespace other"),
        (item("ClusterRoleBinding", "a", "subjects: 1", "rbac.authorization.k8s.io/v1"), "expected list"),
        (item("CustomResourceDefinition", "empty", "", "apiextensions.k8s.io/v1"), "spec.group: Required value"),
        (definition("Widget"), ""),
        (item("ValidatingAdmissionPolicy", "a", policy, ADMISSION), ""),
        (
            item(
                "ValidatingAdmissionPolicyBinding", "a", "spec: {policyName: a, validationActions: [Deny]}", ADMISSION
            ),
            "",
        ),
        (item("LimitRange", "a"), "denied request"),
        (item("ConfigMap", "shared"), ""),
    ]
    site.objects = [text for text, _ in own]
    expected = [(f"own.yaml:{5 * at + 1}: ", error) for at, (_, error) in enumerate(own) if error]
    templates = [
        *MISTAKES,
        (service(f"hook, {HOOK}", port=3080), "The range of valid ports"),
        (only_if(".Release.IsUpgrade", item("ConfigMap", "Later")), "RFC 1123"),
        (only_if(".Release.IsUpgrade", claim(f"data, {HOOK}")), "accept=dataHooks"),
        (item("ConfigMap", f"shared, namespace: default, {HOOK}"), "is also in own.yaml:"),
        (item("ConfigMap", "nodebake-a, namespace: kube-system"), "only control planes may write"),
    ]
    site.chart("web", *(text for text, _ in templates))
    expected += [(f"release app/web, app/templates/{at}.yaml: ", error) for at, (_, error) in enumerate(templates)]
    site.chart("large", job("j", "app name:1"), files={"blob": secrets.token_urlsafe(800_000)})
    site.chart("early", definition("Gadget"), custom("Gadget"))
    site.chart("unknown", custom("Unknown"))
    admin = "roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}"
    flux = f"{admin}\nsubjects: [{{kind: ServiceAccount, name: flux, namespace: app}}]"  # it could define any kind
    site.chart("flux", item("ClusterRoleBinding", "flux", flux, "rbac.authorization.k8s.io/v1"))
    site.chart("metrics", deployment("local-path-provisioner"))
    schema = '{"properties": {"password": {"pattern": "^a"}}}'
    site.chart("schema", values=f"password: {SECRET}", files={"values.schema.json": schema})
    expected += [
        ("app/large: ", "larger than 1 MiB"),
        ("app/large: ", "is not a valid image name"),
        ("app/early: ", "needs the kind Gadget before"),
        ("no CustomResourceDefinition defines Unknown", "accept=rejected:app/unknown"),
        ("app/metrics: ", "installs local-path-provisioner too"),
        ("app/schema: ", "does not match pattern"),
    ]
    assert_errors(site.errors(), expected)


def test_a_chart_that_helm_refuses_hides_no_other_mistake(site: Site) -> None:
    site.chart("fail", '{{ fail (print "too weak: " .Values.password) }}', values=f"password: {SECRET}")
    site.chart("dns", item("ConfigMap", "coredns, namespace: kube-system"))
    site.chart("pod", item("Pod", "a", "spec: {hostPID: true, containers: [{name: a, image: 'a:1'}]}"))
    site.chart("old", files={"Chart.yaml": "{apiVersion: v2, name: app, version: 1.0.0, kubeVersion: '< 1.20.0-0'}"})
    site.objects = [item("ConfigMap", "Upper")]
    expected = [
        ("app/old: chart requires kubeVersion: < 1.20.0-0", "change kubernetes.version"),
        ("violates PodSecurity", "accept=rejected:app/pod"),
        ("c.yaml:7:14: cannot install the release app/fail", "app/templates/0.yaml:1:3): too weak: ..."),
        ("app/dns: ", "cannot be imported"),
        ("own.yaml:1: ", "RFC 1123"),
    ]
    assert_errors(site.errors(), expected)


def test_a_node_port_cannot_take_a_port_of_the_machines(site: Site) -> None:
    ports = "spec: {type: NodePort, ports: [{port: 80, protocol: UDP, nodePort: %d}]}"
    balancer = "spec: {type: LoadBalancer, externalTrafficPolicy: Local, healthCheckNodePort: 22, ports: [{port: 1}]}"
    site.objects = [
        service("web", port=443),
        service("api", port=6443),
        item("Service", "udp", ports % 6444),
        item("Service", "overlay", ports % 8472),
        item("Service", "balancer", balancer),
        item("Service", "headless", "spec: {clusterIP: None}"),
    ]
    site.chart("etcd", service("etcd", port=2379))
    expected = [
        ("own.yaml:6: ", "TCP port 6443 for the API server"),
        ("Service overlay", "UDP port 8472 for the pod network"),
        ("Service balancer", "TCP port 22 for SSH"),
        ("app/etcd", "TCP port 2379 for etcd clients"),
    ]
    assert_errors(site.errors("kubernetes: {apiServer: {extraArgs: {service-node-port-range: 20-32767}}}"), expected)


SETTINGS = """\
networking: {serviceSubnet: 10.77.0.0/24}
kubernetes:
  apiServer:
    podSecurity: {exemptions: {namespaces: [exempt], runtimeClasses: [kata]}}
    extraArgs:
      service-node-port-range: 3000-4000
      enable-admission-plugins: ServiceAccount
      disable-admission-plugins: Priority
      feature-gates: StorageVersionAPI=true
      runtime-config: internal.apiserver.k8s.io/v1alpha1=true
registries:
  - {host: pulled.example, machinesPull: all}
  - {host: login.example, username: u, passwordFile: c.yaml, machinesPull: missing}
"""


def test_a_valid_site_passes_with_its_settings_and_no_server_is_called(site: Site) -> None:
    listener = socket.create_server(("127.0.0.1", 0))
    port = listener.getsockname()[1]
    url = f"https://127.0.0.1:{port}"
    rules = "[{apiGroups: ['', apps, widget.test], apiVersions: ['*'], resources: ['*'], operations: ['*']}]"
    webhook = f"name: a.b.test, sideEffects: None, admissionReviewVersions: [v1], clientConfig: {{url: '{url}'}}"
    webhooks = f"webhooks: [{{ {webhook}, rules: {rules} }}]"
    api = "group: remote.test, version: v2, groupPriorityMinimum: 1, versionPriority: 1, insecureSkipTLSVerify: true"
    backend = f"service: {{namespace: default, name: api, port: {port} }}"
    site.objects = [
        service("first", "clusterIP: 10.77.0.7", 3080),
        item("StorageVersion", "a.b", "spec: {}", "internal.apiserver.k8s.io/v1alpha1"),
        item("MutatingWebhookConfiguration", "a", webhooks, ADMISSION),
        item("ValidatingWebhookConfiguration", "a", webhooks, ADMISSION),
        item("Service", "api", "spec: {type: ExternalName, externalName: localhost}"),
        item("APIService", "v2.remote.test", f"spec: {{ {api}, {backend} }}", "apiregistration.k8s.io/v1"),
        custom("Widget", "own, namespace: app"),
        custom("Widget", "incomplete", "size: 9"),
        item("Secret", "twice", "data: 1"),
        item("Secret", "twice", r'stringData: {a: "🔑\x7f"}'),
        item("Namespace", f"open, labels: {{ {ENFORCE}: privileged}}"),
        item("Namespace", f"strict, labels: {{ {ENFORCE}: restricted}}"),
        item("Namespace", f"old, labels: {{ {ENFORCE}-version: v1.30}}"),
        item("Namespace", "exempt"),
        deployment("a, namespace: strict"),
        deployment("a, namespace: old", "livenessProbe: {tcpSocket: {port: 1, host: a.test}}"),
        deployment("kata", pod="hostPID: true, runtimeClassName: kata"),
        *(deployment(f"a, namespace: {name}", pod="hostPID: true") for name in ("default", "open", "exempt")),
    ]
    site.chart("user", custom("Widget", "user"), job("j", "one:1", "helm.sh/hook: pre-install"))
    site.chart(
        "owner",
        only_if(f'{HAS} "widget.test/v1/Widget"', job("seen", "seen:1")),
        only_if(f'{HAS} "policy/v1beta1"', item("PodSecurityPolicy", "a", version="policy/v1beta1")),
        custom("Widget"),
        job("j", "two:1", "helm.sh/hook: pre-install"),
        job("Test", "test:1", "helm.sh/hook: test"),
        job("m", '{{ .Release.IsUpgrade | ternary "migrate" "setup" }}:1'),
        claim(f"data, {HOOK}"),
        item(
            "Pod", f"a, {HOOK}", "spec: {hostPID: true, priorityClassName: a, containers: [{name: a, image: 'two:1'}]}"
        ),
        files={"crds/a.yaml": definition("Widget", url)},
    )
    site.chart("grown", definition("Gadget"), custom("Gadget"), service("b", "externalIPs: [192.0.2.7]"))
    site.chart("later", custom("Later"))
    volumes = "volumes: [{name: a, secret: {secretName: twic}}]"
    site.chart("names", deployment("names", pod=volumes))
    site.objects += [deployment("names", pod=volumes.replace("twic", "twice"))]
    site.chart("aggregated", custom("Remote"), job("p", "pulled.example/a:1"), job("l", "login.example/a:1"))
    site.chart("schema", only_if(".Release.IsUpgrade", '{{ fail "no password" }}'), files=REMOTE_SCHEMA)
    texts = {
        "a": "m: {a: 1, b: 1, c: 1}\nl: [1, 2]\nt: |+\n  x\n",
        "b": "",
        "c": "\ufeff---\nm: {b: 2, c: null}\nl: [3]",
    }
    for name, text in texts.items():
        (site.folder / name).write_text(text)
    archive = package(site.folder / "a.tgz", job("v", "app:{{ toJson .Values | sha1sum }}"))
    site.entries.append("{name: merged, namespace: app, chart: a.tgz, valuesFile: [a, b, c]}")

    with listener:
        result = site.check(SETTINGS, accept="dataHooks,rejected:app/grown,rejected:app/later,rejected:Service/app/b")
        assert not select.select([listener], [], [], 0)[0], "a webhook or an aggregated API was called"

    warnings = by_name(result.warnings)
    assert set(warnings) == {
        "rejected:Widget",
        "missing-object:Secret/app/twic",
        "no-backup-target:app/data",
        "pod-security:Deployment/default/a",
        "pod-security:Deployment/strict/a",
        "pod-security:Pod/app/a",
        "rejected:app/grown",
        "rejected:app/later",
        "rejected:Service/app/b",
        "skipped-check:app/schema",
        "skipped-object:Secret/twice",
    }
    assert '"baseline:latest": host namespaces (hostPID=true). Correct' in warnings["pod-security:Deployment/default/a"]
    assert images_of(result, "owner") == ["migrate:1", "seen:1", "setup:1", "two:1"]
    assert images_of(result, "aggregated") == ["login.example/a:1"]
    merged = subprocess.check_output([upstream.helm(), "template", archive, "-f=a,b,c"], cwd=site.folder, text=True)
    assert images_of(result, "merged")[0] in merged


def test_an_application_that_would_continue_without_its_claim_stops_the_build(site: Site) -> None:
    def mounting(name, claim_name):
        return deployment(name, pod=f"volumes: [{{name: a, persistentVolumeClaim: {{claimName: {claim_name} }} }}]")

    def change(name, template):
        chart = site.chart(name, template, values="name: new").read_bytes()
        site.previous[f"app/{name}"] = {3: helm.ChartInputs(chart, "name: old")}

    is_old = 'eq .Values.name "old"'
    spec = "{accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}} }"
    templates = f"spec: {{volumeClaimTemplates: [{{metadata: {{name: data}}, spec: {spec} }}], "
    database = deployment("db-{{ .Values.name }}").replace("Deployment", "StatefulSet").replace("spec: {", templates, 1)
    change("renamed", database)
    change(
        "plain",
        f"{{{{ if {is_old} }}}}\n{mounting('plain', 'plain')}\n{{{{ else }}}}\n{deployment('plain')}\n{{{{ end }}}}",
    )
    change("removed", only_if(is_old, mounting("cache, namespace: cache", "cache").replace("app:1", "cache:1")))
    change("same-claim", mounting("web-{{ .Values.name }}", "web"))
    change(
        "moved",
        f"{{{{ if {is_old} }}}}\n{mounting('own', 'moved')}\n{{{{ else }}}}\n{deployment('own')}\n{{{{ end }}}}",
    )
    site.previous["app/first-name"] = {
        3: helm.ChartInputs(site.chart("second-name", claim("own-{{ .Release.Name }}")).read_bytes(), "")
    }
    site.objects = [mounting("new", "new"), mounting("moved, namespace: app", "moved")]
    site.previous["Deployment.apps old"] = {3: yaml.safe_load(mounting("old", "old"))}

    stops = {warning.subject: warning for warning in site.check().warnings if warning.kind == "abandoned-claim"}

    assert stops.keys() == {"app/data-db-old-N", "app/plain", "default/old", "app/own-first-name"}
    assert all(warning.stops for warning in stops.values())
    assert "the new claim app/data-db-new-N would start empty" in stops["app/data-db-old-N"].text
    assert "Deployment.apps app/plain would run without its data" in stops["app/plain"].text


def test_a_workload_that_moves_to_another_chart_or_file_needs_its_claim(site: Site) -> None:
    def database(name, namespace, image):
        pod = f"volumes: [{{name: a, persistentVolumeClaim: {{claimName: {name} }} }}]"
        return deployment(f"{name}, namespace: {namespace}", pod=pod).replace("app:1", image)

    def earlier_release(title, template):
        site.previous[title] = {3: helm.ChartInputs(package(site.folder / "earlier.tgz", template).read_bytes(), "")}

    site.previous["Deployment.apps app/file"] = {3: yaml.safe_load(database("file", "app", "postgres:1"))}
    site.chart("packaged", database("packaged", "app", "postgresql:2"))
    earlier_release("default/chart", database("chart", "default", "mysql:1"))
    site.objects = [database("unpacked", "default", "mariadb:1")]
    earlier_release("old/first", database("first", "old", "a.test/redis:1"))
    site.chart("second", database("second", "app", "b.test/redis:2"))
    earlier_release("gone/gone", database("gone", "gone", "gone:1"))

    stops = {warning.subject for warning in site.check().warnings if warning.kind == "abandoned-claim"}

    assert stops == {"app/file", "default/chart", "old/first"}


def test_a_needed_secret_that_has_left_the_objects_stops_the_build(site: Site) -> None:
    site.objects = [deployment("db", container="envFrom: [{secretRef: {name: lost}}, {secretRef: {name: never}}]")]
    site.objects += [definition("Store").replace('"mode"', '"secretName"'), custom("Store", "unused", "secretName: a")]
    for name in ("lost", "unused", "a"):
        site.previous[f"Secret {name}"] = {3: yaml.safe_load(item("Secret", name))}
    stops = [warning.name for warning in site.check().warnings if warning.stops]
    assert stops == ["lost-secret:default/a", "lost-secret:default/lost"]


def test_an_upgrade_that_changes_an_immutable_field_is_a_warning(site: Site) -> None:
    label = "hunter{{ .Values.count }}"
    image = "app:{{ .Values.count }}"
    archive = site.chart(
        "web",
        deployment("a", selector=label, label=label),
        claim("grows", "{{ .Values.count }}Gi"),
        job("stays", image),
        job("expires", image) + "  ttlSecondsAfterFinished: 60",
        job("revision-{{ .Release.Revision }}", image),
        job("hook", image, "helm.sh/hook: 'pre-install,pre-upgrade'"),
        values="count: 2",
    )
    chart = archive.read_bytes()
    site.previous["app/web"] = {3: helm.ChartInputs(chart, "count: 1"), 7: helm.ChartInputs(chart, "count: 3")}
    old = package(site.folder / "old.tgz", definition("Widget").replace('"v1"', '"v1beta1"'))
    site.chart("versions", definition("Widget"))
    site.previous["app/versions"] = {3: helm.ChartInputs(old.read_bytes(), "")}
    site.chart("strict", '{{ if .Values.old }}{{ fail "no" }}{{ end }}')
    site.previous["app/strict"] = {3: helm.ChartInputs((site.folder / "strict.tgz").read_bytes(), "old: true")}
    guard = site.chart(
        "guarded",
        '{{ if .Release.IsUpgrade }}{{ fail "hunter2" }}{{ end }}',
    )
    site.previous["app/guarded"] = {3: helm.ChartInputs(guard.read_bytes(), "old: true")}
    site.objects = [claim("shrinks", "1Gi"), claim("grows", "3Gi")]
    for name in ("shrinks", "grows"):
        site.previous[f"PersistentVolumeClaim {name}"] = {3: yaml.safe_load(claim(name, "2Gi"))}
    warnings = by_name(site.check().warnings)
    expected = {
        "no-backup-target:app/grows": "no backup target",
        "no-backup-target:default/grows": "no backup target",
        "no-backup-target:default/shrinks": "no backup target",
        "rejected-upgrade:Deployment/app/a": "generation 3: spec.selector: Invalid value: field is immutable",
        "rejected-upgrade:Job/app/stays": "generation 3: spec.template: Invalid value: field is immutable",
        "rejected-upgrade:PersistentVolumeClaim/app/grows": "generation 7: spec.resources.requests.storage",
        "rejected-upgrade:PersistentVolumeClaim/default/shrinks": "own.yaml:1: ",
        "rejected-upgrade:CustomResourceDefinition/things.widget.test": "status.storedVersions",
        "unchecked-upgrade:app/strict": "generation 3",
        "unchecked-upgrade:app/guarded": "generation 3",
    }
    assert warnings.keys() == expected.keys()
    assert all(expected[name] in text and "hunter" not in text for name, text in warnings.items()), warnings


def test_nodebakes_own_objects_pass_and_no_object_reaches_the_disk(binaries: Path, tmp_path: Path) -> None:
    cluster = samples.with_addons()
    items = [
        *objects.rbac_objects(cluster, ["admin"]),
        *objects.other_objects(cluster, any_images()),
        *addons.objects(addons.Inputs(cluster, any_images(), {}, SECRET.encode(), b""), []),
    ]
    for name in api_server.PROGRAMS:
        (tmp_path / name).symlink_to(binaries / name)
    with ExitStack() as stack:
        server = api_server.ApiServer(cluster, tmp_path, stack)
        manifests = [Manifest(entry, "") for entry in sorted(items, key=lambda entry: entry["kind"])]
        assert installation.judge(server, manifests) == []
        for workload in (entry for entry in items if entry["kind"] in ("DaemonSet", "Deployment")):
            assert not installation.pod_security_violation(server, cluster, workload)
        assert SECRET in server.request("GET", "/api/v1/configmaps").text
        assert not any(SECRET.encode() in file.read_bytes() for file in server.folder.rglob("*") if file.is_file())


def test_a_server_that_cannot_start_fails_the_check(tmp_path: Path) -> None:
    for name in api_server.PROGRAMS:
        (tmp_path / name).write_text("#!/bin/sh\necho out of memory\n")
    with pytest.raises(BakeError, match="with kube-apiserver: out of memory"):
        Site(tmp_path, tmp_path).check()


def test_a_controller_is_unproven_until_this_version_of_its_chart_is_rehearsed(site: Site) -> None:
    settings = "data: {limiterImage: 'team/limiter:1.0', scanner.repository: team/scanner, scanner.tag: 0.9.1}"
    operator = [controllers.deployment(), *controllers.rights("deployments.apps", "create")]
    templates = [json.dumps(part).replace("shop", "app") for part in operator]
    templates += [item("ServiceAccount", "operator"), item("ConfigMap", "settings", settings)]
    archive = site.chart("r", *templates)
    result = site.check()
    assert "docker.io/team/scanner:0.9.1" in images_of(result, "r")
    [name] = result.controllers
    assert f"unknown-images:{name}" in [warning.name for warning in result.warnings]
    lock_file.beside(site.folder / "c.yaml").remember(controller_images.SECTION, name, [])
    assert "unknown-images" not in [warning.kind for warning in site.check().warnings]
    package(archive, *templates, version="1.0.1")
    assert "unknown-images:Deployment/app/operator@1.0.1+1.0" in [warning.name for warning in site.check().warnings]


UPSTREAM = {  # chart -> the number of its images, one of them, and the kinds of its warnings
    "cert-manager-v1.11.5": (5, "quay.io/jetstack/cert-manager-ctl:v1.11.5", ["unknown-images"]),  # of a hook
    "gpu-operator-26.7.0": (8, "nvcr.io/nvidia/k8s/container-toolkit:v1.20.0", ["pod-security", "unknown-images"]),
    "kube-prometheus-stack-88.5.3": (8, "quay.io/prometheus/alertmanager:v0.34.0", ["pod-security", "unknown-images"]),
    "longhorn-1.6.0": (
        13,
        "docker.io/longhornio/csi-attacher:v4.4.2",
        ["pod-security", "unknown-images", "unknown-images"],
    ),
    "metallb-0.16.1": (4, "quay.io/frrouting/frr:10.4.3", ["pod-security"] * 3),
    "podinfo-6.9.2": (1, "ghcr.io/stefanprodan/podinfo:6.9.2", []),  # without the images of its tests
    "rook-ceph-1.20.6": (9, "quay.io/cephcsi/cephcsi:v3.17.0", ["unknown-images"] * 2),
    "tigera-operator-v3.31.7": (
        1,
        "quay.io/tigera/operator:v1.40.15",
        ["pod-security", "pod-security", "unknown-images"],
    ),
}


@pytest.mark.parametrize(
    "chart", [pytest.param(name, marks=[] if "gpu" in name else pytest.mark.long) for name in UPSTREAM]
)
def test_upstream_charts_pass(chart: str, site: Site) -> None:
    (site.folder / "values").write_text("grafana: {enabled: false}" if "prometheus" in chart else "")
    ignored = (
        "['*/vgpu-*', '*/k8s-cc-manager:*', '*/kubevirt-*', '*-sandbox-*']"  # gpu-operator's, for virtual machines
    )
    archive = upstream.file(f"charts/{chart}.tgz")
    site.entries = [f"{{name: r, namespace: app, chart: {archive}, valuesFile: values, ignoreImages: {ignored}}}"]
    if "podinfo" in chart:
        site.previous["app/r"] = {1: helm.ChartInputs(upstream.file("charts/podinfo-6.9.1.tgz").read_bytes(), "")}
    result = site.check()
    count, image, warnings = UPSTREAM[chart]
    assert len(result.crds["app/r"]) == {"gpu": 8, "kube": 10, "tigera": 32}.get(chart.partition("-")[0], 0)
    assert image in images_of(result, "r") and len(images_of(result, "r")) == count
    kinds = [warning.name.partition(":")[0] for warning in result.warnings]
    assert [kind for kind in kinds if kind != "no-backup-target"] == warnings
    assert ("no-backup-target" in kinds) == chart.startswith(("kube-prometheus", "longhorn", "rook", "tigera"))
    if "gpu" in chart:
        listing = result.describe_images()
        assert "container-toolkit:v1.20.0 (guess) in ClusterPolicy.nvidia.com cluster-policy: spec.toolkit" in listing
        assert "gpu-operator:v26.7.0 (required) in Deployment.apps app/gpu-operator: containers.image" in listing
        assert listing.count("(left out by ignoreImages)") == 4


@pytest.mark.long
def test_upstream_manifests_pass(site: Site) -> None:
    subprocess.run(
        ["tar", "xf", upstream.file("manifests/kube-prometheus-v0.18.0.tar.gz")], cwd=site.folder, check=True
    )
    files = [
        upstream.file(f"manifests/{name}.yaml")
        for name in ("calico-v3.31.7", "multus-v4.3.0", "kube-router-v2.1.0-all-features")
    ]
    site.objects = [file.read_text() for file in (*sorted(site.folder.rglob("*.yaml")), *files)]
    kinds = {warning.name.partition(":")[0] for warning in site.check().warnings}
    assert kinds.isdisjoint({"missing-object", "tiny-size"})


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


def test_a_chart_directory_must_not_contain_the_site(tmp_path: Path) -> None:
    (tmp_path / "Chart.yaml").touch()
    with pytest.raises(BakeError, match="contains the cluster file"):
        validation.load(Host(tmp_path).file("c.yaml", f"{FILE}helmCharts: [{{name: a, chart: {tmp_path}}}]"), now=NOW)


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
    migration = project.clusters / "podinfo/templates/job.yaml"
    migration.write_text(job("migrate", image))
    subchart = [f"kube-prometheus-stack/charts/crds/{name}" for name in ("Chart.yaml", "crds")]
    large = [str(upstream.file("charts/kube-prometheus-stack-88.5.3.tgz")), *subchart]
    subprocess.run(["tar", "--strip-components=1", "-xf", *large], cwd=project.clusters / "podinfo", check=True)
    output = project.doit(cluster, "validate", "--fetch", f"mirror={mirror}").stdout
    assert "passed objects" in " ".join(output.split()) and not file.with_suffix(".yaml.secrets").exists()
    assert "Checking the objects" in project.doit(cluster, "charts").stdout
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
    file.write_text(file.read_text().replace("nodes:", "kubelet: {maxPods: 90}\nnodes:"))
    assert "Checking the objects" not in project.doit(cluster, "update").stdout
    values.write_text("{ui: {message: second-secret}, service: {type: NodePort, nodePort: 3080}}")
    assert "podinfo/templates/service.yaml: kube-apiserver rejects" in project.doit(cluster, fails=True).stdout
    values.write_text("ui: {message: second-secret}")
    migration.write_text(migration.read_text().replace("Never", "OnFailure"))
    output = project.doit(cluster, "diff").stdout
    assert "Helm release default/web" in output and "payload: unknown" in output and "-secret" not in output
    line = '  - "rejected-upgrade:Job/default/migrate"\n'
    assert line in project.doit(cluster, "node", "update", fails=True).stdout
    unacknowledged = file.read_text()
    file.write_text(f"{unacknowledged}acknowledgedWarnings:\n{line}")
    project.doit(cluster, "node", "update")
    values.write_text("ui: {message: third-secret}")
    project.doit(cluster, "node", "update")
    file.write_text(unacknowledged)
    assert "default/migrate cannot be upgraded from generation 1" in project.doit(cluster, "update", fails=True).stdout
    assert "rejected-upgrade" not in project.doit(cluster, "update", "since=4").stdout
    project.doit(cluster, "verify", "build/charts/nodes/control-1.tar")
    file.write_text(file.read_text().replace(entry, ""))
    output = project.doit(cluster, "diff").stdout
    assert "uninstalls the removed Helm releases, and keeps" in output
    assert output.count("- object CustomResourceDefinition") == 10


def test_a_hook_needs_its_image_unless_it_is_only_a_test(site: Site) -> None:
    hooks = {"install": "post-install,test", "test": "test", "both-spellings": "test, test-success"}
    spec = "spec: {containers: [{name: a, image: 'NAME:1'}]}"
    pods = [
        item("Pod", f"{name}, annotations: {{helm.sh/hook: '{events}'}}", spec.replace("NAME", name))
        for name, events in hooks.items()
    ]
    site.chart("a", *pods)
    assert images_of(site.check(), "a") == ["install:1"]
