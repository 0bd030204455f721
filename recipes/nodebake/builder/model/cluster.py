"""The cluster model: immutable data types without I/O.

Names are those of the cluster file. The cluster file uses the names of kubeadm and k0sctl where these have one.
"""

import difflib
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from functools import cached_property
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import Path
from typing import Any, Literal, NamedTuple
from urllib.parse import urlsplit

from nodebake.builder.model.kubernetes import MinorVersion, minor_version
from nodebake.builder.model.lifetimes import Lifetimes
from nodebake.builder.model.machine import MachineSettings
from nodebake.builder.model.settings import Settings
from nodebake.builder.model.site_files import NamedFile
from nodebake.builder.util.errors import BakeError, Location
from nodebake.builder.util.warnings import BakeWarning
from nodebake.protocol.artifacts.installer_settings import DiskRule
from nodebake.protocol.backups import intervals
from nodebake.protocol.machine import netplan
from nodebake.protocol.updates.facts import ranges

Arch = Literal["amd64", "arm64"]
Role = Literal["control-plane", "worker", "etcd", "load-balancer"]
LoadBalancer = Literal["local", "nodes", "external"]
Media = Literal["full", "thin"]
Kernel = Literal["standard", "realtime", "backports"]
Approval = Literal["inventory", "group"]
KeyType = Literal["ecdsa-p256", "ecdsa-p384", "rsa-2048", "rsa-3072", "rsa-4096"]
Source = Literal["release", "modules"]


# Numbers of workers. Settings that depend on the cluster's size change only between these steps, so that adding one
# worker does not change the artifacts of all machines.
SCALES = (100, 1_000, 5_000)


def scale_of(workers: int) -> int:
    """Return the smallest of SCALES that has room for this number of workers, or the largest one."""
    return next((scale for scale in SCALES if workers <= scale), SCALES[-1])


def join_ranges(names: Sequence[str]) -> str:
    """Return names as one line. Consecutive numbers are joined: "worker-1 to worker-3". At most 20 items are listed."""
    texts = ranges(names)
    return ", ".join(texts) if len(texts) <= 20 else f"{', '.join(texts[:20])} and more"


DNS_SERVICE_INDEX = 10  # of the cluster DNS's address in the Service subnet, as with kubeadm
ROLE_LABEL = "node-role.kubernetes.io/"  # prefix of labels that no kubelet may set. nodebake-controller sets them
OCI_SCHEME = "oci://"  # marks a chart in an OCI registry
DEFAULT_CARD = "nic0"  # netplan's ID of a card that a MAC address or a pattern selects


@dataclass(frozen=True, slots=True)
class Link:
    """A network interface card, identified by its MAC address or else by its name.

    Attributes:
        name: The card's name on the machine, or a pattern such as "e*".
        mac: Its MAC address in lower case, with colons.
    """

    name: str
    mac: str | None = None

    @classmethod
    def of(cls, identifier: str, device: Mapping[str, Any]) -> Link:
        """Return the card that an entry of netplan's `ethernets` selects. A match by driver gives the name "*"."""
        match = device.get("match", {"name": identifier})
        if "macaddress" in match:
            return cls(str(device.get("set-name", identifier)), str(match["macaddress"]).lower())
        return cls(str(match.get("name", "*")))


class Address(NamedTuple):
    """A machine's address and its network. All machines of a pool share one network object.

    ipaddress.IPv4Interface would create a network for each machine. With thousands of machines, that takes a fifth of
    the time to read the cluster file.
    """

    ip: IPv4Address
    network: IPv4Network

    def __str__(self) -> str:
        """Return an address like "192.168.10.11/24"."""
        return f"{self.ip}/{self.network.prefixlen}"


class AddressRange(NamedTuple):
    """Consecutive addresses, including the first and the last one."""

    first: IPv4Address
    last: IPv4Address

    def includes(self, address: IPv4Address) -> bool:
        return self.first <= address <= self.last

    def __str__(self) -> str:
        return f"{self.first}-{self.last}"


class Route(NamedTuple):
    """A static route to a network through a router."""

    to: IPv4Network
    via: IPv4Address


class Network(NamedTuple):
    """A machine's addresses in one network, and the device that has them."""

    links: tuple[Link, ...]  # the cards that carry the device's packets
    addresses: tuple[Address, ...]  # the first is the node's address
    device: str = DEFAULT_CARD  # netplan's ID. If the operator's netplan does not define it, it is the only link
    netplan_json: str = ""  # the operator's settings for the whole machine; text, so that the tuple is hashable
    mtu: int | None = None
    gateway: IPv4Address | None = None  # in any of the machine's networks. None: no default route
    nameservers: tuple[IPv4Address, ...] = ()
    search: tuple[str, ...] = ()
    routes: tuple[Route, ...] = ()

    @property
    def netplan(self) -> dict[str, Any]:
        """A new copy of the operator's netplan settings."""
        return dict(json.loads(self.netplan_json)) if self.netplan_json else {}

    @property
    def virtual_devices(self) -> list[str]:
        """The names of the bridges, VLANs and bonds between the addresses and the cards, from the top down."""
        config = self.netplan
        return [name for name in netplan.stack(config, self.device) if name not in config.get("ethernets", {})]


class NodeIpv6(NamedTuple):
    """A node's IPv6 settings in a dual-stack cluster. They apply to the device with its IPv4 address."""

    address: IPv6Address
    subnet: IPv6Network
    gateway: IPv6Address | None = None

    def __str__(self) -> str:
        return f"{self.address}/{self.subnet.prefixlen}" + (f" via {self.gateway}" if self.gateway else "")


class ClusterIpv6(NamedTuple):
    """The second networks of a dual-stack cluster."""

    pod_subnet: IPv6Network
    service_subnet: IPv6Network


@dataclass(frozen=True, slots=True)
class LocalVolume:
    """A directory or mount point on one node that becomes a local PersistentVolume."""

    name: str  # RFC 1123; the PersistentVolume is <node>-<name>
    path: str
    size: str  # a Kubernetes quantity: "100Gi"
    storage_class: str


class Node(NamedTuple):
    """One machine.

    This is a named tuple because a cluster may have thousands of machines. Creating a data class takes four times as
    long.
    """

    name: str  # RFC 1123 subdomain
    role: Role
    arch: Arch
    network: Network
    media: Media = "full"
    serial: str | None = None  # DMI serial number, checked by first boot
    storage: str | None = None  # value of the label node-restriction.kubernetes.io/storage
    labels: tuple[tuple[str, str], ...] = ()  # sorted
    taints: tuple[str, ...] = ()  # "key=value:Effect", including those of the role
    volumes: tuple[LocalVolume, ...] = ()
    runs_etcd: bool = False
    pool: str = ""  # name of its pool; empty for an entry of `nodes`
    denied: bool = False  # API servers reject the node, and it gets no new certificates
    kubelet_config: str = ""  # fields of a KubeletConfiguration as JSON, from the cluster and from the node or pool
    system: MachineSettings | None = None
    extra_networks: tuple[Network, ...] = ()
    install_disk: DiskRule | None = None  # None: the only empty disk
    ipv6: NodeIpv6 | None = None
    site_address: Address | None = None  # a second address on the first device. No certificate contains it

    @property
    def address(self) -> IPv4Address:
        return self.network.addresses[0].ip

    @property
    def addresses(self) -> tuple[IPv4Address, ...]:
        return tuple([address.ip for address in self.network.addresses])

    @property
    def interface_addresses(self) -> tuple[Address, ...]:
        """The IPv4 addresses of the first device: the node's address, and its site address."""
        return (*self.network.addresses, self.site_address) if self.site_address else self.network.addresses

    def address_near(self, host: IPv4Address | None) -> Address | None:
        """Return the machine's address in the network that contains `host`, on any device, or None."""
        addresses = (*self.interface_addresses, *(network.addresses[0] for network in self.extra_networks))
        return next((address for address in addresses if host and host in address.network), None)

    @property
    def all_addresses(self) -> list[str]:
        """The addresses of both families in their canonical form, because machines compare them as text."""
        return [*map(str, self.addresses), *([str(self.ipv6.address)] if self.ipv6 else [])]

    @property
    def kernel_args(self) -> str:
        return " ".join(self.system.kernel_args) if self.system else ""

    @property
    def role_and_taints(self) -> str:
        """The machine's description in a plan. It also says if a control plane is open to all workloads."""
        if self.taints:
            return f"{self.role} tainted {' and '.join(sorted(self.taints))}"
        return f"{self.role} without taints" if self.role == "control-plane" else self.role

    @property
    def kubelet_labels(self) -> tuple[tuple[str, str], ...]:
        """The labels that the kubelet sets. It does not start if it is given a role's label."""
        return tuple(label for label in self.labels if not label[0].startswith(ROLE_LABEL))

    @property
    def has_generation(self) -> bool:
        """True if the machine's node files contain the generation, and therefore change with every generation."""
        return self.role in ("control-plane", "etcd")

    @property
    def runs_kubelet(self) -> bool:
        return self.role in ("control-plane", "worker")


@dataclass(frozen=True, slots=True)
class User:
    """An administrator's account on every machine. It uses sudo without a password."""

    name: str
    ssh_authorized_keys: tuple[str, ...]
    password_hash: str | None = field(default=None, repr=False)  # crypt(5); for the console


@dataclass(frozen=True, slots=True)
class Registry:
    """A registry from which the operator's own workloads pull images. It is configured in containerd's hosts.toml."""

    host: str
    mirrors: tuple[str, ...] = ()  # URLs, tried in order
    ca: str = ""  # PEM
    username: str | None = None
    password_file: Path | None = None  # on the build host; secret, so only node files contain the password
    pull_all: bool = False  # the artifacts leave out the images that charts and objects need from this registry


@dataclass(frozen=True, slots=True)
class BackupTarget:
    """The place outside the cluster for backups: either a mount point, or an S3 bucket with its login."""

    path: str | None = None
    url: str | None = None  # https://HOST/BUCKET[/PREFIX]
    region: str = ""
    username: str | None = None
    password_file: Path | None = None  # on the build host
    disk: str | None = None  # the link in /dev that Nodebake mounts at the path
    nfs: str | None = None  # or the share, as SERVER:/PATH

    @property
    def host(self) -> str:
        """HOST or HOST:PORT of the target's server, or "" if the cluster file names none."""
        return f"{self.nfs.partition(':')[0]}:2049" if self.nfs else urlsplit(self.url or "").netloc


@dataclass(frozen=True, slots=True)
class DownloadHost:
    """The build host's settings for one server. Machines get none of them, and only a download reads the files."""

    host: str  # as in URLs, without the port 443
    where: Location  # the entry in the cluster file
    mirror: str | None = None  # URL that is contacted instead
    ca: Path | None = None
    username: str | None = None
    password_file: Path | None = None


@dataclass(frozen=True, slots=True)
class ImageFolder:
    """A directory that becomes an image."""

    path: Path  # absolute, on the build host
    name: str  # the image's full name, with a tag
    files: tuple[Path, ...]  # absolute


class ImageOrigin(NamedTuple):
    """The text in the operator's files from which an item of Cluster.images comes."""

    where: Location | None = None
    name: str = ""  # the entry's `name`
    is_listed: bool = False  # `where` is in a list of images, and not in the cluster file


@dataclass(frozen=True, slots=True)
class ManifestFile:
    """A file with the operator's Kubernetes objects."""

    path: Path  # absolute, on the build host
    namespace: str | None = None  # for the objects that need a namespace and name none
    ignored_images: tuple[str, ...] = ()  # patterns with * and ?


@dataclass(frozen=True, slots=True)
class HelmChart:
    """A Helm release that the cluster installs.

    Attributes:
        chart: As in the cluster file: a path, a name in `repo`, or oci://REGISTRY/PATH/NAME.
        where: The entry in the cluster file.
        file: The packaged chart or its directory on the build host, or None if the chart is downloaded.
        repo: URL of a chart repository.
        version: Of a chart that is downloaded.
        values_files: On the build host. They may be secret, so only the node files of control planes contain them.
    """

    name: str
    namespace: str
    chart: str
    where: Location
    file: Path | None = None
    repo: str | None = None
    version: str | None = None
    values_files: tuple[Path, ...] = ()
    ignored_images: tuple[str, ...] = ()  # patterns with * and ?
    is_awaited: bool = True  # updates wait for its workloads
    signer: bytes | None = None  # the public key (DER) whose cosign signature a chart in a registry must have
    skipped_crds: tuple[str, ...] = ()  # patterns for the names of objects in crds/

    @property
    def title(self) -> str:
        return f"{self.namespace}/{self.name}"

    @property
    def source(self) -> str:
        """Address and version of a chart that is downloaded, such as "https://charts.example.org/shop 1.4.0"."""
        address = f"{self.repo.rstrip('/')}/{self.chart}" if self.repo else self.chart
        return f"{address} {self.version}"


@dataclass(frozen=True, slots=True)
class Endpoint:
    host: str  # IPv4 address or DNS name
    port: int = 6443

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"


@dataclass(frozen=True, slots=True)
class LogCollector:
    server: Endpoint
    ca: str  # PEM


Endorsement = tuple[bytes, ...]  # PEM, from a company's certificate for one of the cluster's CAs to the company's root


class CaSubject(NamedTuple):
    """The attributes that a company requires in the subject of a CA."""

    country: str | None = None
    organization: str | None = None
    organizational_unit: str | None = None


@dataclass(frozen=True, slots=True)
class PublicCertificate:
    """The operator's certificate, which API servers present to clients that ask for one of its names (SNI)."""

    names: tuple[str, ...]
    chain: tuple[bytes, ...] = ()  # PEM, from the server's certificate to that of the trusted CA
    key: bytes = field(default=b"", repr=False)  # PEM from key_file. Builds use the copy in the secret store
    key_file: Path | None = None  # on the build host


class LocalPackage(NamedTuple):
    """A .deb file of the operator, with the fields of its control file and its digest (hex)."""

    path: Path
    name: str
    version: str
    arch: str
    sha256: str

    def __str__(self) -> str:
        return f"{self.name}={self.version}@sha256:{self.sha256}"

    def suits(self, arch: str) -> bool:
        return self.arch in ("all", arch)


@dataclass(frozen=True)
class Cluster:
    """A cluster as read from the cluster file, with all defaults filled in and all rules checked."""

    name: str
    file: Path
    nodes: tuple[Node, ...]  # in the order of the cluster file, with pools expanded
    pod_subnet: IPv4Network
    service_subnet: IPv4Network
    dns_domain: str
    dns_upstream: tuple[str, ...]  # empty: CoreDNS forwards no queries
    ntp: tuple[str, ...]
    payload_server: str | None  # for thin media: URL of the folder with the payloads
    pod_network: Literal["flannel", "none"]
    flannel_backend: Literal["vxlan", "host-gw"]
    node_cidr_mask: int
    max_pods: int
    scale: int  # one of SCALES: scale_of() the number of workers
    etcd: Literal["stacked", "external"]
    load_balancer: LoadBalancer
    vip: IPv4Address | None  # virtual address; keepalived assigns it to a load balancer (nodes) or control plane
    control_plane_endpoint: Endpoint | None
    cert_sans: tuple[str, ...]
    key_type: KeyType
    validity: Lifetimes
    install_by: datetime | timedelta  # a time in UTC, or a period after secrets are generated
    approval: Approval
    swap: Literal["refuse", "off"]
    bake_ssh_host_keys: bool
    users: tuple[User, ...]
    admins: tuple[str, ...]  # administrators of the cluster, each with a kubeconfig
    packages: Literal["current", "locked"]
    debian_mirror: str | None  # None: the mirror that the build host uses
    debian_security_mirror: str | None  # None: the build host's, or the one beside debian_mirror
    images: tuple[str, ...]  # the operator's images: absolute paths of archives or directories, or references
    registries: tuple[Registry, ...]
    storage_classes: tuple[str, ...]  # names; for local volumes, with WaitForFirstConsumer
    network_policy: bool
    metrics: bool
    local_storage: str | None  # folder on each node for provisioned volumes
    service_addresses: tuple[AddressRange, ...]  # for Services of the type LoadBalancer
    ingress: bool
    extra_objects: tuple[ManifestFile, ...]  # in the order in which they are applied; folders are resolved
    warnings: tuple[BakeWarning, ...] = field(compare=False)  # printed by each build, which continues
    base_file: Path | None = None  # the file with the settings that it shares with other sites
    acknowledged_warnings: tuple[str, ...] = field(default=(), compare=False)  # names
    image_folders: tuple[tuple[str, ImageFolder], ...] = ()  # the entries of `images` that are directories
    image_origins: tuple[tuple[str, ImageOrigin], ...] = field(default=(), compare=False)  # of each item of `images`
    image_pools: tuple[tuple[str, tuple[str, ...]], ...] = ()  # an entry of `images`, and the pools it is limited to
    public_images: tuple[str, ...] = ()  # the entries of `images` that anybody may read
    image_keys: tuple[tuple[str, bytes], ...] = ()  # an entry of `images`, and the public key (DER) of its signer
    helm_charts: tuple[HelmChart, ...] = ()  # in the order in which they are installed
    has_helm: bool = False  # the cluster file has helmCharts. An empty list keeps Helm, to uninstall the last release
    ipv6: ClusterIpv6 | None = None  # None: only IPv4
    kube_proxy: bool = True  # False: the nodes have no kube-proxy
    core_dns: bool = True  # False: the operator installs the cluster's DNS
    settings: Settings = field(default_factory=Settings)
    kubernetes_version: str | None = None  # such as "v1.36.8"; None: the version in components.yaml
    versions: tuple[tuple[str, str], ...] = ()  # another component, and the version that replaces its default
    released: tuple[str, ...] = ()  # components whose default is `released` in components.yaml: see with_sources()
    monitoring_namespace: str | None = None  # where Prometheus runs; None: the machines serve no metrics
    log_collector: LogCollector | None = None
    download_hosts: tuple[DownloadHost, ...] = ()
    backup_target: BackupTarget | None = None
    backup_interval: timedelta = intervals.DEFAULT
    public_certificate: PublicCertificate | None = None
    endorsements: tuple[Endorsement, ...] | None = None  # None: builds write no requests for them either
    ca_subject: CaSubject = field(default_factory=CaSubject)
    disk_encryption: bool = False
    iso_passphrase: bool = False
    console_password: bool | str = field(default=True, repr=False)  # True: generated. A text is a hash, see crypt(5)
    max_file_size: int | None = None  # bytes in each piece of a bundle or an export; None: whole files
    operating_system: Literal["debian", "none"] = "debian"
    kernel: Kernel = "standard"
    extra_packages: tuple[str, ...] = ()  # Debian packages for the operating system image
    local_packages: tuple[LocalPackage, ...] = ()  # the .deb files among extraPackages
    named_files: tuple[NamedFile, ...] = field(default=(), compare=False)  # the files that may be secret
    absent_architectures: tuple[Arch, ...] = ()  # in a rehearsal: those of the site that the lab cannot run

    @property
    def has_netplan(self) -> bool:
        return any(node.network.netplan_json for node in self.nodes)

    def serves_time(self, role: Role) -> bool:
        """Return whether the machines of this role are the time servers of the others."""
        return role == "control-plane" and not self.ntp

    @property
    def has_os_image(self) -> bool:
        return self.operating_system != "none"

    @property
    def has_console_password(self) -> bool:
        return self.has_os_image and bool(self.console_password)

    @property
    def generates_console_passwords(self) -> bool:
        return self.has_os_image and self.console_password is True

    @property
    def has_public_certificate(self) -> bool:
        return self.public_certificate is not None

    @property
    def has_several_control_planes(self) -> bool:
        return len(self.control_planes) > 1

    @property
    def pulled_registries(self) -> tuple[str, ...]:
        """The registries whose images the artifacts leave out, because the machines pull them."""
        return tuple(registry.host for registry in self.registries if registry.pull_all)

    def without_download_settings(self) -> Cluster:
        """Return the cluster with constant `downloads`, maxFileSize and `base`, which change no generation."""
        cluster = replace(self, packages="current", debian_mirror=None, debian_security_mirror=None, download_hosts=())
        return replace(cluster, max_file_size=None, base_file=None, image_origins=(), named_files=())

    def origin_of(self, image: str) -> ImageOrigin:
        """Return the origin of an item of `images`. The images that a rehearsal adds have an empty one."""
        return dict(self.image_origins).get(image, ImageOrigin())

    def needs_passphrase(self, node: Node) -> bool:
        """Return whether the node files in a machine's ISO are encrypted."""
        return self.iso_passphrase and node.role in ("control-plane", "etcd")

    @property
    def kubernetes(self) -> MinorVersion:
        return minor_version(self.kubernetes_version)

    @cached_property
    def node_architectures(self) -> tuple[Arch, ...]:
        """The architectures of the machines that run pods, sorted."""
        return tuple(sorted({node.arch for node in self.kubelets}))

    def architectures_of(self, pools: tuple[str, ...]) -> tuple[Arch, ...]:
        """Return the sorted architectures of the nodes in these pools. Without such nodes, return those of all."""
        present = {node.arch for node in self.kubelets if node.pool in pools} or self.node_architectures
        return tuple(sorted({*present, *self.absent_architectures}))

    def node(self, name: str) -> Node:
        """Return the node with this name.

        Raises:
            BakeError: The cluster has no such node. The remedy suggests similar names.
        """
        names = [node.name for node in self.nodes]
        if name in names:
            return self.nodes[names.index(name)]
        close = difflib.get_close_matches(name, names, n=3)
        suggestion = f"Did you mean {' or '.join(close)}? " if close else ""
        remedy = f"{suggestion}Use one of {join_ranges(names)}."
        raise BakeError(f"the cluster {self.name} has no node {name}", where=self.file, remedy=remedy)

    def kernel_modules(self, arch: Arch) -> list[str]:
        """Return the entries of kernelModules of all machines with this architecture, sorted."""
        systems = [node.system for node in self.nodes if node.system and node.arch == arch]
        return sorted({name for system in systems for name in system.kernel_modules})

    def with_role(self, role: Role) -> tuple[Node, ...]:
        return tuple(node for node in self.nodes if node.role == role)

    @cached_property
    def control_planes(self) -> tuple[Node, ...]:
        return self.with_role("control-plane")

    @cached_property
    def workers(self) -> tuple[Node, ...]:
        return self.with_role("worker")

    @cached_property
    def fetching(self) -> tuple[Node, ...]:
        """The machines that download their payload from the payload server, or else from the control planes."""
        return tuple(node for node in self.nodes if node.media == "thin")

    @cached_property
    def etcd_members(self) -> tuple[Node, ...]:
        return tuple(node for node in self.nodes if node.runs_etcd)

    @cached_property
    def kubelets(self) -> tuple[Node, ...]:
        return tuple(node for node in self.nodes if node.runs_kubelet)

    @cached_property
    def payloads(self) -> tuple[tuple[Role, Arch], ...]:
        """Role and architecture of each payload that this cluster needs, sorted."""
        return tuple(sorted({(node.role, node.arch) for node in self.nodes}))

    @property
    def pod_cidrs(self) -> str:
        """The pod networks as Kubernetes' flags take them: separated by a comma, and IPv4 first."""
        return f"{self.pod_subnet},{self.ipv6.pod_subnet}" if self.ipv6 else str(self.pod_subnet)

    @property
    def service_cidrs(self) -> str:
        """The Service networks, in the format of pod_cidrs."""
        return f"{self.service_subnet},{self.ipv6.service_subnet}" if self.ipv6 else str(self.service_subnet)

    @property
    def fixed_networking(self) -> dict[str, str]:
        """The network settings that a running cluster cannot change, by their keys in the cluster file."""
        # IPv6 has no keys of its own here, because builds and machines compare only the keys that both sides have.
        return {
            "networking.podSubnet": self.pod_cidrs,
            "networking.serviceSubnet": self.service_cidrs,
            "networking.dnsDomain": self.dns_domain,
            "networking.nodeCIDRMaskSize": str(self.node_cidr_mask),
            "networking.podNetwork": self.pod_network,
            "networking.flannelBackend": self.flannel_backend,
        }

    @cached_property
    def payload_view(self) -> Cluster:
        """The part of the cluster that a role's settings and workers may know.

        It contains no workers. Of other machines, it contains only what configuration files need. Settings are rendered
        from this view alone. They therefore cannot name a worker, and a change outside of this view changes no setting.
        """
        nodes = tuple(
            Node(
                name=node.name,
                role=node.role,
                arch=node.arch,
                network=Network(links=(), addresses=node.network.addresses),
                runs_etcd=node.runs_etcd,
            )
            for node in self.nodes
            if node.role != "worker"
        )
        return replace(
            self.without_download_settings(),
            nodes=nodes,
            file=Path(self.file.name),
            users=(),
            admins=(),
            images=(),
            image_folders=(),
            image_pools=(),
            public_images=(),
            image_keys=(),
            extra_objects=(),
            helm_charts=(),
            local_packages=(),
            public_certificate=self.public_certificate and PublicCertificate(self.public_certificate.names),
            endorsements=None,
            ca_subject=CaSubject(),
            storage_classes=(),
            warnings=(),
            acknowledged_warnings=(),
        )

    @cached_property
    def control_plane_view(self) -> Cluster:
        """The part of the cluster that control planes may know.

        It contains every machine as the API server sees it, but not its network cards, media and serial number.
        """
        nodes = tuple(
            node._replace(
                network=Network(links=(), addresses=node.network.addresses),
                media="full",
                serial=None,
                install_disk=None,
            )
            for node in self.nodes
        )
        return replace(self.without_download_settings(), nodes=nodes, users=(), warnings=(), acknowledged_warnings=())

    @property
    def api_service_address(self) -> IPv4Address:
        return self.service_subnet[1]

    @property
    def dns_service_address(self) -> IPv4Address:
        return self.service_subnet[DNS_SERVICE_INDEX]

    @property
    def balancer_endpoint(self) -> Endpoint:
        """The address at which a worker's kubelet, kube-proxy and flanneld reach the API servers."""
        if self.load_balancer == "local":
            return Endpoint("127.0.0.1", 6443)
        if self.load_balancer == "nodes" and self.vip is not None:
            return Endpoint(str(self.vip), 6443)
        if self.control_plane_endpoint is not None:
            return self.control_plane_endpoint
        raise ValueError(f"loadBalancer {self.load_balancer} has no address, which validation should have found")
