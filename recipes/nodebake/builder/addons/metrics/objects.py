"""metrics-server, for `kubectl top` and autoscaling. It verifies the kubelets, and the API servers verify it."""

import base64
from math import ceil

from nodebake.builder.addons import parts
from nodebake.builder.addons.parts import READ, Inputs
from nodebake.builder.model.resources import RBAC, grant, resource, rule
from nodebake.builder.util.compact_json import Object
from nodebake.protocol.artifacts.parts import FRONT_PROXY_CA, KUBELET_CA, READER_LABEL

NAME = "metrics-server"
HOME = "nodebake-metrics"
METRICS_PKI = "/etc/kubernetes/metrics-server"  # a folder of its own, because a pod mounts it
METRICS_HOST = f"{NAME}.{HOME}.svc"
_PORT = 10250
_GROUP = "metrics.k8s.io"
_VERSION = "v1beta1"


def is_replaced_by(item: Object) -> bool:
    return item["kind"] == "APIService" and str(item["metadata"]["name"]).partition(".")[2] == _GROUP


def objects(inputs: Inputs) -> list[Object]:
    rules = [
        rule("", "nodes pods", READ),
        rule("", "nodes/metrics", "get"),
        rule("authentication.k8s.io", "tokenreviews", "create"),
        rule("authorization.k8s.io", "subjectaccessreviews", "create"),
    ]
    subject = {"kind": "ServiceAccount", "name": NAME, "namespace": HOME}
    client_cas = rule("", "configmaps", READ, resourceNames=["extension-apiserver-authentication"])
    service = {"selector": parts.selector(NAME), "ports": [{"name": "https", "port": 443, "targetPort": _PORT}]}
    api = {
        "group": _GROUP,
        "version": _VERSION,
        "groupPriorityMinimum": 100,
        "versionPriority": 100,
        "service": {"namespace": HOME, "name": NAME},
        "caBundle": base64.b64encode(inputs.front_proxy_ca).decode(),
    }
    kubelet_ca = {"ca.crt": inputs.kubelet_ca.decode()}
    viewers = {f"{RBAC}/aggregate-to-view": "true"}
    metrics = [rule(_GROUP, "nodes pods", READ)]
    return [
        parts.namespace(HOME, "privileged"),  # for the host path
        *parts.account(NAME, HOME, rules),
        *grant(NAME, subject, [client_cas], "kube-system"),
        resource(f"{RBAC}/v1", "ClusterRole", "nodebake:view-metrics", labels=viewers, rules=metrics),
        resource(
            "v1", "ConfigMap", "kubelet-ca", namespace=HOME, labels=KUBELET_CA | {READER_LABEL: NAME}, data=kubelet_ca
        ),
        *_deployment(inputs),
        resource("v1", "Service", NAME, namespace=HOME, spec=service),
        resource("apiregistration.k8s.io/v1", "APIService", f"{_VERSION}.{_GROUP}", labels=FRONT_PROXY_CA, spec=api),
    ]


def _deployment(inputs: Inputs) -> list[Object]:
    cluster = inputs.cluster
    cpu, memory = _requests(len(cluster.kubelets))
    main = parts.container(
        NAME,
        inputs,
        # Do not wait for the first metrics. While the API is unavailable, no namespace can be deleted.
        {"path": "/livez", "port": _PORT, "scheme": "HTTPS"},
        security=parts.AS_ROOT,  # only root can read the key, which is renewed with the control plane's other keys
        args=[
            f"--secure-port={_PORT}",
            "--tls-cert-file=/pki/server.crt",
            "--tls-private-key-file=/pki/server.key",
            "--tls-min-version=VersionTLS13",
            "--kubelet-certificate-authority=/kubelet-ca/ca.crt",
            "--kubelet-preferred-address-types=InternalIP",
            f"--metric-resolution={15 if cluster.scale <= 1000 else 60}s",
        ],
        resources={"requests": {"cpu": f"{cpu}m", "memory": f"{memory}Mi"}},
        volumeMounts=[{"name": name, "mountPath": f"/{name}", "readOnly": True} for name in ("pki", "kubelet-ca")],
    )
    volumes = [
        {"name": "pki", "hostPath": {"path": METRICS_PKI, "type": "Directory"}},
        {"name": "kubelet-ca", "configMap": {"name": "kubelet-ca"}},
    ]
    replicas = min(2, len(cluster.control_planes))
    return parts.deployment(HOME, main, replicas, volumes=volumes, **parts.on_control_planes(cluster))


def _requests(nodes: int) -> tuple[int, int]:
    """Return millicores and MiB for metrics-server: 1 and 2 for each node (its README, "Scaling"), in steps of 100."""
    rounded = 100 * ceil(nodes / 100)
    return rounded, 2 * rounded
