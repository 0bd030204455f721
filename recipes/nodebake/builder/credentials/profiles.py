"""The table of all certificates: the CA, names and use of each certificate, and its path on the machines.

The secret store generates keys from this table, and certificates.py issues certificates from it.
This module contains no keys and does no I/O.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import cache
from typing import Literal

from nodebake.builder.addons.metrics.objects import METRICS_HOST, METRICS_PKI
from nodebake.builder.model.cluster import Cluster, Node, Role
from nodebake.protocol import paths
from nodebake.protocol.administrators import ADMIN_USER
from nodebake.protocol.machine.daemons import REGISTRY_SERVICE

Authority = Literal["kubernetes", "kubelet-serving", "etcd", "front-proxy"]
Holder = Literal["control-plane", "worker", "load-balancer", "etcd", "etcd-member", "without-kubelet", "build-host"]
Form = Literal["pair", "kubeconfig"]  # <path>.crt and <path>.key, or one kubeconfig file at <path>.conf

# A certificate's notBefore is this much earlier than its key's generation, because a machine's clock may be slow.
BACKDATED = timedelta(hours=1)

PKI = paths.KUBERNETES_PKI
ETCD_PKI = paths.ETCD_PKI
WORKERS = "_workers"  # owns the key to all workers' files in an update. Only control planes have this key.
CONTENT_CA = paths.CONTENT_CA
CONTENT_API_USER = "nodebake:content"  # the content service as a client of the API server


def admin_owner(name: str) -> str:
    """Return the owner of an administrator's key in the secret store. No machine's name begins with an underscore."""
    return f"_{name}"


def update_owner(node: Node) -> str:
    """Return the owner of the key to a machine's files in an update."""
    return WORKERS if node.role == "worker" else node.name


def owner_word(owner: str) -> str:
    """Return the word for an owner of keys in `doit rekey` and in messages: a machine's name, or `alice.conf`."""
    return f"{owner[1:]}.conf" if owner.startswith("_") else owner


@dataclass(frozen=True, slots=True)
class KeyPair:
    """A certificate and its private key (PKCS #8), both PEM."""

    cert_pem: bytes = field(repr=False)
    key_pem: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class AuthoritySpec:
    """One CA.

    Attributes:
        name: The CA's name in the secret store.
        signs: What the CA signs, for the documentation.
        certificates: Pairs of a path and the kinds of machines that have the CA's certificate at this path.
        key: Path of the private key on control planes, where the controller-manager signs with it. None if the key
            stays on the build host.
    """

    name: Authority
    signs: str
    certificates: tuple[tuple[str, tuple[Holder, ...]], ...]
    key: str | None = None

    @property
    def common_name(self) -> str:
        return f"{self.name}-ca"


@dataclass(frozen=True, slots=True)
class Sans:
    """The subject alternative names of one kind of certificate.

    Attributes:
        text: A description for the documentation.
        names: Returns the DNS names and IP addresses of one machine, as text.
    """

    text: str
    names: Callable[[Cluster, Node], tuple[str, ...]]


@dataclass(frozen=True, slots=True)
class CertificateSpec:
    """One kind of leaf certificate. Each machine of the kind `holder` has its own. path has no suffix (see Form)."""

    name: str
    authority: Authority
    common_name: str
    purpose: str
    holder: Holder
    path: str
    organization: str | None = None
    server: bool = False
    client: bool = False
    sans: Sans | None = None
    form: Form = "pair"
    only_with_monitoring: bool = False


def _api_server_names(cluster: Cluster, node: Node) -> tuple[str, ...]:
    names = [
        "kubernetes",
        "kubernetes.default",
        "kubernetes.default.svc",
        f"kubernetes.default.svc.{cluster.dns_domain}",
        node.name,
        "localhost",
        "127.0.0.1",
        *node.all_addresses,
        str(cluster.api_service_address),
    ]
    if cluster.control_plane_endpoint is not None:
        names.append(cluster.control_plane_endpoint.host)
    if cluster.vip is not None:
        names.append(str(cluster.vip))
    return tuple(dict.fromkeys((*names, *cluster.cert_sans)))


def _machine_names(cluster: Cluster, node: Node) -> tuple[str, ...]:
    return tuple(dict.fromkeys((node.name, "localhost", "127.0.0.1", *map(str, node.addresses))))


_API_SERVER = Sans(
    "kubernetes, kubernetes.default, kubernetes.default.svc, kubernetes.default.svc.<dnsDomain>, node name, localhost, "
    "127.0.0.1, node addresses, first service address, controlPlaneEndpoint, VIP, certSANs",
    _api_server_names,
)
_MACHINE = Sans("node name, localhost, 127.0.0.1, node addresses", _machine_names)
_REGISTRY_HOST = f"{REGISTRY_SERVICE}.kube-system.svc"
_CONTENT = Sans(
    f"{_MACHINE.text}, {_REGISTRY_HOST}", lambda cluster, node: (*_machine_names(cluster, node), _REGISTRY_HOST)
)


AUTHORITIES: tuple[AuthoritySpec, ...] = (
    AuthoritySpec(
        "kubernetes",
        "API servers and their clients, kubelets' client certificates",
        ((f"{PKI}/kubernetes-ca.crt", ("control-plane", "worker", "load-balancer")),),
        key=f"{PKI}/kubernetes-ca.key",
    ),
    AuthoritySpec(
        "kubelet-serving",
        "kubelets' serving certificates, and those for the metrics of other machines",
        (
            (f"{PKI}/kubelet-serving-ca.crt", ("control-plane",)),
            (f"{ETCD_PKI}/kubelet-serving-ca.crt", ("etcd-member",)),
        ),
        key=f"{PKI}/kubelet-serving-ca.key",
    ),
    AuthoritySpec(
        "etcd",
        "etcd members and their clients",
        ((f"{PKI}/etcd-ca.crt", ("control-plane",)), (f"{ETCD_PKI}/etcd-ca.crt", ("etcd-member",))),
    ),
    AuthoritySpec(
        "front-proxy",
        "the API servers' client certificate for aggregated API servers, metrics-server, and the content service",
        (
            (f"{PKI}/front-proxy-ca.crt", ("control-plane",)),
            (CONTENT_CA, ("control-plane", "worker", "etcd", "load-balancer")),
        ),
    ),
)

PROFILES: tuple[CertificateSpec, ...] = (
    CertificateSpec(
        "kube-apiserver",
        "kubernetes",
        "kube-apiserver",
        "port 6443 of the API server",
        "control-plane",
        f"{PKI}/kube-apiserver",
        server=True,
        sans=_API_SERVER,
    ),
    CertificateSpec(
        "kube-apiserver-kubelet-client",
        "kubernetes",
        "kube-apiserver-kubelet-client",
        "requests from the API server to kubelets, with the role system:kubelet-api-admin",
        "control-plane",
        f"{PKI}/kube-apiserver-kubelet-client",
        client=True,
    ),
    CertificateSpec(
        "kube-apiserver-etcd-client",
        "etcd",
        "kube-apiserver-etcd-client",
        "requests from the API server to etcd",
        "control-plane",
        f"{PKI}/kube-apiserver-etcd-client",
        client=True,
    ),
    CertificateSpec(
        "front-proxy-client",
        "front-proxy",
        "front-proxy-client",
        "requests from the API server to aggregated API servers",
        "control-plane",
        f"{PKI}/front-proxy-client",
        client=True,
    ),
    CertificateSpec(
        "kube-controller-manager",
        "kubernetes",
        "system:kube-controller-manager",
        "requests from the controller-manager to the API server on its machine",
        "control-plane",
        "/etc/kubernetes/controller-manager",
        client=True,
        form="kubeconfig",
    ),
    CertificateSpec(
        "kube-scheduler",
        "kubernetes",
        "system:kube-scheduler",
        "requests from the scheduler to the API server on its machine",
        "control-plane",
        "/etc/kubernetes/scheduler",
        client=True,
        form="kubeconfig",
    ),
    CertificateSpec(
        "etcd-server",
        "etcd",
        "etcd-server",
        "port 2379 of etcd, for clients. etcd's gateway also connects to this port as a client",
        "etcd-member",
        f"{ETCD_PKI}/server",
        server=True,
        client=True,
        sans=_MACHINE,
    ),
    CertificateSpec(
        "etcd-peer",
        "etcd",
        "etcd-peer",
        "port 2380 of etcd, between members: as server and as client",
        "etcd-member",
        f"{ETCD_PKI}/peer",
        server=True,
        client=True,
        sans=_MACHINE,
    ),
    CertificateSpec(
        "etcd-client",
        "etcd",
        "etcd-client",
        "etcdctl and the health check",
        "etcd-member",
        f"{ETCD_PKI}/client",
        client=True,
    ),
    CertificateSpec(
        "metrics-server",
        "front-proxy",
        "metrics-server",
        "the port of metrics-server, for requests from the API servers",
        "control-plane",
        f"{METRICS_PKI}/server",
        server=True,
        sans=Sans(METRICS_HOST, lambda cluster, node: (METRICS_HOST,)),
    ),
    CertificateSpec(
        "content",
        "front-proxy",  # with the cluster's main CA, the service could pose as the API server at the same address
        "nodebake-content",
        "port 6444 of the content service, and its requests to other control planes",
        "control-plane",
        f"{PKI}/content",
        server=True,
        client=True,
        sans=_CONTENT,
    ),
    CertificateSpec(
        "content-api-client",
        "kubernetes",
        CONTENT_API_USER,
        "the content service asks the API server on its machine who is an administrator",
        "control-plane",
        f"{PKI}/content-api-client",
        client=True,
    ),
    CertificateSpec(
        "admin",
        "kubernetes",
        f"{ADMIN_USER}<name>:<id>",
        "kubeconfig of an administrator, never on a machine. `doit rekey` changes the id",
        "build-host",
        "<name>",
        client=True,
        form="kubeconfig",
    ),
    CertificateSpec(
        "metrics",
        "kubelet-serving",  # other machines serve metrics with their kubelet's certificate
        "nodebake-metrics",
        "port 6445, for Prometheus. Only with `monitoring.namespace`",
        "without-kubelet",
        paths.METRICS_KEY.removesuffix(".key"),
        server=True,
        sans=Sans("node address", lambda cluster, node: (str(node.address),)),
        only_with_monitoring=True,
    ),
)


def holds(node: Node, holder: Holder) -> bool:
    """Return whether a machine is of this kind. Stacked etcd members are both control planes and etcd members."""
    return _holds(node.role, node.runs_etcd, holder)


def _holds(role: Role, runs_etcd: bool, holder: Holder) -> bool:
    if holder == "without-kubelet":
        return role in ("etcd", "load-balancer")
    return runs_etcd if holder == "etcd-member" else role == holder


def profiles_of(cluster: Cluster, node: Node) -> tuple[CertificateSpec, ...]:
    return _profiles(node.role, node.runs_etcd, cluster.monitoring_namespace is not None)


@cache
def _profiles(role: Role, runs_etcd: bool, has_monitoring: bool) -> tuple[CertificateSpec, ...]:
    needed = [spec for spec in PROFILES if has_monitoring or not spec.only_with_monitoring]
    return tuple(spec for spec in needed if _holds(role, runs_etcd, spec.holder))


def leaf_end(cluster: Cluster, owner: str, spec: CertificateSpec, issued: datetime) -> datetime:
    """Return the time when a leaf certificate expires (UTC).

    The certificates of different control planes expire on different days, by default 17 days apart. The same is true
    for separate etcd members. The certificates of one machine expire an hour apart. So the first certificate that
    nobody renewed stops one machine, and not the cluster.

    Args:
        cluster: Provides the lifetime and the order of the machines.
        owner: A machine's name, or a result of admin_owner().
        spec: The kind of certificate.
        issued: When the owner's certificates were generated or last renewed (UTC).
    """
    groups = [[node.name for node in group] for group in (cluster.control_planes, cluster.etcd_members)]
    number = next((names.index(owner) for names in groups if owner in names), 0)
    hours = [profile.name for profile in PROFILES].index(spec.name)
    return issued + cluster.validity.leaf * (1 - number / 64) - timedelta(hours=hours)


def expiries(
    cluster: Cluster, node: Node | None, *, issued: datetime, authorities_end: datetime
) -> list[tuple[str, datetime]]:
    """Return the names of certificates and the times when they expire (UTC), in the table's order.

    A leaf certificate never expires later than its CA.

    Args:
        cluster: Provides the lifetime and the order of the machines.
        node: The machine whose certificates are listed. If None, the list has every CA and an administrator's
            certificate.
        issued: When the leaf certificates were generated or last renewed (UTC).
        authorities_end: When the CA certificates expire (UTC).
    """
    authorities = [
        (authority.common_name, authorities_end)
        for authority in AUTHORITIES
        if node is None or any(holds(node, holder) for _, holders in authority.certificates for holder in holders)
    ]
    leaves = (
        profiles_of(cluster, node) if node is not None else [spec for spec in PROFILES if spec.holder == "build-host"]
    )
    owner = node.name if node is not None else ""
    return authorities + [(spec.name, min(leaf_end(cluster, owner, spec, issued), authorities_end)) for spec in leaves]


def leaf_owners(cluster: Cluster) -> Iterator[tuple[str, CertificateSpec]]:
    """Yield (owner, profile) of every leaf key that the cluster needs.

    The owner is a node's name or a result of admin_owner().
    """
    for node in cluster.nodes:
        for spec in profiles_of(cluster, node):
            yield node.name, spec
    for spec in PROFILES:
        if spec.holder == "build-host":
            yield from ((admin_owner(name), spec) for name in cluster.admins)
