"""The schema of the cluster file: its keys, their types and formats. It is also the JSON Schema for editors.

The manual's reference of keys is generated from the descriptions. validation.py checks the rules between keys.
"""

import difflib
import re
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta
from functools import cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from operator import eq
from pathlib import Path
from typing import Annotated, Any, Final, Literal, get_args, get_origin

from pydantic import (
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    PlainValidator,
    ValidationError,
    ValidationInfo,
    WithJsonSchema,
    field_validator,
)
from pydantic.alias_generators import to_camel
from pydantic.config import JsonDict
from pydantic.json_schema import GenerateJsonSchema, JsonSchemaValue, NoDefault
from pydantic_core import ErrorDetails, PydanticCustomError

from nodebake.builder.clusterfile import (
    backup_mount,
    fields,
    foreign_files,
    ipv6_fields,
    kernel_args,
    locations,
    machine_fields,
    spellings,
    ssh_keys,
)
from nodebake.builder.clusterfile.locations import Document, YamlValue
from nodebake.builder.model.cluster import AddressRange, Approval, Arch, Endpoint, Kernel, KeyType, Media, Role
from nodebake.builder.model.findings import Loc
from nodebake.builder.model.lifetimes import Lifetimes
from nodebake.builder.model.versions import SERIES
from nodebake.builder.util import text_files
from nodebake.builder.util.errors import BakeError, BakeErrors
from nodebake.builder.util.portable_yaml import AmbiguousScalar
from nodebake.protocol.backups import intervals

API_VERSION: Final = "nodebake/v1"
MAX_WORKERS: Final = 5000  # what Kubernetes is tested with
# Longest list of something that concerns every machine. Validation takes time for each item and machine.
MAX_ITEMS: Final = 32
MAX_UPSTREAMS: Final = 15  # CoreDNS does not start with more (plugin forward)
MAX_ERRORS: Final = 100  # the search for each remedy takes time
REFERENCE: Final = "recipes/docs/cluster-file.md"
# Key of a node -> the corresponding key of a pool
POOL_KEYS: Final = {"address": "firstAddress", "address6": "firstAddress6", "mac": "macs", "serial": "serials"}
_LIFETIMES: Final = Lifetimes()


def _text(parse: Callable[[str], Any], **schema: Any) -> tuple[PlainValidator, WithJsonSchema]:
    """Return the annotations of a text that a function of fields.py parses."""

    def validate(value: Any) -> Any:
        if not isinstance(value, str):
            raise PydanticCustomError("string_type", "not text")
        return parse(value)

    return PlainValidator(validate), WithJsonSchema({"type": "string", **schema})


# For fields where `off`, a number or a date cannot be mistaken for anything else.
_AS_WRITTEN: Final = BeforeValidator(spellings.as_written)
_NAME: Final = {"maxLength": 63, "pattern": "^[a-z0-9]([-a-z0-9]*[a-z0-9])?$"}
_NO_CLUSTER: Final = {"not": {"enum": list(fields.BUILD_FOLDERS)}}
_DURATION: Final = "[1-9][0-9]* ?[dDwW][A-Za-z]*"
_DATE_OR_DURATION: Final = f"^([0-9]{{4}}-[0-9]{{2}}-[0-9]{{2}}|{_DURATION})$"

Name = Annotated[str, *_text(fields.name, **_NAME)]
HostName = Annotated[str, *_text(fields.host_name, maxLength=63, pattern="^[A-Za-z0-9]([-A-Za-z0-9]*[A-Za-z0-9])?$")]
NodeName = Annotated[str, *_text(fields.node_name, maxLength=63, pattern="^[A-Za-z0-9][-A-Za-z0-9.]*$")]
ObjectName = Annotated[str, *_text(fields.object_name, maxLength=253)]
ClusterName = Annotated[str, *_text(fields.cluster_name, **_NAME, **_NO_CLUSTER)]
DnsName = Annotated[str, *_text(fields.dns_name, maxLength=253)]
Host = Annotated[str, *_text(fields.host)]
SubjectName = Annotated[str, *_text(fields.subject_name)]
Address = Annotated[IPv4Address, *_text(fields.address, format="ipv4")]
MachineAddress = Annotated[IPv4Address, *_text(spellings.without_prefix(fields.address))]
MachineAddress6 = Annotated[IPv6Address, *_text(spellings.without_prefix(ipv6_fields.address))]
Subnet = Annotated[IPv4Network, *_text(fields.subnet)]
Address6 = Annotated[IPv6Address, *_text(ipv6_fields.address, format="ipv6")]
Subnet6 = Annotated[IPv6Network, *_text(lambda text: ipv6_fields.subnet(text, 48, 126))]
# kube-controller-manager gives each node a /64, and exits if the network has more than 65,536 of them.
PodSubnet6 = Annotated[IPv6Network, *_text(lambda text: ipv6_fields.subnet(text, 48, 64))]
ServiceSubnet6 = Annotated[IPv6Network, *_text(lambda text: ipv6_fields.subnet(text, 108, 124))]
Destination = Annotated[IPv4Network, *_text(fields.destination)]
ControlPlaneEndpoint = Annotated[Endpoint, *_text(fields.endpoint, examples=["api.example.internal:6443"])]
SyslogServer = Annotated[Endpoint, *_text(lambda text: fields.endpoint(text, 6514))]
Upstream = Annotated[str, *_text(fields.upstream, examples=["192.168.10.2", "192.168.10.2:5353"])]
Mac = Annotated[str, *_text(fields.mac, examples=["52:54:00:00:10:11", "5254.0000.1011"]), _AS_WRITTEN]
InterfaceName = Annotated[str, *_text(fields.interface_name, maxLength=15, examples=["eno1", "e*"])]
LinkName = Annotated[str, *_text(fields.link_name, maxLength=15, examples=["eno1"])]
Serial = Annotated[str, *_text(fields.serial, maxLength=128), _AS_WRITTEN]
DiskModel = Annotated[str, *_text(fields.disk_model, maxLength=128)]
DiskSerial = Annotated[str, *_text(fields.disk_serial, maxLength=128), _AS_WRITTEN]
FileSize = Annotated[int, *_text(machine_fields.file_size, examples=["4000M"])]
DiskSize = Annotated[int, *_text(machine_fields.disk_size, examples=["100Gi", "400G"])]
DebianPackage = Annotated[str, *_text(machine_fields.debian_package)]
Duration = Annotated[timedelta, *_text(fields.duration, pattern=f"^{_DURATION}$")]
BackupInterval = Annotated[timedelta, *_text(fields.backup_interval, pattern="^[0-9]+[mh]$", examples=["30m", "6h"])]
InstallBy = Annotated[
    datetime | timedelta,
    *_text(fields.install_by, pattern=_DATE_OR_DURATION, examples=["90d", "12w", "2027-02-01"]),
    _AS_WRITTEN,
]
LabelKey = Annotated[str, *_text(fields.label_key)]
LabelValue = Annotated[str, *_text(fields.label_value, maxLength=63), _AS_WRITTEN]
Taint = Annotated[str, *_text(fields.taint, examples=["dedicated=storage:NoSchedule"])]
Quantity = Annotated[str, *_text(fields.quantity, examples=["100Gi"])]
MountPath = Annotated[str, *_text(fields.mount_path, examples=["/srv/data"])]
DiskMountPath = Annotated[str, *_text(fields.disk_mount_path, examples=["/srv/data", "/var/lib/etcd"])]
MountPathOrFalse = Annotated[
    str | None,
    PlainValidator(lambda value: fields.mount_path_or_false(spellings.boolean(value))),
    WithJsonSchema({"anyOf": [{"type": "string"}, {"const": False}]}),
]
Addresses = Annotated[AddressRange, *_text(fields.address_range, examples=["192.168.10.200-192.168.10.220"])]
UserName = Annotated[str, *_text(fields.user_name, maxLength=32)]
AdminName = Annotated[str, *_text(fields.admin_name, maxLength=32)]
SshKey = Annotated[str, *_text(ssh_keys.parse)]
Url = Annotated[str, *_text(fields.url, format="uri")]
ChartRepository = Annotated[str, *_text(fields.chart_repository, format="uri")]
PayloadServer = Annotated[str, *_text(fields.url, examples=["http://192.168.10.2:8080"])]
RegistryHost = Annotated[str, *_text(fields.registry_host, examples=["registry.example.internal:5000"])]
TaggedImage = Annotated[str, *_text(fields.tagged_image, examples=["models.internal/llama:1"])]
RegistryUser = Annotated[str, *_text(fields.registry_user)]
KubernetesVersion = Annotated[str, *_text(fields.kubernetes_version, examples=["v1.36.8"])]
Text = Annotated[str, *_text(fields.not_empty)]
Country = Annotated[str, *_text(fields.country, pattern="^[A-Za-z]{2}$"), _AS_WRITTEN]
SubjectPart = Annotated[str, *_text(fields.subject_part, maxLength=64)]
FlagName = Annotated[str, *_text(fields.flag_name)]
FlagValue = Annotated[str, PlainValidator(fields.flag_value), WithJsonSchema({"type": ["string", "number", "boolean"]})]
FilePath = Annotated[str, *_text(machine_fields.file_path, examples=["/etc/containerd/conf.d/gpu.toml"])]
Permissions = Annotated[
    int, PlainValidator(machine_fields.permissions), WithJsonSchema({"type": "string", "examples": ["0644"]})
]
Service = Annotated[str, *_text(machine_fields.service, examples=["containerd"])]
Unit = Annotated[str, *_text(machine_fields.unit, examples=["inventory.timer"])]
SysctlName = Annotated[str, *_text(machine_fields.sysctl_name)]
SysctlValue = Annotated[
    str, PlainValidator(machine_fields.sysctl_value), WithJsonSchema({"type": ["string", "integer"]})
]
KernelArgument = Annotated[str, PlainValidator(kernel_args.parse), WithJsonSchema({"type": "string"})]
KernelModule = Annotated[str, *_text(machine_fields.kernel_module, examples=["nvme_tcp"])]
Device = Annotated[str, *_text(machine_fields.device, examples=["/dev/nvme1n1"])]
BackupDisk = Annotated[str, *_text(backup_mount.disk)]
NfsShare = Annotated[str, *_text(backup_mount.share)]
PasswordHash = Annotated[str, *_text(machine_fields.password_hash)]
ConsolePassword = Annotated[
    bool | str,
    PlainValidator(lambda value: machine_fields.console_password(spellings.boolean(value))),
    WithJsonSchema({"type": ["boolean", "string"]}),
]


_EXAMPLE: Final[JsonDict] = {
    "apiVersion": API_VERSION,
    "name": "single",
    "machineNetwork": {"subnet": "192.168.10.0/24", "interface": "e*"},
    "nodes": [{"name": "only", "role": "control-plane", "address": "192.168.10.11"}],
}


class Section(BaseModel):
    """A mapping of the cluster file: camelCase keys, no unknown ones, and only the conversions of spellings.py."""

    model_config = ConfigDict(
        extra="forbid", strict=True, frozen=True, alias_generator=to_camel, hide_input_in_errors=True
    )

    @field_validator("*", mode="before")
    @classmethod
    def _respell(cls, value: object, info: ValidationInfo) -> object:
        respell = _speller(cls, str(info.field_name))
        return respell(value) if respell else value


@cache  # 5,000 nodes have the same keys
def _speller(section: type[Section], name: str) -> Callable[[object], object] | None:
    field = section.model_fields[name]
    has_parser = any(
        isinstance(item, PlainValidator) for item in field.metadata
    )  # such as a size, which becomes an int
    return None if has_parser else spellings.for_type(field.annotation)


def _group(section: type[Section], description: str) -> Any:
    """Return the field for a group of keys, which has their defaults if it is left out."""
    return Field(default_factory=section, description=description)


class Ipv6Networking(Section):
    pod_subnet: PodSubnet6 = Field(description="IPv6 pod network CIDR, /48 to /64. Each node gets a /64")
    service_subnet: ServiceSubnet6 = Field(description="IPv6 Service network CIDR, /108 to /124")


class Networking(Section):
    pod_subnet: Subnet = Field(IPv4Network("10.244.0.0/16"), description="Pod network CIDR")
    service_subnet: Subnet = Field(IPv4Network("10.96.0.0/16"), description="Service network CIDR, /12 to /28")
    ipv6: Ipv6Networking | None = Field(None, description="IPv6 networks, which make a new cluster dual-stack")
    dns_domain: DnsName = Field("cluster.local", description="The cluster's own DNS domain")
    node_cidr_mask_size: int = Field(
        24,
        alias="nodeCIDRMaskSize",
        ge=16,
        le=28,
        description="Prefix length of each node's pod subnet. 24 fits 253 pods, and 25 fits 125",
    )
    pod_network: Literal["flannel", "none"] = Field(
        "flannel", description="Pod network plugin. none: install your own with extraObjects"
    )
    flannel_backend: Literal["vxlan", "host-gw"] = Field(
        "vxlan", description="How flannel sends packets. host-gw: all machines must be in one network"
    )
    dns_upstream: list[Upstream] = Field(
        [], max_length=MAX_UPSTREAMS, description="DNS servers, without which pods cannot resolve external names"
    )


class RouteEntry(Section):
    to: Destination = Field(description="Destination network")
    via: Address = Field(description="Next-hop address")


class ExtraNetwork(Section):
    subnet: Subnet = Field(description="Subnet in CIDR notation")
    address: MachineAddress | None = Field(None, description="In a node: its address in this network")
    first_address: MachineAddress | None = Field(None, description="In a pool: the address of its first machine")
    interface: LinkName | None = Field(
        None, description="The network interface or netplan device that gets the address, if it is not the first one"
    )


class Ipv6Settings(Section):
    subnet: Subnet6 = Field(description="IPv6 machine subnet in CIDR notation")
    gateway: Address6 | None = Field(None, description="Address of the default IPv6 gateway. It may be link-local")


class NetworkSettings(Section):
    """The network of machines. Keys of a node or pool take precedence over those of the cluster."""

    subnet: Subnet | None = Field(
        None, description="Subnet in CIDR notation, which each machine needs", examples=["192.168.10.0/24"]
    )
    gateway: Address | None = Field(None, description="Default gateway, in any network of the machine")
    ipv6: Ipv6Settings | None = Field(None, description="The IPv6 network of the nodes in a dual-stack cluster")
    nameservers: list[Address] | None = Field(None, max_length=MAX_ITEMS, description="DNS servers for the machines")
    search: list[DnsName] | None = Field(None, max_length=MAX_ITEMS, description="DNS search domains for the machines")
    mtu: int | None = Field(None, ge=1280, le=9216, description="MTU in bytes, if it differs from the interface's own")
    interface: InterfaceName | None = Field(
        None,
        description="Interface that gets the address: a name, a pattern like e*, or a netplan device. Default: the"
        " only one with a link, or with an answer from the site",
    )
    netplan: dict[str, Any] = Field(
        {}, description="Bonds, VLANs, bridges and more: the contents of netplan's network key"
    )
    routes: list[RouteEntry] = Field([], max_length=MAX_ITEMS, description="Static routes")


class MachineNetwork(NetworkSettings):
    ntp: list[Host] = Field(
        [],
        max_length=MAX_ITEMS,
        description="Time servers. Without them, the control planes serve the time, which may drift",
    )


class Daemon(Section):
    extra_args: dict[FlagName, FlagValue] = Field({}, description="A mapping of flags, without leading dashes")


class BackupTargetEntry(Section):
    disk: BackupDisk | None = Field(
        None,
        description="Instead of a bucket: the file system of a backup disk, which is never formatted",
        examples=["LABEL=backups"],
    )
    nfs: NfsShare | None = Field(
        None, description="Instead of a bucket: an NFS share", examples=["192.168.10.5:/export/backups"]
    )
    path: MountPath = Field(
        "/mnt/backups",
        description="Mount point on the control planes and etcd machines. Without disk or nfs, your own unit mounts it",
    )
    url: Url | None = Field(None, description="S3 bucket, as https://HOST/BUCKET or https://HOST/BUCKET/PREFIX")
    region: Name = Field("us-east-1", description="Bucket region")
    username: RegistryUser | None = Field(None, description="Access key ID, which a bucket requires")
    password_file: Text | None = Field(None, description="File whose first line is the secret access key")


class Etcd(Daemon):
    topology: Literal["stacked", "external"] = Field(
        "stacked",
        description="Where etcd runs, with at most 7 members. stacked: on the control planes; external: on machines"
        " with the role etcd",
    )
    backup_interval: BackupInterval = Field(
        intervals.DEFAULT, description="Time between backups of etcd, and between copies of claims: 15m to 24h"
    )
    backup_target: BackupTargetEntry | None = Field(None, description="Where the machines upload their backups")


class Kubelet(Section):
    config: dict[str, Any] = Field({}, description="Fields of upstream's KubeletConfiguration")


class KubeProxy(Section):
    config: dict[str, Any] = Field({}, description="Fields of upstream's KubeProxyConfiguration")


def _expand_kube_proxy(value: object) -> object:
    value = spellings.boolean(value)
    if isinstance(value, bool):
        return {} if value else None
    if not isinstance(value, dict):
        raise fields.Malformed("the value is neither a mapping nor false", "Write {config: {...}}, or false.")
    return value


class PodSecurity(Section):
    defaults: dict[str, Text] = Field(
        {},
        description="Levels and versions for namespaces without their own labels. Default: baseline, except in"
        " kube-system",
    )
    exemptions: dict[str, list[Text]] = Field({}, description="Exempt namespaces, runtimeClasses and usernames")


class PublicCertificateEntry(Section):
    names: list[DnsName] = Field(min_length=1, description="DNS names for which clients get this certificate")
    cert_file: Text = Field(description="File with the certificate and its intermediate CAs")
    key_file: Text | None = Field(None, description="File with the private key, unless the secret store has it")
    ca: Text = Field(description="File with the root CA that clients trust, to check the chain")


class ApiServer(Daemon):
    cert_sans: list[SubjectName] = Field(
        [], alias="certSANs", description="Additional names for the API servers' certificates"
    )
    public_certificate: PublicCertificateEntry | None = Field(
        None, description="Your own certificate for the API's public names"
    )
    authentication: dict[str, Any] = Field({}, description="Fields of upstream's AuthenticationConfiguration: jwt")
    audit_policy: dict[str, Any] = Field({}, description="Fields of upstream's audit Policy. It replaces Nodebake's")
    pod_security: PodSecurity = _group(PodSecurity, "Fields of upstream's PodSecurityConfiguration")


class Volume(Section):
    name: Name = Field(description="Name of the volume. The PersistentVolume is called <node>-<name>")
    path: MountPath = Field(description="Directory or mount point on the machine")
    size: Quantity = Field(description="Capacity, a Kubernetes quantity")
    storage_class: ObjectName | None = Field(
        None, description="A name from addons.storageClasses. Optional if that list has one item"
    )


class FileEntry(Section):
    path: FilePath = Field(description="Absolute path of the file on the machine")
    source: Text = Field(description="File on the build host with the content")
    permissions: Permissions | None = Field(
        None,
        description='Octal mode in quotes. Required for a secret. Default: "0755" for a program, otherwise "0644"',
    )
    restart: list[Service] = Field([], max_length=MAX_ITEMS, description="Services to restart when the file changes")


class DiskEntry(Section):
    device: Device = Field(description="The whole disk. It is formatted only if it is empty")
    filesystem: Literal["ext4", "xfs"] = Field("ext4", description="File system type")
    mount_point: DiskMountPath = Field(description="Where the disk is mounted")


class InstallDisk(Section):
    path: Device | None = Field(None, description="The whole disk, such as a link in /dev/disk/by-path")
    serial: DiskSerial | None = Field(None, description="Disk serial number")
    model: DiskModel | None = Field(None, description="Disk model, or a pattern like DELLBOSS*")
    smallest: bool = Field(False, description="Whether to use the smallest suitable disk")
    min_size: DiskSize | None = Field(None, description="Minimum disk size. At least 8Gi")
    max_size: DiskSize | None = Field(None, description="Maximum disk size")
    mirror: bool = Field(False, description="Whether to use two suitable disks as RAID 1")
    wipe: bool = Field(False, description="Whether to overwrite the disk selected by serial or path if it has data")


class SystemSettings(Section):
    """The operating system of machines. The keys of a node or pool are added to those of the cluster."""

    files: list[FileEntry] = Field([], max_length=MAX_ITEMS, description="Your own files on the machines")
    units: list[Unit] = Field([], max_length=MAX_ITEMS, description="systemd units to enable and start")
    sysctls: dict[SysctlName, SysctlValue] = Field({}, description="Kernel parameters, as a mapping")
    kernel_args: list[KernelArgument] = Field([], max_length=MAX_ITEMS, description="Kernel command line arguments")
    kernel_modules: list[KernelModule] = Field([], max_length=MAX_ITEMS, description="Kernel modules to load")
    trusted_cas: list[Text] = Field(
        [], alias="trustedCAs", max_length=MAX_ITEMS, description="Files with CAs that the machines trust"
    )
    disks: list[DiskEntry] = Field([], max_length=MAX_ITEMS, description="Data disks, on machines with a kubelet")
    install_disk: InstallDisk | None = Field(
        None,
        description="The disk for the operating system, by default the only empty one. The rule of a node or pool"
        " replaces the cluster's",
    )


class MachineMedia(Section):
    type: Media = Field(description="What the ISO contains. full: everything; thin: no payload")


class MachineEntry(Section):
    """Keys that nodes and pools have in common. A setting that the cluster has too has the same path here."""

    name: HostName = Field(description="Name without dots (RFC 1123 label). The nodes are <name>-1 and so on")
    role: Role = Field(description="Role of the machine in the cluster")
    arch: Arch | None = Field(None, description="CPU architecture, if it differs from the cluster's")
    media: MachineMedia | None = Field(None, description="The installation media, if they differ from the cluster's")
    machine_network: NetworkSettings = _group(NetworkSettings, "Network settings that differ from the cluster's")
    operating_system: SystemSettings = _group(SystemSettings, "Settings that are added to the cluster's")
    storage: LabelValue | None = Field(
        None, description="Value of the label node-restriction.kubernetes.io/storage, which a node cannot set itself"
    )
    labels: dict[LabelKey, LabelValue] = Field({}, description="Node labels, as a mapping")
    taints: list[Taint] | None = Field(
        None, description="Taints as key=value:Effect. They replace the taint of a control plane"
    )
    volumes: list[Volume] = Field([], description="Local PersistentVolumes")
    extra_networks: list[ExtraNetwork] = Field(
        [], max_length=MAX_ITEMS, description="The site's network, and networks on other interfaces or VLANs"
    )
    kubelet: Kubelet = _group(Kubelet, "Kubelet settings, merged into the cluster's")


class NodeEntry(MachineEntry):
    name: NodeName = Field(
        description="Node name (RFC 1123 subdomain), at most 52 characters for a control plane or a name with dots"
    )
    address: MachineAddress = Field(description="Address of the machine in subnet")
    address6: MachineAddress6 | None = Field(None, description="In a dual-stack cluster: IPv6 address of the machine")
    mac: Mac | None = Field(None, description="MAC address of the first NIC below machineNetwork.interface")
    serial: Serial | None = Field(None, description="DMI serial number, checked at first boot")
    denied: bool = Field(False, description="The same as an entry in access.denied")


class Pool(MachineEntry):
    count: int = Field(ge=1, le=MAX_WORKERS, description="Number of machines, including those in removed")
    first_address: MachineAddress = Field(description="Address of the first machine; the others are consecutive")
    first_address6: MachineAddress6 | None = Field(None, description="In a dual-stack cluster: the first IPv6 address")
    macs: list[Mac] | None = Field(None, description="MAC addresses in order, one for each machine")
    serials: list[Serial] | None = Field(None, description="DMI serial numbers in order, one for each machine")
    removed: list[HostName] = Field(
        [], description="Names of the machines that have left. Keep them in count, macs and serials"
    )


class UserEntry(Section):
    name: UserName = Field(description="Login name, with at most 32 letters, digits and ._-")
    ssh_authorized_keys: list[SshKey] = Field(
        [],
        description="Lines of authorized_keys, or public keys from PuTTYgen. They replace keys that were added by hand",
    )
    password_hash: PasswordHash | None = Field(
        None, description="For the console only: the output of mkpasswd -m yescrypt or openssl passwd -6"
    )


class RegistryEntry(Section):
    host: RegistryHost = Field(description="Name of the registry in image references")
    mirrors: list[Url] = Field([], max_length=MAX_ITEMS, description="URLs tried in order before the registry itself")
    ca: Text | None = Field(None, description="File with the registry's CA certificate")
    username: RegistryUser | None = Field(None, description="User name for the registry")
    password_file: Text | None = Field(None, description="File whose first line is the password. All nodes get it")
    machines_pull: Literal["missing", "all"] | None = Field(
        None,
        description="Required with a password. missing: the artifacts include this registry's images, as by default;"
        " all: they include only those in images",
    )


class ImageEntry(Section):
    image: Text = Field(description="A reference to an image or another OCI artifact, a list, archive or directory")
    name: TaggedImage | None = Field(
        None, description="The name and tag for an archive's only image, or for a directory of files"
    )
    pools: list[HostName] = Field(
        [],
        description="Only the nodes of these pools get the image, from the control planes. That does not keep it"
        " confidential",
    )
    public: bool = Field(
        False, description="Anybody who reaches a control plane may read it, such as Flux. It excludes pools"
    )
    signed_by: Text | None = Field(None, description="File with the public key whose cosign signature it must have")


def _expand_image(value: object) -> object:
    return value if isinstance(value, dict) else {"image": value}


class ManifestEntry(Section):
    path: Text = Field(description="A manifest, or a directory with manifests")
    namespace: Name | None = Field(
        None, description="Namespace for objects that name none, instead of default. It is not created"
    )
    ignore_images: list[Text] = Field([], description="Images that the machines do not need. * matches any text")


ManifestEntryOrPath = Annotated[
    ManifestEntry,
    BeforeValidator(
        lambda value: value if isinstance(value, dict) else {"path": value}, json_schema_input_type=Text | ManifestEntry
    ),
]


def _as_list(value: object) -> object:
    return value if isinstance(value, list) else [value]


def _as_patterns(value: object) -> object:
    value = spellings.boolean(value)
    if isinstance(value, bool):
        return ["*"] if value else []
    return value


class ChartEntry(Section):
    name: Name = Field(description="Name of the Helm release")
    namespace: Name = Field("default", description="Namespace of the release. Helm creates it if necessary")
    chart: Text = Field(description="A .tgz file, a directory, a chart in repo, or oci://REGISTRY/PATH/NAME")
    repo: ChartRepository | None = Field(None, description="URL of a chart repository")
    version: Annotated[Text, _AS_WRITTEN] | None = Field(
        None, description="Exact version of a chart that is downloaded"
    )
    signed_by: Text | None = Field(None, description="File with the public key whose cosign signature it must have")
    values_file: Annotated[list[Text], BeforeValidator(_as_list, json_schema_input_type=Text | list[Text])] = Field(
        [], description="YAML file with the values of the release, or a list in which later files take precedence"
    )
    ignore_images: list[Text] = Field([], description="Images that the machines do not need. * matches any text")
    skip_crds: Annotated[list[Text], BeforeValidator(_as_patterns, json_schema_input_type=bool | list[Text])] = Field(
        [], description="Names of the definitions in crds/ to leave out, or true for all. * matches any text"
    )
    wait: bool = Field(True, description="Whether an update finishes only when the release's workloads are ready")


class ValidityEntry(Section):
    ca: Duration = Field(_LIFETIMES.ca, description="CA certificates")
    leaf: Duration = Field(_LIFETIMES.leaf, description="Certificates from the build host, which machines do not renew")
    kubelet: Duration = Field(_LIFETIMES.kubelet, description="Certificates of the kubelets, which machines renew")


class OperatingSystem(SystemSettings):
    type: Literal["debian", "none"] = Field(
        "debian",
        description="debian: ISOs install Debian 13, and updates renew it; none: machines have their own Linux",
    )
    kernel: Kernel = Field(
        "standard", description="Debian's kernel to install. realtime: with PREEMPT_RT; backports: with newer drivers"
    )
    extra_packages: list[DebianPackage] = Field(
        [], description="Debian packages or .deb files to add to the operating system. Their scripts do not run"
    )
    disk_encryption: bool = Field(False, description="Whether machines encrypt their disks, with a key in the TPM")
    swap: Annotated[Literal["refuse", "off"], _AS_WRITTEN] = Field(
        "refuse", description="What first boot does if swap is on. refuse: stop; off: turn it off"
    )


class ClusterMedia(Section):
    type: Media = Field("full", description="What a machine's ISO contains. full: everything; thin: no payload")
    install_by: InstallBy = Field(
        timedelta(days=90),
        description="Deadline for joining without admission: days or weeks after key generation, or the end of a UTC"
        " day. At most certificates.validity.leaf",
    )
    payload_server: PayloadServer | None = Field(
        None, description="URL of the payloads for machines with thin media. Default: the control planes"
    )
    max_file_size: FileSize | None = Field(
        None, description="Size of the pieces of exports, and of blobs of updates. Installation ISOs must fit too"
    )
    iso_passphrase: bool = Field(
        False, description="Whether the ISOs of control planes and etcd machines need a passphrase at the console"
    )


class Access(Section):
    machine_users: list[UserEntry] = Field([], description="Accounts with sudo, for logging in to the machines")
    console_password: ConsolePassword = Field(
        True, description="Root's password at the console. true: generated for each machine; false: none; or a hash"
    )
    cluster_admins: list[AdminName] = Field(
        ["admin"], min_length=1, description="Cluster administrators, each with a kubeconfig"
    )
    ssh_host_keys: Literal["machine", "baked"] = Field(
        "machine",
        description="Who generates the SSH host keys. machine: each machine; baked: the build host, which also writes"
        " known_hosts",
    )
    approval: Approval = Field(
        "inventory",
        description="Who gets a certificate. inventory: machines in this file; group: anyone with a valid token",
    )
    denied: list[NodeName] = Field(
        [], description="Names of machines that API servers refuse. Removed machines need no entry"
    )


class EndorsementsEntry(Section):
    cert_files: list[Text] = Field([], description="Files, each with one signed request and its intermediate CAs")
    ca: Text = Field(description="File with the root CA that clients trust, to check the chains")


class CaSubject(Section):
    country: Country | None = Field(None, description="The attribute C, with two letters")
    organization: SubjectPart | None = Field(None, description="The attribute O, instead of the cluster's name")
    organizational_unit: SubjectPart | None = Field(None, description="The attribute OU")


class Certificates(Section):
    key_type: KeyType = Field("ecdsa-p256", description="Type of generated keys")
    validity: ValidityEntry = _group(ValidityEntry, "Certificate lifetimes")
    ca_subject: CaSubject = _group(CaSubject, "Subject attributes of CAs that are generated from now on")
    endorsements: EndorsementsEntry | None = Field(
        None, description="Your company's certificates for the cluster's CAs"
    )


class Kubernetes(Section):
    version: Annotated[KubernetesVersion | None, _AS_WRITTEN] = Field(
        None, description="Kubernetes version, if it differs from the version that Nodebake pins"
    )
    control_plane_endpoint: ControlPlaneEndpoint | None = Field(
        None, description="host:port at which clients outside the cluster reach the API servers"
    )
    load_balancer: Literal["local", "nodes", "external"] = Field(
        "local",
        description="Where the API servers' load balancer runs. local: on each worker; nodes: on machines with the role"
        " load-balancer; external: your own, at controlPlaneEndpoint",
    )
    virtual_ip: Address | None = Field(
        None,
        alias="virtualIP",
        description="Address that keepalived moves between the control planes, or between the load balancer machines,"
        " which require it",
    )
    api_server: ApiServer = _group(ApiServer, "API server settings")
    controller_manager: Daemon = _group(Daemon, "Controller manager settings")
    scheduler: Daemon = _group(Daemon, "Scheduler settings")
    etcd: Etcd = _group(Etcd, "etcd settings")
    kube_proxy: Annotated[
        KubeProxy | None, BeforeValidator(_expand_kube_proxy, json_schema_input_type=bool | KubeProxy)
    ] = _group(KubeProxy, "kube-proxy settings, or false to disable it")


class ClusterKubelet(Kubelet):
    max_pods: int = Field(100, ge=1, le=1000, description="Maximum number of pods on each node")


class Addons(Section):
    core_dns: bool = Field(True, alias="coreDNS", description="Whether Nodebake installs CoreDNS as the cluster's DNS")
    network_policy: bool = Field(True, description="Whether nodes enforce NetworkPolicies. Off without flannel")
    metrics_server: bool = Field(True, description="Whether the cluster has metrics for kubectl top and autoscaling")
    local_storage: MountPathOrFalse = Field(
        "/srv/volumes", description="Directory on each node for the volumes of the default StorageClass, or false"
    )
    storage_classes: list[ObjectName] = Field([], description="StorageClasses for local volumes")
    service_addresses: list[Addresses] = Field(
        [], max_length=MAX_ITEMS, description="Unused addresses in the node network, for LoadBalancer Services"
    )
    ingress: bool = Field(False, description="Whether the cluster has a controller for Ingress and the Gateway API")


class Syslog(Section):
    server: SyslogServer = Field(description="Name or address in the collector's certificate, with a port unless 6514")
    ca: Text = Field(description="File with the collector's CA certificate")


class Monitoring(Section):
    syslog: Syslog | None = Field(None, description="The collector of all journals and audit logs, by syslog over TLS")
    namespace: Name | None = Field(
        None,
        description="Namespace of your Prometheus, created if necessary. With this key, all machines serve metrics on"
        " TCP port 6445",
    )


class DownloadHostEntry(Section):
    host: RegistryHost = Field(description="Name of a server or registry, with its port unless that is 443")
    mirror: Url | None = Field(None, description="URL that the build host contacts instead of this host")
    ca: Text | None = Field(None, description="File with this host's CA certificate")
    username: RegistryUser | None = Field(None, description="User name for this host")
    password_file: Text | None = Field(None, description="File whose first line is the password. No machine gets it")


class Downloads(Section):
    hosts: list[DownloadHostEntry] = Field([], description="Mirrors, CAs and logins that only the build host uses")
    debian_versions: Literal["current", "locked"] = Field(
        "locked",
        description="Debian versions for doit update. current: take Debian's updates; locked: keep the locked ones",
    )
    debian_mirror: Url | None = Field(None, description="Debian mirror, if it differs from the build host's")
    debian_security_mirror: Url | None = Field(
        None,
        description="Mirror of Debian's security archive. Default: the build host's, or debian-security beside"
        " debianMirror",
    )


class ClusterFile(Section):
    """A cluster as the operator describes it."""

    model_config = ConfigDict(title="Nodebake cluster file", json_schema_extra={"examples": [_EXAMPLE]})

    api_version: Literal["nodebake/v1"] = Field(description="File format version")
    base: Text | None = Field(None, description="File with the settings that several sites share")
    name: ClusterName = Field(
        description=f"Cluster name, an RFC 1123 label other than {', '.join(fields.BUILD_FOLDERS)}"
    )
    arch: Arch = Field("amd64", description="CPU architecture")
    machine_network: MachineNetwork = _group(MachineNetwork, "Network settings that all machines share")
    nodes: list[NodeEntry] = Field([], description="Individual machines")
    pools: list[Pool] = Field([], description="Groups of machines that differ only in name and address")
    operating_system: OperatingSystem = _group(OperatingSystem, "The operating system of all machines")
    media: ClusterMedia = _group(ClusterMedia, "The installation media")
    access: Access = _group(Access, "Who can log in, administer the cluster, and join it")
    certificates: Certificates = _group(Certificates, "Keys and certificates")
    kubernetes: Kubernetes = _group(Kubernetes, "Kubernetes version, control plane and kube-proxy settings")
    versions: dict[str, Text] = Field(
        {},
        description="Overrides for the pinned versions of components other than Kubernetes",
        json_schema_extra={"propertyNames": {"enum": list(SERIES)}},
    )
    kubelet: ClusterKubelet = _group(ClusterKubelet, "Settings for all kubelets")
    networking: Networking = _group(Networking, "Networks inside the cluster")
    addons: Addons = _group(Addons, "Optional cluster components")
    monitoring: Monitoring = _group(Monitoring, "Integration with your monitoring")
    images: list[Annotated[ImageEntry, BeforeValidator(_expand_image, json_schema_input_type=Text | ImageEntry)]] = (
        Field([], description="Images for your workloads: references, lists of references, archives or directories")
    )
    registries: list[RegistryEntry] = Field(
        [], max_length=MAX_ITEMS, description="Registries that your workloads pull from"
    )
    extra_objects: list[ManifestEntryOrPath] = Field(
        [], description="Your own manifests, which the cluster applies: files or directories"
    )
    helm_charts: list[ChartEntry] = Field([], description="Helm charts, which the cluster installs with Helm")
    downloads: Downloads = _group(Downloads, "What the build host downloads, and from where")
    acknowledged_warnings: list[Text] = Field([], description="Names of warnings that builds no longer print")


class _ForEditors(GenerateJsonSchema):
    """Leaves out null, which a cluster file cannot contain, and the titles of fields."""

    def nullable_schema(self, schema: Any) -> JsonSchemaValue:
        return self.generate_inner(schema["schema"])

    def get_default_value(self, schema: Any) -> Any:
        default = schema.get("default")
        if isinstance(default, timedelta):  # pydantic would write P90D, which a cluster file cannot contain
            return f"{default // timedelta(hours=1)}h" if default.seconds else f"{default.days}d"
        return NoDefault if default is None else default

    def field_title_should_be_set(self, schema: Any) -> bool:
        return False


def json_schema() -> dict[str, Any]:
    """Return the JSON Schema of the cluster file, for editors."""
    return {"$schema": _ForEditors.schema_dialect, **ClusterFile.model_json_schema(schema_generator=_ForEditors)}


def read(file: Path) -> tuple[ClusterFile, Document]:
    """Read a cluster file and check it against the schema.

    Raises:
        BakeError: If the file cannot be read, is not valid YAML, is another installer's, or has a newer apiVersion.
        BakeErrors: With the violations of the schema.
    """
    own_keys = [str(field.alias) for field in ClusterFile.model_fields.values()]
    if file.is_file():  # a pipe can be read only once
        foreign_files.refuse(file, text_files.read(file, "the file", limit=locations.MAX_BYTES), own_keys)
    document = locations.parse(file)
    version = document.root.value.get("apiVersion")
    if isinstance(version, str) and re.fullmatch(r"nodebake/v([2-9]|1[0-9])\w{0,20}", version):
        problem = f"cannot read a cluster file of {version}: this version of Nodebake reads only {API_VERSION}"
        # Its keys are not checked, because they may be right for that version.
        raise BakeError(problem, where=document.place("apiVersion"), remedy="Install a newer version of Nodebake.")
    try:
        return ClusterFile.model_validate(document.root.value), document
    except ValidationError as error:
        details = error.errors(include_url=False)
    errors = in_order([_explain(document, detail) for detail in details[:MAX_ERRORS]])
    if len(details) > MAX_ERRORS:
        problem = f"the file has {len(details) - MAX_ERRORS:,} more errors"
        rest = BakeError(problem, where=document.place(), remedy="Correct the errors above, and try again.")
        raise BakeErrors([*errors.errors, rest])
    raise errors


def in_order(errors: list[BakeError]) -> BakeErrors:
    """Return errors by file, in the order of each file."""
    parts = ("file", "line", "column")
    return BakeErrors(sorted(errors, key=lambda error: [getattr(error.where, part, None) or 0 for part in parts]))


# pydantic's type of error -> what the value must be, and the remedy.
_TYPES: Final = {
    "string_type": ("a string", 'Write "{}", with quotes.'),
    "int_type": ("a whole number", "Write digits only, without leading zeros."),
    "bool_type": ("true or false", "Write true or false."),
    "list_type": ("a list", "Write [{}], or one line for each item, beginning with '- '."),
    "dict_type": ("a mapping", "Write lines of the form key: value, indented."),
}
# The end of a key's path -> the remedy, for keys and values that are usual in other installers' files.
_TRANSLATIONS: Final = {
    ("apiVersion",): f"Start the file with the line apiVersion: {API_VERSION}",
    ("packages",): "Use operatingSystem.extraPackages to add some, or downloads.debianVersions to lock them.",
    ("downloads", "packages"): "Did you mean downloads.debianVersions?",
    ("etcd", "version"): "Did you mean versions.etcd, at the top level of the file?",
    ("os",): "Did you mean operatingSystem?",
    ("kubelet", "extraArgs"): "Write each flag as a field of config: read-only-port is readOnlyPort, for example.",
    ("kubeProxy", "disabled"): "Remove it. For a cluster without kube-proxy, write kubeProxy: false.",
    (
        "networking",
        "podNetwork",
    ): "For another pod network, write none, and add the network to helmCharts or extraObjects.",
}


def _explain(document: Document, detail: ErrorDetails) -> BakeError:
    """Return pydantic's error in the terms of the cluster file."""
    kind = detail["type"]
    context = detail.get("ctx", {})
    loc = tuple(step for step in detail["loc"] if step != "[key]")
    is_key = kind == "extra_forbidden" or loc != detail["loc"]
    names = [step for step in loc if isinstance(step, str)]
    node = document.root.path(loc)[-1]
    raw = node.raw if 0 < len(node.raw) <= 60 else "VALUE"
    name = names[-1] if loc[-1] == names[-1] else f"each item of {names[-1]}"
    translation = _TRANSLATIONS.get(tuple(names[-2:]))
    if kind == "missing":
        problem = f"this entry of {names[-2]} has no {name}" if len(names) > 1 else f"the cluster file has no {name}"
        remedy = translation or f"Add {name}:; {REFERENCE} has an example."
        if loc == ("name",) and not document.base:
            remedy = "Add name:. If this is a base file, name a site's file or the directory of sites with cluster=."
        if document.contains(*loc[:-1], f"{name}6"):
            remedy = f"Add {name}: with an IPv4 address. IPv6-only clusters are not supported."
    elif kind == "extra_forbidden":
        problem = f"unknown key {_dotted(loc)}"
        remedy = translation or _nearest_key(loc, raw)
    elif isinstance(malformed := context.get("error"), fields.Malformed):
        problem = f"{names[-2 if is_key else -1]}: {malformed.problem}"
        remedy = malformed.remedy
    elif isinstance(node.value, AmbiguousScalar) and node.value.meaning == "nothing":
        problem = f"{name} has no value"
        remedy = translation or "Give it a value, or remove the key."
        if document.base and node.file == document.file:
            remedy += f" To drop the base file's value, also move the key from {document.base.name} to the other sites."
    elif kind == "too_short":
        problem = f"{name} is an empty list"
        remedy = "Add at least one item."
    elif kind == "too_long":
        problem = f"{name} must have at most {context['max_length']} items, got {len(node.children)}"
        remedy = "Remove those that you do not need."
    elif kind == "greater_than_equal":
        problem = f"{name} must be at least {context['ge']}, got {raw}"
        remedy = f"Write {context['ge']} or more."
    elif kind == "less_than_equal":
        problem = f"{name} must be at most {context['le']}, got {raw}"
        remedy = f"Write {context['le']} or less."
    elif kind == "literal_error":
        expected = context["expected"].replace("'", "")
        close = difflib.get_close_matches(raw, re.split(", | or ", expected), n=1)
        problem = f"{name} must be {expected}, got {_describe(node, raw)}"
        remedy = f"Did you mean {close[0]}?" if close else translation or "Use one of these values."
    elif kind == "model_type":
        problem = f"{name} must be a mapping, got {_describe(node, raw)}"
        remedy = _group_remedy(loc, raw)
    else:
        expected, remedy = _TYPES.get(kind, ("something else", f"See {REFERENCE}."))
        problem = f"{name} must be {expected}, got {_describe(node, raw)}"
        remedy = remedy.format(raw)
    return BakeError(problem, where=document.place(*loc, key=is_key), remedy=remedy)


def _describe(node: YamlValue, raw: str) -> str:
    match node.value:
        case dict():
            return "a mapping"
        case list():
            return "a list"
        case AmbiguousScalar():
            return f"{raw}, which some YAML readers read as {node.value.meaning}"
        case str():
            return f'"{raw}"'
    return f"{raw} without quotes"


def _keys(section: Any, loc: Loc, path: Loc = ()) -> Iterator[tuple[Loc, Any]]:
    """Yield the path and the type of each key in and below a section. Only lists along loc are entered."""
    if get_origin(section) is list:
        if loc[: len(path)] == path:
            yield from _keys(get_args(section)[0], loc, loc[: len(path) + 1])
    elif get_args(section):  # optional or annotated
        yield from _keys(get_args(section)[0], loc, path)
    else:
        for field in getattr(section, "model_fields", {}).values():
            yield (*path, field.alias), field.annotation
            yield from _keys(field.annotation, loc, (*path, field.alias))


def _dotted(loc: Loc) -> str:
    return "".join(f".{step}" if isinstance(step, str) else f"[{step}]" for step in loc)[1:]


def _similarity(word: str, path: Loc) -> float:
    """Compare a word with a key, with its parts (machineUsers), and with its group's name before it. 1 is equal."""
    key = str(path[-1])
    ratio = difflib.SequenceMatcher(None, word, key.lower()).ratio()
    other_names = [*re.split("(?=[A-Z])", key), "".join(map(str, path[-2:]))]
    return max(ratio, 0.8) if word in map(str.lower, other_names) else ratio


def _nearest_key(loc: Loc, value: str) -> str:
    """Return the remedy for an unknown key: the most similar key of any group."""
    if "." in str(loc[-1]):
        return "A dot stands for a nested key: write a.b as a: {b: VALUE}."
    word = re.sub("[-_]", "", str(loc[-1])[:60]).lower()
    choices = {path: get_args(kind) for path, kind in _keys(ClusterFile, loc) if path != loc[: len(path)]}

    def rank(path: Loc) -> tuple[float, ...]:
        common_groups = sum(map(eq, path, loc[:-1], strict=False))
        return _similarity(word, path), value in choices[path], common_groups, -len(path)

    best = max(choices, key=rank)
    if _similarity(word, best) < 0.7:
        return f"Remove it. {REFERENCE} describes every key."
    is_too_deep = best == loc[-len(best) :]
    return f"Did you mean {_dotted(best)}{', at the top level of the file' if is_too_deep else ''}?"


def _group_remedy(loc: Loc, value: str) -> str:
    """Return the remedy for a value in place of a group, such as `media: thin`."""
    choices = {str(path[-1]): get_args(kind) for path, kind in _keys(ClusterFile, loc) if path[:-1] == loc}
    for key, words in choices.items():
        if value in words:
            return f"Write {{{key}: {value}}}."
    return f"Write indented lines of the form key: value. Its keys: {', '.join(choices)}."
