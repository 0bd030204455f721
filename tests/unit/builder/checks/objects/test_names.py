"""Warnings about names that lead nowhere, and silence about the objects that controllers create."""

import json
from pathlib import Path

import pytest
import yaml

from nodebake.builder.checks.objects import names
from nodebake.builder.formats import kubeyaml
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.model.cluster import ManifestFile
from nodebake.builder.model.resources import resource
from nodebake.builder.render import operator_objects
from nodebake.builder.util.errors import Location
from nodebake.builder.util.warnings import BakeWarning

RBAC = "rbac.authorization.k8s.io/v1"
SHOP = """\
apiVersion: apps/v1
kind: Deployment
metadata: {name: shop}
spec:
  template:
    metadata: {labels: {app: shop, service.name: store}}
    spec:
      serviceAccountName: clerk
      containers:
        - name: main
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {httpGet: {port: http}}
          resources: {limits: {cpu: 500m, memory: 512Mi}, requests: {memory: 128849018880m}}
          envFrom: [{configMapRef: {name: shop-settings}}]
          env:
            - {name: A, valueFrom: {secretKeyRef: {name: shop-login, key: password}}}
      volumes:
        - {name: a, persistentVolumeClaim: {claimName: shop-data}}
        - {name: b, secret: {secretName: shop-tls}}
        - {name: c, projected: {sources: [{configMap: {name: shop-settings, items: [{key: colour, path: a}]}}]}}
        - {name: d, emptyDir: {sizeLimit: 64Mi}}
---
{apiVersion: v1, kind: Service, metadata: {name: web},
 spec: {selector: {app: shop}, ports: [{name: www, port: 80, targetPort: http}]}}
---
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: shop},
 spec: {tls: [{secretName: shop-tls}],
        rules: [{http: {paths: [{backend: {service: {name: web, port: {name: www}}}}]}}]}}
---
{apiVersion: gateway.networking.k8s.io/v1, kind: HTTPRoute, metadata: {name: shop},
 spec: {rules: [{backendRefs: [{name: web, port: 80}]}]}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: clerk}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: shop-settings}, data: {colour: red}}
---
{apiVersion: v1, kind: Secret, metadata: {name: shop-login}, stringData: {password: hunter2}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: shop-data},
 spec: {resources: {requests: {storage: 5Gi}}}}
---
{apiVersion: cert-manager.io/v1, kind: Certificate, metadata: {name: shop}, spec: {secretName: shop-tls}}
"""


def item(kind: str, name: str, rest: str = "", version: str = "v1") -> str:
    """Return a manifest. Further metadata may follow the name."""
    return f"{{apiVersion: {version}, kind: {kind}, metadata: {{name: {name}}}, {rest}}}"


def custom(kind: str, name: str, spec: str = "") -> str:
    return item(kind, name, f"spec: {{{spec}}}", "example.com/v1")


def pod(spec: str) -> str:
    return item("Pod", "user", f"spec: {{{spec}}}")


def mounts(secret: str, more: str = "") -> str:
    return pod(f"volumes: [{{name: a, secret: {{secretName: {secret}, {more}}}}}]")


def selects(labels: str, name: str = "other", more: str = "") -> str:
    return item("Service", name, f"spec: {{selector: {{{labels}}}, {more}}}")


def bound_to(role: str, namespace: str = "shop") -> str:
    subjects = f"subjects: [{{kind: ServiceAccount, name: a, namespace: {namespace}}}]"
    return item("ClusterRoleBinding", f"{role}-{namespace}", f"roleRef: {{name: {role}}}, {subjects}", RBAC)


def may(verb: str, resources: str) -> list[str]:
    rules = f"rules: [{{apiGroups: [''], resources: [{resources}], verbs: [{verb}]}}]"
    return [item("Role", "writer", rules, RBAC), bound_to("writer")]


def warnings(folder: Path, *documents: str) -> list[BakeWarning]:
    file = folder / "m.yaml"
    file.write_text("\n---\n".join(documents))
    own = [Manifest(resource("v1", "ConfigMap", "nodebake-metrics", namespace="shop"), "")]
    return names.warnings(own, operator_objects.read([ManifestFile(file, "shop")])[0])


OPERATORS = [
    bound_to("cluster-admin", "flux-system"),
    custom("Cluster", "shop-db", "instances: 3"),
    custom("ServiceMonitor", "shop", "selector: {matchLabels: {app: store}}"),
    custom("Gateway", "shop"),
    custom("ExternalSecret", "shop-mail"),
    custom("Prometheus", "shop, namespace: monitoring"),
]
# the correct text, the mistake with ^ before the reported place, the name of the warning, and a part of its text
MISTAKES = [
    (
        "Ref: {name: shop-settings",
        "Ref: {name: ^shop-setup",
        "missing-object:ConfigMap/shop/shop-setup",
        "shop-settings?",
    ),
    ("name: shop-login, key", "name: ^shop-logins, key", "missing-object:Secret/shop/shop-logins", "mean shop-login?"),
    ("secret: {secretName: shop-tls", "secret: {secretName: ^shop", "missing-object:Secret/shop/shop", "shop-tls?"),
    ("[{secretName: shop-tls", "[{secretName: ^tls", "missing-object:Secret/shop/tls", "Ingress shop/shop needs"),
    ("key: password", "key: ^passwd", "missing-object:Secret/shop/shop-login/passwd", "mean password?"),
    ("key: colour", "key: ^color", "missing-object:ConfigMap/shop/shop-settings/color", "mean colour?"),
    ("key: colour", "key: ^COLOUR", "missing-object:ConfigMap/shop/shop-settings/COLOUR", "mean colour?"),
    (
        "key: password",
        "key: ^password-of-user",
        "missing-object:Secret/shop/shop-login/password-of-user",
        "lacks. Corr",
    ),
    ("Ref: {name: shop-settings", "Ref: {name: ^shop-tls", "missing-object:ConfigMap/shop/shop-tls", "is a Secret of"),
    ("Name: clerk", "Name: ^shop", "missing-object:ServiceAccount/shop/shop", "not in the build. Correct"),
    ("Name: shop-data", "Name: ^shop-date", "missing-object:PersistentVolumeClaim/shop/shop-date", "mean shop-data?"),
    ("selector: {app: shop}", "selector: ^{app: store}", "missing-object:Service/shop/web", "mean app=shop?"),
    ("selector: {app: shop}", "selector: ^{ap: shop}", "missing-object:Service/shop/web", "selects ap=shop"),
    ("selector: {app: shop}", "selector: ^{app: shop, a: b}", "missing-object:Service/shop/web", "mean app=shop?"),
    ("targetPort: http", "targetPort: ^web", "missing-object:Service/shop/web/web", "mean http?"),
    ("{port: http}", "{port: ^health}", "missing-object:Deployment/shop/shop/health", "mean http?"),
    ("service: {name: web", "service: {name: ^webs", "missing-object:Service/shop/webs", "mean web?"),
    ("port: {name: www}", "port: {number: ^8080}", "missing-object:Service/shop/web/8080", "has only 80, www"),
    ("[{name: web, port: 80", "[{name: ^shop, port: 80", "missing-object:Service/shop/shop", "HTTPRoute shop/shop"),
    ("[{name: web, port: 80", "[{name: web, port: ^81", "missing-object:Service/shop/web/81", "HTTPRoute shop/shop"),
    ("[{name: web,", "[{name: ^web, namespace: b,", "missing-object:Service/b/web", "The namespace shop has"),
    ("memory: 512Mi", "memory: ^512m", "tiny-size:Deployment/shop/shop", "thousandths of a byte. Did you mean 512Mi?"),
    ("sizeLimit: 64Mi", "sizeLimit: ^64m", "tiny-size:Deployment/shop/shop", "mean 64Mi?"),
    ("storage: 5Gi", "storage: ^500", "tiny-size:PersistentVolumeClaim/shop/shop-data", "which means bytes"),
]


@pytest.mark.parametrize("others", [[], OPERATORS], ids=["alone", "with operators"])
@pytest.mark.parametrize(("correct", "mistake", "name", "text"), MISTAKES, ids=[row[1] for row in MISTAKES])
def test_a_mistake_gives_one_warning_with_its_place(
    correct: str, mistake: str, name: str, text: str, others: list[str], tmp_path: Path
) -> None:
    assert SHOP.count(correct) == 1
    before, after = SHOP.replace(correct, mistake).split("^")
    [warning] = warnings(tmp_path, before + after, *others)
    lines = before.split("\n")
    assert warning.text.startswith(f"{tmp_path}/m.yaml:{len(lines)}:{len(lines[-1]) + 1}: ")
    assert warning.name == name and text in warning.text and "hunter2" not in warning.text


DATABASE = item(
    "StatefulSet",
    "db",
    "spec: {volumeClaimTemplates: [{metadata: {name: data}}], template: {metadata: {labels: {app: db}},"
    " spec: {volumes: [{name: data, persistentVolumeClaim: {claimName: replaced}}],"
    " initContainers: [{name: sidecar, ports: [{name: metrics}]}]}}}",
    "apps/v1",
)
ROUTE = "gateway.networking.k8s.io/v1"
SILENT = {
    "nothing else": [],
    "optional": [mounts("a", "optional: true")],
    "optional key": [mounts("shop-login", "optional: true, items: [{key: a}]")],
    "Kubernetes' own": [pod("serviceAccountName: default, volumes: [{configMap: {name: kube-root-ca.crt}}]")],
    "Nodebake's own": [pod("volumes: [{configMap: {name: nodebake-metrics}}]")],
    "pull secret": [pod("imagePullSecrets: [{name: a}]")],
    "key of a Certificate": [mounts("shop-tls", "items: [{key: tls.crt}]")],
    "Secret that a controller fills": [item("Secret", "a"), mounts("a", "items: [{key: token}]")],
    "ExternalSecret": [custom("ExternalSecret", "a", "target: {name: b}"), mounts("b")],
    "SealedSecret": [custom("SealedSecret", "a"), mounts("a")],
    "annotated Ingress": [
        item(
            "Ingress",
            "a, annotations: {cert-manager.io/cluster-issuer: a}",
            "spec: {tls: [{secretName: a}]}",
            "networking.k8s.io/v1",
        )
    ],
    "copied Secret": [
        item("Secret", "a, namespace: b, annotations: {replicator.v1.mittwald.de/replicate-to: shop}"),
        mounts("a"),
    ],
    "hook that creates a Secret": [*may("create", "secrets"), mounts("admission")],
    "Job with the role edit": [bound_to("edit"), mounts("a")],
    "program that adds a key": [*may("patch", "secrets"), mounts("shop-login", "items: [{key: token}]")],
    "name in a custom resource": [custom("SecretProviderClass", "a", "secretName: shop-logins"), mounts("shop-logins")],
    "name from a custom resource": [custom("Cluster", "db"), mounts("db-app")],
    "sibling of a present name": [custom("Cluster", "db"), item("Secret", "db-ro"), mounts("db-rw")],
    "release of Flux": [custom("HelmRelease", "db, namespace: flux-system", "targetNamespace: shop"), mounts("db-app")],
    "claim of a StatefulSet": [DATABASE, pod("volumes: [{persistentVolumeClaim: {claimName: data-db-2}}]")],
    "one pod of a StatefulSet": [DATABASE, selects("app: db, statefulset.kubernetes.io/pod-name: db-0")],
    "port of a sidecar": [DATABASE, selects("app: db", more="ports: [{targetPort: metrics}]")],
    "pods of an operator": [custom("Prometheus", "k8s"), selects("app: prometheus", more="ports: [{targetPort: a}]")],
    "virtual machine": [custom("VirtualMachine", "a", "template: {metadata: {labels: {vm: b}}}"), selects("vm: b")],
    "pods that label themselves": [*may("patch", "pods"), selects("app: shop, active: 'true'")],
    "static pods": [selects("component: etcd", "etcd, namespace: kube-system", "clusterIP: None")],
    "no selector": [item("Service", "a", "spec: {ports: [{targetPort: a}]}")],
    "other backend": [item("HTTPRoute", "a", "spec: {rules: [{backendRefs: [{name: a, kind: Bucket}]}]}", ROUTE)],
    "unchecked custom resources": [
        item("HTTPRoute", "a", "spec: {rules: [1, {backendRefs: {name: [], port: {}}}]}", ROUTE),
        *(
            item(kind, "a", "spec: 1, data: 1", "example.com/v1")
            for kind in ("Certificate", "Job", "Secret", "Service")
        ),
    ],
    "replaced copy": [mounts("a"), item("Secret", "b", "data: 1"), item("Secret", "b"), mounts("b")],
}


@pytest.mark.parametrize("documents", SILENT.values(), ids=SILENT)
def test_a_name_that_may_lead_somewhere_gives_no_warning(documents: list[str], tmp_path: Path) -> None:
    assert warnings(tmp_path, SHOP, *documents) == []


@pytest.mark.parametrize("hints", [[bound_to("cluster-admin")], [custom("Cluster", "shop")]])
@pytest.mark.parametrize("mistake", [mounts("shop-logni"), mounts("shop-log-in"), mounts("shop-logn")])
def test_a_typing_mistake_is_found_beside_a_controller(mistake: str, hints: list[str], tmp_path: Path) -> None:
    [warning] = warnings(tmp_path, SHOP, mistake, *hints)
    assert "Did you mean shop-login?" in warning.text


@pytest.mark.parametrize(
    ("of_pod", "of_namespace"),
    [
        ("annotations: {linkerd.io/inject: enabled}", ""),
        ("annotations: {dapr.io/enabled: 'true'}", ""),
        ("", "labels: {istio-injection: enabled}"),
        ("", "labels: {istio.io/rev: stable}"),
    ],
)
def test_an_injected_sidecar_may_have_any_port_but_a_mistyped_one(
    of_pod: str, of_namespace: str, tmp_path: Path
) -> None:
    [warning] = warnings(
        tmp_path,
        item("Namespace", f"shop, {of_namespace}"),
        item("Pod", f"a, labels: {{app: a}}, {of_pod}", "spec: {containers: [{ports: [{name: http}]}]}"),
        selects("app: a", more="ports: [{targetPort: proxy-metrics}, {targetPort: htpt}]"),
    )
    assert warning.name == "missing-object:Service/shop/other/htpt"


@pytest.mark.parametrize(
    ("release", "ports", "count"),
    [("shop/a", ["http", "metrics"], 0), ("shop/a", ["metrics"], 1), ("shop/a", [80, "htpt"], 1), ("", [80, "web"], 1)],
)
def test_only_a_chart_may_have_a_spare_port_beside_a_working_one(release: str, ports: list[object], count: int) -> None:
    documents = [
        item("Pod", "a, labels: {app: a}", "spec: {containers: [{ports: [{name: http}]}]}"),
        selects("app: a", more=f"ports: {json.dumps([{'targetPort': port} for port in ports])}"),
    ]
    assert len(names.warnings([], [Manifest(yaml.safe_load(text), "", release) for text in documents])) == count


def test_a_service_in_the_wrong_namespace_learns_where_its_pods_are(tmp_path: Path) -> None:
    [warning] = warnings(tmp_path, SHOP, selects("app: shop", "web, namespace: default"))
    assert "in the namespace default. The namespace shop has such pods." in warning.text


def test_the_sizes_of_a_limit_range_are_checked(tmp_path: Path) -> None:
    [warning] = warnings(tmp_path, item("LimitRange", "a", "spec: {limits: [{default: {cpu: 500m, memory: 512m}}]}"))
    assert warning.name == "tiny-size:LimitRange/shop/a"


def test_all_users_of_a_missing_object_share_one_warning(tmp_path: Path) -> None:
    [warning] = warnings(tmp_path, mounts("a"), mounts("a").replace("user", "second"))
    assert "Pod shop/user needs" in warning.text


def test_a_field_without_a_place_of_its_own_has_that_of_its_object(tmp_path: Path) -> None:
    assert kubeyaml.locate(Manifest({}, "release a/b, c.yaml"), ["spec"]) == "release a/b, c.yaml"
    file = tmp_path / "m.yaml"
    file.write_text("---\nbase: &base {a: 1}\nspec: {<<: *base}\n")
    [manifest], _ = kubeyaml.read(file)
    assert kubeyaml.locate(manifest, ["spec", "a"]) == Location(file, 2)


def test_a_field_of_a_json_stream_has_its_place(tmp_path: Path) -> None:
    file = tmp_path / "m.json"
    file.write_text("\n".join([json.dumps({"a": [1, 2]})] * 3))
    assert kubeyaml.locate(kubeyaml.read(file)[0][1], ["a", 1]) == Location(file, 2, 11)
