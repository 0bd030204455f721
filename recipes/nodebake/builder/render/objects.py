"""Generate the Kubernetes objects that every control plane applies to its API server.

None of the objects is secret, except what the operator puts into extraObjects. encryption_configuration() is a file for
the API server, not an object that is applied.
"""

import base64
import hashlib
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any

from nodebake.builder.credentials.profiles import CONTENT_API_USER
from nodebake.builder.model import sizing
from nodebake.builder.model.cluster import Cluster, Node
from nodebake.builder.model.resources import ADDON_LABEL, LOW_PORTS, RBAC, grant, labelled, resource, rule
from nodebake.builder.render import admission, node_ports, operator_objects
from nodebake.builder.util import portable_yaml
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.quoting import word
from nodebake.protocol.administrators import ADMIN_BINDING
from nodebake.protocol.artifacts.parts import ACCESS, FRONT_PROXY_CA, IDENTITY
from nodebake.protocol.machine.daemons import CONTENT_PORT, REGISTRY_SERVICE
from nodebake.protocol.updates import rollout


def rbac_objects(cluster: Cluster, admins: Iterable[str]) -> list[Object]:
    """Return the roles and bindings, which are applied before everything else.

    Args:
        cluster: The cluster that the objects are for.
        admins: User names of the administrators' current certificates (Secrets.admin_user).
    """
    objects = [*_bindings(cluster, admins), *_joining(), *_controller(), *_updates(), *_content_service()]
    if cluster.pod_network == "flannel":
        objects += _flannel()
    return objects


def other_objects(cluster: Cluster, image: Mapping[str, str]) -> list[Object]:
    """Return all other objects in the order in which they can be applied: the cluster's, then the operator's.

    Args:
        cluster: The cluster that the objects are for.
        image: Name -> reference of the images in the payload.

    Raises:
        BakeErrors: There are mistakes in extraObjects.
    """
    return [
        *_namespaces(),
        *_priority_classes(),
        *admission.from_files(cluster.kubernetes),
        *admission.helm_records(),
        *admission.request_quota(),
        *admission.user_certificates(cluster.kubernetes),
        *admission.event_quota(cluster.kubernetes),
        *admission.probe_binding(cluster.kubernetes),
        *admission.fast_failover(cluster),
        *admission.placement(cluster),
        *(admission.claim_sizes(cluster.kubernetes) if cluster.local_storage else ()),
        *node_ports.policy(cluster),
        *(_coredns(cluster, image["coredns"]) if cluster.core_dns else ()),
        _probe(image["pause"]),
        *_storage(cluster),
        *operator_objects.load(cluster.extra_objects),
    ]


def kubelet_serving_ca(certificate: bytes) -> list[Object]:
    """Return the ConfigMap with the CA certificate that pods use to verify kubelets, and the permission to read it.

    Every service account may read the ConfigMap. The certificate is public, and programs in other namespaces need a
    copy of the certificate.

    Args:
        certificate: The CA certificate in PEM.
    """
    name = "kubelet-serving-ca"
    namespace = "kube-system"
    rules = [{"apiGroups": [""], "resources": ["configmaps"], "resourceNames": [name], "verbs": ["get"]}]
    return [
        resource("v1", "ConfigMap", name, namespace=namespace, labels=IDENTITY, data={"ca.crt": certificate.decode()}),
        *grant(name, _subject("Group", "system:serviceaccounts"), rules, namespace),
    ]


def public_registry(cluster: Cluster, certificate: bytes) -> list[Object]:
    """Return the objects with which pods reach the public entries of `images`. `certificate` is the CA in PEM."""
    if not cluster.public_images:
        return []
    labels = {ADDON_LABEL: "images.public"}
    named = partial(resource, name=REGISTRY_SERVICE, namespace="kube-system", labels=labels)
    ports = [{"name": "https", "port": CONTENT_PORT, "protocol": "TCP"}]
    # The requests of one download must reach the same generation. A longer time would tie a pod to a dead machine.
    affinity = {"sessionAffinity": "ClientIP", "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 10}}}
    owner = {"kubernetes.io/service-name": REGISTRY_SERVICE, "endpointslice.kubernetes.io/managed-by": "nodebake"}
    endpoints = [{"addresses": [str(node.address)]} for node in cluster.control_planes if not node.denied]
    return [
        named("v1", "ConfigMap", labels=labels | FRONT_PROXY_CA, data={"ca.crt": certificate.decode()}),
        named("v1", "Service", spec={"ports": ports, **affinity}),
        named(
            "discovery.k8s.io/v1",
            "EndpointSlice",
            labels=labels | owner | IDENTITY,
            addressType="IPv4",
            ports=ports,
            endpoints=endpoints,
        ),
    ]


def document(objects: Iterable[Object]) -> bytes:
    """Return the objects as one YAML stream. The same objects always give the same bytes."""
    return portable_yaml.documents(objects)


def _encryption_key_name(number: int, key: bytes) -> str:
    """Return the name that etcd stores with each Secret. Its digest lets `nodebake recover` recognize another key."""
    return f"baked-{number}-{hashlib.sha256(key).hexdigest()[:8]}"


def encryption_configuration(keys: Mapping[int, bytes]) -> Object:
    """Return the API server's configuration for encrypting Secrets in etcd with secretbox (XSalsa20-Poly1305).

    Secrets that were stored unencrypted stay readable. The alternatives are worse: AES-GCM needs a new key after
    200,000 writes, and AES-CBC is not authenticated.

    Args:
        keys: Number -> key of 32 bytes. The first key encrypts, and all keys decrypt.

    Raises:
        ValueError: A key has another length.
    """
    named = []
    for number, key in keys.items():
        if len(key) != 32:
            raise ValueError(f"a secretbox key must have 32 bytes, not {len(key)}")
        named.append({"name": _encryption_key_name(number, key), "secret": base64.b64encode(key).decode()})
    return {
        "apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "EncryptionConfiguration",
        "resources": [
            {
                "resources": ["secrets"],
                "providers": [{"secretbox": {"keys": named}}, {"identity": {}}],
            }
        ],
    }


_CONTROL_PLANE_TAINT = "node-role.kubernetes.io/control-plane"
_QUIET = ("kube-node-lease", "kube-public")  # namespaces without pods


def _namespaces() -> list[Object]:
    """Return Kubernetes' own namespaces with their Pod Security levels as labels.

    The namespace "default" has no such label, because a label would override the defaults of podSecurity.
    """
    level = "pod-security.kubernetes.io/"
    return [
        resource("v1", "Namespace", "kube-system", labels={f"{level}enforce": "privileged"}),
        *(resource("v1", "Namespace", name, labels={f"{level}enforce": "restricted"}) for name in _QUIET),
        resource("v1", "Namespace", "default"),
    ]


def _subject(kind: str, name: str) -> Object:
    """Return a user or a group as the subject of a binding."""
    return {"apiGroup": RBAC, "kind": kind, "name": name}


def _cluster_binding(name: str, role: str, kind: str, *subjects: str) -> Object:
    return resource(
        f"{RBAC}/v1",
        "ClusterRoleBinding",
        f"nodebake:{name}",
        roleRef={"apiGroup": RBAC, "kind": "ClusterRole", "name": role},
        subjects=[_subject(kind, subject) for subject in subjects],
    )


def _bindings(cluster: Cluster, admins: Iterable[str]) -> list[Object]:
    signing = "system:certificates.k8s.io:certificatesigningrequests"
    bindings = [
        # Bind users, not a group: to revoke an administrator's certificate, its user is left out here.
        labelled(_cluster_binding(ADMIN_BINDING.removeprefix("nodebake:"), "cluster-admin", "User", *admins), IDENTITY),
        _cluster_binding("kubelet-api", "system:kubelet-api-admin", "User", "kube-apiserver-kubelet-client"),
        _cluster_binding("node-bootstrapper", "system:node-bootstrapper", "Group", "system:bootstrappers"),
        # kube-proxy and flanneld authenticate as their node.
        _cluster_binding("node-proxier", "system:node-proxier", "Group", "system:nodes"),
    ]
    approvals = [
        _cluster_binding("approve-node-client", f"{signing}:nodeclient", "Group", "system:bootstrappers"),
        _cluster_binding("approve-node-client-renewal", f"{signing}:selfnodeclient", "Group", "system:nodes"),
    ]
    approvals = [labelled(binding, ACCESS) for binding in approvals]
    # With another approval, apply these bindings without subjects. This revokes what `approval: group` granted before.
    # If they were left out, the old bindings would stay in the cluster.
    return bindings + [binding if cluster.approval == "group" else {**binding, "subjects": []} for binding in approvals]


def _joining() -> list[Object]:
    """Return the permissions with which a worker sees that it can join, and which cluster it has joined."""
    namespace = "kube-system"
    rules = [rule("coordination.k8s.io", "leases", "get", resourceNames=["kube-controller-manager"])]
    identity = [rule("", "namespaces", "get", resourceNames=[namespace])]
    return [
        *grant("joining", _subject("Group", "system:bootstrappers"), rules, namespace),
        *grant("cluster-identity", _subject("Group", "system:nodes"), identity),
    ]


def _controller() -> list[Object]:
    """Return the permissions of nodebake-controller, which runs on every control plane.

    To apply objects, nodebake-controller uses a temporary certificate with more permissions (see its objects.py).
    """
    user = _subject("User", "nodebake:controller")

    certificates = "certificates.k8s.io"
    signers = [f"kubernetes.io/{signer}" for signer in ("kube-apiserver-client-kubelet", "kubelet-serving")]
    quota = [admission.TOO_MANY_REQUESTS, admission.TOO_MANY_EVENTS]
    cluster_rules = [
        rule(certificates, "certificatesigningrequests podcertificaterequests", "list watch"),
        # Control planes that are not upgraded yet need "update".
        rule(certificates, "certificatesigningrequests/approval", "patch update"),
        rule(certificates, "signers", "approve", resourceNames=signers),
        rule("", "nodes", "get list watch patch"),
        rule("", "events", "list watch"),
        rule("", "persistentvolumeclaims", "list watch"),
        rule("", "persistentvolumes", "get patch"),
        rule("", "persistentvolumeclaims/status", "patch"),
        rule(admission.GROUP, "validatingadmissionpolicies", "get patch", resourceNames=quota),
    ]
    namespace_rules = [
        rule("", "secrets", "get list watch create patch delete"),
        rule("", "configmaps", "get list watch", resourceNames=["nodebake-inventory"]),
        rule("", "configmaps", "get", resourceNames=["nodebake-objects", "nodebake-charts"]),
        rule("", "configmaps", "list", resourceNames=[rollout.CONFIG_MAP]),
        rule("", "events", "create patch"),
    ]
    return grant("controller", user, cluster_rules) + grant("controller", user, namespace_rules, "kube-system")


def _updates() -> list[Object]:
    """Return the permissions with which control planes lead an update."""
    user = _subject("User", "nodebake:update")
    cluster_rules = [
        rule("", "nodes", "get list patch"),
        rule("", "pods", "list delete"),
        rule("", "pods/eviction", "create"),
        rule("apps", "replicasets statefulsets", "get"),
        rule("policy", "poddisruptionbudgets", "list"),
        {"nonResourceURLs": ["/metrics"], "verbs": ["get"]},
    ]
    namespace_rules = [
        rule("", "configmaps", "create"),
        rule("", "configmaps", "get update", resourceNames=[rollout.CONFIG_MAP]),
        rule("", "configmaps", "get", resourceNames=["nodebake-inventory", "nodebake-charts"]),
        rule("", "events", "create patch"),
    ]
    return grant("update", user, cluster_rules) + grant("update", user, namespace_rules, "kube-system")


def _content_service() -> list[Object]:
    """Return the permission with which the content service reads who is an administrator."""
    rules = [rule(RBAC, "clusterrolebindings", "get", resourceNames=[ADMIN_BINDING])]
    return grant("content", _subject("User", CONTENT_API_USER), rules)


def _flannel() -> list[Object]:
    """Return the permission for flanneld to read every Node.

    flanneld also annotates the Node of its own machine. The Node authorizer allows this, because flanneld authenticates
    as that node.
    """
    return grant("flannel", _subject("Group", "system:nodes"), [rule("", "nodes", "get list watch")])


def _priority_classes() -> list[Object]:
    def priority(name: str, value: int, description: str, **fields: Any) -> Object:
        return resource("scheduling.k8s.io/v1", "PriorityClass", name, value=value, description=description, **fields)

    return [
        priority("nodebake-high", 1_000_000, "Important workloads. They can displace pods of the other classes."),
        priority("nodebake-default", 1000, "The default for pods without a priority class.", globalDefault=True),
        priority(
            "nodebake-low", 100, "Unimportant workloads. They never displace other pods.", preemptionPolicy="Never"
        ),
    ]


def _probe(image: str) -> Object:
    """Return the DaemonSet that gives a pod to each Node which asks for one with a label (see probe.py)."""
    labels = {rollout.PROBE_LABEL: "true"}
    container = {
        "name": "probe",
        "image": image,
        "imagePullPolicy": "IfNotPresent",
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        },
    }
    pod = {
        "nodeSelector": labels,
        "tolerations": [{"operator": "Exists"}],
        "priorityClassName": "nodebake-low",  # the pod displaces no other pod, and requests no resources
        "automountServiceAccountToken": False,
        "terminationGracePeriodSeconds": 1,
        "securityContext": {"runAsNonRoot": True, "runAsUser": 65535, "seccompProfile": {"type": "RuntimeDefault"}},
        "containers": [container],
    }
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    return resource("apps/v1", "DaemonSet", rollout.PROBE, namespace="kube-system", spec=spec)


def _storage(cluster: Cluster) -> list[Object]:
    classes = [
        resource(
            "storage.k8s.io/v1",
            "StorageClass",
            name,
            provisioner="kubernetes.io/no-provisioner",
            # The scheduler chooses a local volume together with the node that has the volume.
            volumeBindingMode="WaitForFirstConsumer",
            reclaimPolicy="Retain",
        )
        for name in cluster.storage_classes
    ]
    volumes = [
        resource(
            "v1",
            "PersistentVolume",
            f"{node.name}-{volume.name}",
            spec={
                "capacity": {"storage": volume.size},
                "volumeMode": "Filesystem",
                "accessModes": ["ReadWriteOnce"],
                "persistentVolumeReclaimPolicy": "Retain",
                "storageClassName": volume.storage_class,
                "local": {"path": volume.path},
                "nodeAffinity": {
                    "required": {
                        "nodeSelectorTerms": [
                            {
                                "matchExpressions": [
                                    {"key": "kubernetes.io/hostname", "operator": "In", "values": [node.name]}
                                ]
                            }
                        ]
                    }
                },
            },
        )
        for node in cluster.nodes
        for volume in node.volumes
    ]
    return classes + volumes


def corefile(cluster: Cluster) -> str:
    """Return the configuration of CoreDNS.

    CoreDNS listens on port 53 in its pod too, because NetworkPolicies that allow DNS name the port of the pod.

    CoreDNS runs plugins in a fixed order, whatever their order in this file. In one server block, `template` would run
    before `kubernetes`. So names outside of the cluster have a server block of their own.
    """
    cluster_zones = [word(cluster.dns_domain), "in-addr.arpa", "ip6.arpa"]
    upstream: list[str] = []
    # Without an upstream, names outside of the cluster do not exist. After REFUSED, resolvers would wait and retry.
    other_names = ["template ANY ANY . {", "    rcode NXDOMAIN", "}"]
    if cluster.dns_upstream:
        upstream = [f"forward . {' '.join(map(word, cluster.dns_upstream))} {{", "    max_concurrent 1000", "}"]
        other_names = [*upstream, "cache 30", "loop"]
    cluster_names = [
        "errors",
        "health :8080 {",
        "    lameduck 5s",
        "}",
        "ready :8181",
        f"kubernetes {' '.join(cluster_zones)} {{",
        "    pods insecure",
        # The upstream may know the names of addresses that the cluster does not know.
        *(["    fallthrough in-addr.arpa ip6.arpa"] if upstream else []),
        "    ttl 30",
        "}",
        *upstream,
        "prometheus :9153",
        "cache 30",
        "reload",
        "loadbalance",
    ]
    cluster_block = _server_block(cluster_zones, cluster_names)
    other_block = _server_block(["."], ["errors", *other_names, "loadbalance"])
    return cluster_block + other_block


def _server_block(zones: Iterable[str], lines: Iterable[str]) -> str:
    keys = " ".join(f"{zone}:53" for zone in zones)
    body = "".join(f"    {line}\n" for line in lines)
    return f"{keys} {{\n{body}}}\n"


def _coredns(cluster: Cluster, image: str) -> list[Object]:
    name = "coredns"
    namespace = "kube-system"
    selector = {"k8s-app": "kube-dns"}
    replicas = min(sizing.dns_replicas(len(cluster.kubelets)), max(1, sum(map(_accepts_dns, cluster.kubelets))))
    pods = len(cluster.kubelets) * cluster.max_pods
    rules = [
        rule("", "services pods namespaces", "list watch"),
        rule("discovery.k8s.io", "endpointslices", "list watch"),
    ]
    objects = [
        resource("v1", "ServiceAccount", name, namespace=namespace, labels=selector),
        *grant(name, {"kind": "ServiceAccount", "name": name, "namespace": namespace}, rules),
        resource("v1", "ConfigMap", name, namespace=namespace, labels=selector, data={"Corefile": corefile(cluster)}),
        resource(
            "apps/v1",
            "Deployment",
            name,
            namespace=namespace,
            labels=selector,
            spec={
                "replicas": replicas,
                "revisionHistoryLimit": 3,
                "selector": {"matchLabels": selector},
                "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 1}},
                "template": {"metadata": {"labels": selector}, "spec": _coredns_pod(image, selector, pods)},
            },
        ),
        resource(
            "v1",
            "Service",
            "kube-dns",
            namespace=namespace,
            labels={**selector, "kubernetes.io/cluster-service": "true", "kubernetes.io/name": "CoreDNS"},
            spec={
                "clusterIP": str(cluster.dns_service_address),
                "selector": selector,
                "ports": [
                    {"name": "dns", "port": 53, "protocol": "UDP", "targetPort": "dns"},
                    {"name": "dns-tcp", "port": 53, "protocol": "TCP", "targetPort": "dns-tcp"},
                    {"name": "metrics", "port": 9153, "protocol": "TCP", "targetPort": "metrics"},
                ],
            },
        ),
    ]
    if replicas > 1:
        objects.append(
            resource(
                "policy/v1",
                "PodDisruptionBudget",
                name,
                namespace=namespace,
                labels=selector,
                spec={"maxUnavailable": 1, "selector": {"matchLabels": selector}},
            )
        )
    for item in objects:
        item["metadata"]["labels"][ADDON_LABEL] = "coreDNS"
    return objects


def _accepts_dns(node: Node) -> bool:
    """Return whether CoreDNS tolerates a node's taints. A replica without a node would use up the disruption budget."""
    return all(taint.startswith(_CONTROL_PLANE_TAINT) or taint.endswith(":PreferNoSchedule") for taint in node.taints)


def _coredns_pod(image: str, selector: Mapping[str, str], pods: int) -> Object:
    def probe(path: str, port: str, **fields: int) -> Object:
        return {"httpGet": {"path": path, "port": port, "scheme": "HTTP"}, **fields}

    node_failures = [
        {"key": f"node.kubernetes.io/{state}", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 30}
        for state in ("not-ready", "unreachable")
    ]
    return {
        "serviceAccountName": "coredns",
        "priorityClassName": "system-cluster-critical",
        "dnsPolicy": "Default",
        "nodeSelector": {"kubernetes.io/os": "linux"},
        "tolerations": [
            {"key": _CONTROL_PLANE_TAINT, "operator": "Exists", "effect": "NoSchedule"},
            *node_failures,
        ],
        # Two replicas never run on the same machine, not even while only one machine has joined.
        "topologySpreadConstraints": [
            {
                "maxSkew": 1,
                "topologyKey": "kubernetes.io/hostname",
                "whenUnsatisfiable": "DoNotSchedule",
                "minDomains": 2,
                "labelSelector": {"matchLabels": dict(selector)},
                "matchLabelKeys": ["pod-template-hash"],
            }
        ],
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": 65532,
            "runAsGroup": 65532,
            "seccompProfile": {"type": "RuntimeDefault"},
            "sysctls": [LOW_PORTS],
        },
        "containers": [
            {
                "name": "coredns",
                "image": image,
                "imagePullPolicy": "IfNotPresent",
                "args": ["-conf", "/etc/coredns/Corefile"],
                "ports": [
                    {"name": "dns", "containerPort": 53, "protocol": "UDP"},
                    {"name": "dns-tcp", "containerPort": 53, "protocol": "TCP"},
                    {"name": "metrics", "containerPort": 9153, "protocol": "TCP"},
                    {"name": "liveness", "containerPort": 8080, "protocol": "TCP"},
                    {"name": "readiness", "containerPort": 8181, "protocol": "TCP"},
                ],
                "livenessProbe": probe(
                    "/health",
                    "liveness",
                    initialDelaySeconds=30,
                    timeoutSeconds=5,
                    periodSeconds=10,
                    failureThreshold=5,
                ),
                "readinessProbe": probe("/ready", "readiness", timeoutSeconds=2, periodSeconds=5, failureThreshold=3),
                "resources": {
                    "requests": {"cpu": "100m", "memory": f"{sizing.dns_estimate(pods)}Mi"},
                    "limits": {"memory": f"{sizing.dns_memory(pods)}Mi"},
                },
                "securityContext": {
                    "allowPrivilegeEscalation": False,
                    "readOnlyRootFilesystem": True,
                    "capabilities": {"drop": ["ALL"]},
                },
                "volumeMounts": [{"name": "config", "mountPath": "/etc/coredns", "readOnly": True}],
            }
        ],
        "volumes": [
            {"name": "config", "configMap": {"name": "coredns", "items": [{"key": "Corefile", "path": "Corefile"}]}}
        ],
    }
