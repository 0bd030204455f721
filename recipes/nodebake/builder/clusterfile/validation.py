"""Cluster file -> Cluster: fill in the defaults and check the rules between keys.

Everything here works on a file that fits the schema (schema.py).
"""

import dataclasses
import difflib
import json
import os
import re
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import datetime, timedelta
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from itertools import chain
from pathlib import Path, PurePosixPath
from stat import S_ISREG
from typing import Any, Final
from urllib.parse import urlsplit

from nodebake.builder import addons
from nodebake.builder.clusterfile import (
    backup_mount,
    chart_rules,
    fields,
    free_ranges,
    image_rules,
    ipv6_rules,
    local_packages,
    netplan_rules,
    network_rules,
    public_certificate,
    reachability,
    schema,
    settings_rules,
    signing_keys,
    version_rules,
)
from nodebake.builder.clusterfile.locations import Document
from nodebake.builder.clusterfile.machine_rules import MachineRules
from nodebake.builder.clusterfile.manifest_folders import has_manifest, manifests_in
from nodebake.builder.clusterfile.reachability import Machine, first_of_each_entry
from nodebake.builder.clusterfile.schema import (
    MAX_WORKERS,
    ClusterFile,
    NodeEntry,
    Pool,
    RegistryEntry,
)
from nodebake.builder.model import sizing
from nodebake.builder.model.cluster import (
    ROLE_LABEL,
    Address,
    BackupTarget,
    CaSubject,
    Cluster,
    ClusterIpv6,
    DownloadHost,
    HelmChart,
    Link,
    LocalPackage,
    LocalVolume,
    ManifestFile,
    Network,
    Node,
    Registry,
    User,
    join_ranges,
    scale_of,
)
from nodebake.builder.model.findings import Finding, Loc
from nodebake.builder.model.lifetimes import Lifetimes
from nodebake.builder.model.site_files import NamedFile, StoredFile, StoredFiles, StoredPath
from nodebake.builder.util import certificate_files, links, text_files
from nodebake.builder.util.errors import BakeError, BakeErrors
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning, has_known_kind, similar_name
from nodebake.protocol.images.image_names import server_of

CONTROL_PLANE_TAINT: Final = "node-role.kubernetes.io/control-plane=:NoSchedule"
MAX_ETCD: Final = 7
# Kubernetes' documented limits, and the cost of flannel: beyond them there is a warning.
TESTED_CONTAINERS: Final = 300_000
TESTED_PODS_PER_NODE: Final = 100
FLANNEL_NODES: Final = 1_000
# In the pod network of each node: the network's own address, the broadcast address and the bridge.
RESERVED_PER_NODE: Final = 3
_DIVIDE: Final = "Split them into several clusters."
_WARNING_NAMES: Final = "recipes/docs/warnings.md lists all names, and the changelog the former ones."


def load(
    path: Path,
    *,
    now: datetime,
    stored: StoredFiles | None = None,
    fallback: Path | None = None,
    is_earlier: bool = False,
    skips_secrets: bool = False,
) -> Cluster:
    """Read a cluster file.

    Args:
        now: The current time with a time zone, which installBy is compared with.
        stored: Provides the secret files that this host lacks.
        fallback: The directory for the relative paths that lead to nothing from the cluster file's directory.
        is_earlier: True for an earlier state of the site. It cannot be edited, so some newer rules do not apply.
        skips_secrets: Whether to leave out extraObjects and the other files that may be secret. A lab has no key.

    Raises:
        BakeError: If the file is not valid YAML.
        BakeErrors: With every violation of the schema or, if there is none, with every other error. Each error has its
            line and column.
    """
    rules = _Rules(*schema.read(path), now, fallback, stored, is_earlier, skips_secrets)
    if not is_earlier:
        rules.check_warning_names()
    cluster = rules.cluster()
    if cluster is None:
        raise schema.in_order(list(rules.errors.values()))
    return cluster


class _Rules:
    """Builds the Cluster, and collects errors and warnings."""

    def __init__(
        self,
        spec: ClusterFile,
        document: Document,
        now: datetime,
        fallback: Path | None,
        stored: StoredFiles | None,
        is_earlier: bool,
        skips_secrets: bool,
    ) -> None:
        self.fallback = fallback
        self.stored = stored
        self.skips_secrets = skips_secrets
        self.named_files: list[NamedFile] = []
        self.spec = spec
        self.document = document
        self.now = now
        self.machine_count = len(spec.nodes) + sum(pool.count - len(pool.removed) for pool in spec.pools)
        self.denied = frozenset(spec.access.denied)
        self.errors: dict[Hashable, BakeError] = {}
        self.warnings: list[BakeWarning] = []
        self.machine_rules = MachineRules(
            spec.operating_system, self._file, self._secret_file, self._check_links, is_earlier
        )

    def error(self, problem: str, remedy: str, *loc: str | int, key: bool = False) -> None:
        """Report an error. The same remedy is given once at each place: thousands of machines may share a mistake."""
        location = self.document.place(*loc, key=key)
        self.errors.setdefault((location, remedy), BakeError(problem, where=location, remedy=remedy))

    def warn(self, kind: Kind, subject: str, text: str, *loc: str | int) -> None:
        """Add a warning. Without a place in the file, the warning concerns the whole cluster."""
        self.warnings.append(BakeWarning(kind, f"{self.document.place(*loc)}: {text}" if loc else text, subject))

    def _report(self, findings: Iterable[Finding]) -> None:
        for finding in findings:
            if finding.warning:
                self.warn(finding.warning, finding.subject, f"{finding.problem}. {finding.remedy}", *finding.loc)
            else:
                self.error(finding.problem, finding.remedy, *finding.loc, key=finding.key)

    def check_warning_names(self) -> None:
        for at, name in enumerate(self.spec.acknowledged_warnings):
            if has_known_kind(name):
                continue
            similar = similar_name(name)
            advice = f"Did you mean {similar}?" if similar else "Correct or remove the name."
            problem = f"cannot acknowledge {name}: Nodebake has no such warning"
            self.error(problem, f"{advice} {_WARNING_NAMES}", "acknowledgedWarnings", at)

    def cluster(self) -> Cluster | None:
        """Return the cluster, or None if there are errors."""
        spec = self.spec
        self._check_lifetimes()
        machines = list(self._machines())
        self._check_networks(machines)
        self._report(ipv6_rules.findings(spec, machines))
        for machine in first_of_each_entry(machines):
            self._report(network_rules.findings(spec, machine))
            self._report(network_rules.prefix_findings(self.document, machine))
            self._report_netplan(netplan_rules.findings(machine.node.network), machine.loc)
        self._check_unique_values(machines)
        self._check_unique_items()
        self._report(settings_rules.findings(spec))
        self._report(version_rules.findings(spec))
        log_collector = spec.monitoring.syslog and self.machine_rules.log_collector(spec.monitoring.syslog)
        self._report(self.machine_rules.findings)
        if len(machines) == self.machine_count:  # otherwise the missing machines would cause more errors
            self._check_roles(machines)
            self._check_names(machines)
            nodes = sum(machine.node.runs_kubelet for machine in machines)
            self._check_sizes(nodes)
            self._add_warnings(nodes)
        registries = tuple(self._registry(entry, ("registries", at)) for at, entry in enumerate(spec.registries))
        download_hosts = tuple(self._download_hosts())
        backup_target = self._backup_target()
        images = self._images()
        manifests = () if self.skips_secrets else tuple(self._manifests())
        find_key = partial(self._secret_file, "publicCertificate", secret="the key of publicCertificate")  # noqa: S106
        certificate, findings = public_certificate.read(spec.kubernetes, self._file, find_key, self.now)
        self._report(findings)
        endorsements, findings = public_certificate.read_endorsements(
            spec.certificates.endorsements, self._file, self.now
        )
        self._report(findings)
        self._check_operating_system()
        local = self._local_packages({machine.node.arch for machine in machines} or {spec.arch})
        charts = tuple(self._charts())
        if self.errors:  # an error may be the reason why something is out of reach
            return None
        # Most settings have the same name in their group and in Cluster.
        groups = [group for _, group in spec if isinstance(group, schema.Section)]
        settings: dict[str, Any] = dict(chain(spec, *groups))
        settings |= {
            "file": self._resolve(self.document.file.name),
            "base_file": self._resolve(spec.base) if spec.base else None,
            "nodes": tuple([machine.node for machine in machines]),
            "kubernetes_version": spec.kubernetes.version,
            "versions": tuple(sorted(spec.versions.items())),
            "released": (),
            "absent_architectures": (),
            "operating_system": spec.operating_system.type,
            "extra_packages": [name for name in spec.operating_system.extra_packages if not name.endswith(".deb")],
            "local_packages": local,
            "admins": spec.access.cluster_admins,
            "metrics": spec.addons.metrics_server,
            "monitoring_namespace": spec.monitoring.namespace,
            "log_collector": log_collector,
            "packages": spec.downloads.debian_versions,
            "ipv6": spec.networking.ipv6 and ClusterIpv6(**dict(spec.networking.ipv6)),
            "node_cidr_mask": spec.networking.node_cidr_mask_size,
            "scale": scale_of(sum(machine.node.role == "worker" for machine in machines)),
            "network_policy": spec.addons.network_policy and spec.networking.pod_network == "flannel",
            "etcd": spec.kubernetes.etcd.topology,
            "kube_proxy": spec.kubernetes.kube_proxy is not None,
            "settings": settings_rules.settings(spec.kubernetes),
            "vip": spec.kubernetes.virtual_ip,
            "cert_sans": tuple(dict.fromkeys(spec.kubernetes.api_server.cert_sans)),
            "public_certificate": certificate,
            "endorsements": endorsements,
            "ca_subject": CaSubject(**dict(spec.certificates.ca_subject)),
            "validity": Lifetimes(**dict(spec.certificates.validity)),
            "bake_ssh_host_keys": spec.access.ssh_host_keys == "baked",
            "users": tuple(self._users()),
            **images,
            "registries": registries,
            "download_hosts": download_hosts,
            "backup_target": backup_target,
            "backup_interval": spec.kubernetes.etcd.backup_interval,
            "extra_objects": manifests,
            "helm_charts": charts,
            "has_helm": self.document.contains("helmCharts"),
            "named_files": [
                file._replace(secret=self.machine_rules.secrets.get(file.path, file.secret))
                for file in self.named_files
            ],
            "warnings": (),
        }
        settings |= {key: tuple(value) for key, value in settings.items() if isinstance(value, list)}
        cluster = Cluster(**{field.name: settings[field.name] for field in dataclasses.fields(Cluster)})
        self._report(reachability.findings(spec, self.document, cluster, machines))
        self._check_addons(cluster, machines)
        self._report(backup_mount.findings(cluster))
        return None if self.errors else dataclasses.replace(cluster, warnings=tuple(self.warnings))

    def _check_addons(self, cluster: Cluster, machines: Sequence[Machine]) -> None:
        entries = {machine.loc: machine.node for machine in first_of_each_entry(machines)}
        explicit = {name: value for name, value in self.spec.addons if name in self.spec.addons.model_fields_set}
        for addon in addons.ALL:
            self._report(addon.findings(cluster, addons.Declaration(entries, explicit)))

    def _check_operating_system(self) -> None:
        system = self.spec.operating_system
        for group, key, value in (
            ("operatingSystem", "kernel", system.kernel != "standard"),
            ("operatingSystem", "extraPackages", system.extra_packages),
            ("operatingSystem", "diskEncryption", system.disk_encryption),
            ("media", "isoPassphrase", self.spec.media.iso_passphrase),
            ("access", "consolePassword", isinstance(self.spec.access.console_password, str)),
        ):
            if value and system.type == "none":
                problem = f"cannot use {key} with operatingSystem.type: none: such ISOs install no operating system"
                self.error(problem, "Remove one of the two keys.", group, key, key=True)

    def _local_packages(self, architectures: set[str]) -> list[LocalPackage]:
        packages: list[LocalPackage] = []
        for at, name in enumerate(self.spec.operating_system.extra_packages):
            if name.endswith(".deb") and (path := self._file(name, "operatingSystem", "extraPackages", at)):
                try:
                    packages.append(local_packages.read(path, architectures, packages))
                except fields.Malformed as error:
                    self.error(error.problem, error.remedy, "operatingSystem", "extraPackages", at)
        return packages

    def _check_lifetimes(self) -> None:
        validity = self.spec.certificates.validity
        install_by = self.spec.media.install_by
        for key, lifetime in (("leaf", validity.leaf), ("kubelet", validity.kubelet)):
            # The cluster itself shortens a kubelet's certificate to the CA's end, so that default suits every CA.
            if lifetime > validity.ca and (key == "leaf" or key in validity.model_fields_set):
                problem = (
                    f"validity.{key} is {lifetime.days} days, but CA certificates expire after {validity.ca.days} days"
                )
                self.error(problem, f"Make {key} shorter, or ca longer.", "certificates", "validity", key)
        # A date in the past is valid: machines that run are renewed until their certificates end.
        ahead = install_by if isinstance(install_by, timedelta) else install_by - self.now
        if ahead > validity.leaf:
            problem = f"installBy is {ahead.days} days ahead, but certificates expire after {validity.leaf.days} days"
            self.error(problem, "Choose an earlier date, or a longer certificates.validity.leaf.", "media", "installBy")

    def _users(self) -> Iterator[User]:
        for at, user in enumerate(self.spec.access.machine_users):
            if not user.ssh_authorized_keys and not user.password_hash:
                remedy = "Add sshAuthorizedKeys, or passwordHash for the console."
                self.error(f"nobody can log in as {user.name}", remedy, "access", "machineUsers", at)
            yield User(user.name, tuple(user.ssh_authorized_keys), user.password_hash)

    def _check_unique_items(self) -> None:
        spec = self.spec
        lists: dict[str, Sequence[str | int]] = {
            "access.machineUsers": [user.name for user in spec.access.machine_users],
            "access.clusterAdmins": spec.access.cluster_admins,
            "registries": [registry.host for registry in spec.registries],
            "downloads.hosts": [server_of(entry.host.removesuffix(":443")) for entry in spec.downloads.hosts],
            "extraObjects": [
                f"{entry.path} for the namespace {entry.namespace}" if entry.namespace else entry.path
                for entry in spec.extra_objects
            ],
            "addons.storageClasses": spec.addons.storage_classes,
        }
        for key, values in lists.items():
            for at, value in _duplicates(values):
                self.error(f"{key} contains {value} twice", "Remove one of them.", *key.split("."), at)

    # Machines

    def _machines(self) -> Iterator[Machine]:
        spec = self.spec
        if self.machine_count > 2 * MAX_WORKERS:  # do not even list them
            problem = f"{self.machine_count} machines are too many: Kubernetes is tested with {MAX_WORKERS}"
            self.error(problem, _DIVIDE, "pools" if spec.pools else "nodes")
            return
        has_workers = any(entry.role == "worker" for entry in (*spec.nodes, *spec.pools))
        entries: list[tuple[Loc, NodeEntry | Pool]] = [(("nodes", at), entry) for at, entry in enumerate(spec.nodes)]
        entries += [(("pools", at), entry) for at, entry in enumerate(spec.pools)]
        for loc, entry in entries:
            taints = [CONTROL_PLANE_TAINT] if entry.role == "control-plane" and has_workers else []
            yield from self._expand(entry, loc, taints if entry.taints is None else entry.taints)

    def _expand(self, entry: NodeEntry | Pool, loc: Loc, taints: Sequence[str]) -> Iterator[Machine]:
        """Yield the machines of one entry, or nothing if they have no valid addresses."""
        spec = self.spec
        shared = self.spec.machine_network
        specific = entry.machine_network
        keys_and_effects = [(taint.partition("=")[0], taint.rpartition(":")[2]) for taint in taints]
        for at, _ in _duplicates(keys_and_effects):
            self.error(f"duplicate taint {taints[at]}", "Remove one of them.", *loc, "taints", at)
        for label in (f"{ROLE_LABEL}control-plane", f"{ROLE_LABEL}master"):  # pods and updates trust these labels
            if label in entry.labels and entry.role != "control-plane":
                problem = f"{entry.name} cannot have the label {label}: its role is {entry.role}"
                self.error(problem, "Remove the label.", *loc, "labels", label, key=True)
        subnet = specific.subnet or shared.subnet
        if subnet is None or subnet.prefixlen > 30:
            problem = f"the subnet {subnet} is too small" if subnet else f"{entry.name} has no subnet"
            self.error(problem, "Write subnet: 192.168.10.0/24 in machineNetwork.", *loc, "machineNetwork", "subnet")
            return
        netplan = netplan_rules.merged(spec, entry)
        if mistakes := list(netplan_rules.unusable(netplan)):
            self._report_netplan(mistakes, loc)
            return
        device, links = network_rules.first_device(spec, entry, netplan)
        if isinstance(entry, Pool):
            names = [f"{entry.name}-{number}" for number in range(1, entry.count + 1)]
            first = entry.first_address
            macs = entry.macs
            serials = entry.serials
            denied = False
            removed = set(entry.removed)
            if not self._check_pool(entry, loc, subnet) or not self._check_removed(entry, loc, names):
                return
        else:
            names = [entry.name]
            first = entry.address
            denied = entry.denied
            removed = set()
            macs = [entry.mac] if entry.mac else None
            serials = [entry.serial] if entry.serial else None
            self._check_host(f"{entry.name}'s address", first, subnet, *loc, "address")
        subnets = [subnet, *(extra.subnet for extra in entry.extra_networks)]
        gateway = specific.gateway
        if gateway:
            self._check_gateway(gateway, subnets, entry, *loc, "machineNetwork", "gateway")
        elif shared.gateway and subnet == shared.subnet and any(shared.gateway in network for network in subnets):
            gateway = shared.gateway
        make_network = partial(
            Network,
            device=device,
            netplan_json=json.dumps(netplan) if netplan else "",
            mtu=specific.mtu or shared.mtu,
            gateway=gateway,
            nameservers=tuple((shared.nameservers if specific.nameservers is None else specific.nameservers) or ()),
            search=tuple((shared.search if specific.search is None else specific.search) or ()),
            routes=network_rules.routes(spec, entry),
        )
        runs_etcd = entry.role == ("control-plane" if spec.kubernetes.etcd.topology == "stacked" else "etcd")
        make_node = partial(
            Node,
            role=entry.role,
            arch=entry.arch or spec.arch,
            media=(entry.media or spec.media).type,
            storage=entry.storage,
            pool=entry.name if isinstance(entry, Pool) else "",
            labels=tuple(sorted(entry.labels.items())),
            taints=tuple(taints),
            volumes=tuple(self._volumes(entry, loc)),
            runs_etcd=runs_etcd,
            kubelet_config=settings_rules.kubelet_config(spec, entry),
            system=self.machine_rules.settings(
                entry.operating_system, (*loc, "operatingSystem"), len(names), entry.role, runs_etcd=runs_etcd
            ),
            install_disk=self.machine_rules.install_disk(entry.operating_system, (*loc, "operatingSystem")),
        )
        # A control plane issues its kubelet's first certificate itself, with a library that enforces RFC 5280.
        if entry.role == "control-plane" and any(len(name) > fields.LONGEST_CERTIFIED_NAME for name in names):
            problem = f"{names[-1]} is too long for the certificate of a control plane"
            self.error(problem, f"Use at most {fields.LONGEST_CERTIFIED_NAME} characters.", *loc, "name")
        start = int(first)
        for at, name in enumerate(names):
            if name in removed:
                continue
            cards = (Link(links[0].name, macs[at]), *links[1:]) if macs and links else links
            network = make_network(links=cards, addresses=(Address(IPv4Address(start + at), subnet),))
            ipv6 = ipv6_rules.of_machine(spec, entry, at)
            node = make_node(name, network=network, ipv6=ipv6, serial=serials[at] if serials else None)
            if entry.extra_networks:
                node = network_rules.with_extra_networks(node, entry, at)
            yield Machine(node._replace(denied=True) if denied or name in self.denied else node, loc, entry)

    def _check_pool(self, pool: Pool, loc: Loc, subnet: IPv4Network) -> bool:
        """Return whether there are addresses, MAC addresses and serial numbers for every machine."""
        for key, values in (("macs", pool.macs), ("serials", pool.serials)):
            if values is not None and len(values) != pool.count:
                problem = f"the pool {pool.name} has {pool.count} machines, but {len(values)} {key}"
                self.error(problem, f"List {pool.count} {key}, in the order of the machines.", *loc, key)
                return False
        if len(f"{pool.name}-{pool.count}") > 63:
            self.error(f"{pool.name}-{pool.count} is longer than 63 characters", "Shorten the name.", *loc, "name")
        last = int(pool.first_address) + pool.count - 1
        if pool.first_address in subnet and last >= int(subnet[-1]):
            free = int(subnet[-1]) - int(pool.first_address)
            problem = (
                f"{pool.name} needs {pool.count} addresses, but {subnet} has only {free} from {pool.first_address} on"
            )
            self.error(problem, "Choose an earlier firstAddress, or widen subnet.", *loc, "firstAddress")
            return False
        return self._check_host(f"{pool.name}'s first address", pool.first_address, subnet, *loc, "firstAddress")

    def _check_removed(self, pool: Pool, loc: Loc, names: Sequence[str]) -> bool:
        """Return whether `removed` names machines of the pool once each, and leaves a machine."""
        remaining = set(names)
        for at, name in enumerate(pool.removed):
            if name not in remaining:
                remedy = f"Choose from {join_ranges(names)}, and list each name once."
                self.error(f"cannot remove {name}: the pool has no such machine", remedy, *loc, "removed", at)
                return False
            remaining.remove(name)
        if not remaining:
            self.error(f"cannot remove all machines of the pool {pool.name}", "Remove the pool.", *loc, "removed")
        return bool(remaining)

    def _check_host(self, title: str, address: IPv4Address, network: IPv4Network, *loc: str | int) -> bool:
        """Return whether a machine in this network can have this address."""
        if address in network and address not in (network[0], network[-1]):
            return True
        problem = f"{title} {address} is not a host address in {network}"
        self.error(problem, f"Use one of {network[1]} to {network[-2]}.", *loc)
        return False

    def _check_gateway(
        self, address: IPv4Address, networks: Sequence[IPv4Network], entry: NodeEntry | Pool | None, *loc: str | int
    ) -> None:
        if any(address in network for network in networks):
            self._check_shared_host("the gateway", address, networks, *loc)
        else:
            problem = f"the gateway {address} is not in {' or '.join(map(str, networks[:5]))}"
            remedy = network_rules.remedy_for_router(self.spec, entry, IPv4Network("0.0.0.0/0"), address)
            self.error(problem, remedy, *loc)

    def _check_shared_host(
        self, title: str, address: IPv4Address, networks: Sequence[IPv4Network], *loc: str | int
    ) -> None:
        """Check a gateway or virtual IP, which may be in any of a machine's networks. The first one is its subnet."""
        containing = [network for network in networks if address in network]
        if containing or len(networks) == 1:
            self._check_host(title, address, (containing or networks)[0], *loc)
        else:
            problem = f"{title} {address} is not in {' or '.join(map(str, networks[:5]))}"
            self.error(problem, "Use an address in one of these networks, or add its network to extraNetworks.", *loc)

    def _volumes(self, entry: NodeEntry | Pool, loc: Loc) -> Iterator[LocalVolume]:
        classes = self.spec.addons.storage_classes
        paths = {volume.path for volume in entry.volumes}
        for at, volume in enumerate(entry.volumes):
            storage_class = volume.storage_class or (classes[0] if len(classes) == 1 else "")
            if storage_class not in classes:
                problem = f"the volume {volume.name} needs a storageClass that is in addons.storageClasses"
                remedy = f"Write storageClass: {' or '.join(classes) or 'NAME, and add NAME to addons.storageClasses'}."
                self.error(problem, remedy, *loc, "volumes", at, "storageClass")
            if outer := paths & {str(path) for path in PurePosixPath(volume.path).parents}:
                problem = f"the volume {volume.name} is inside the volume at {min(outer)}"
                self.error(problem, "Give each volume its own path.", *loc, "volumes", at, "path")
            yield LocalVolume(volume.name, volume.path, volume.size, storage_class)
        for at, path in _duplicates([volume.path for volume in entry.volumes]):
            self.error(f"two volumes have the path {path}", "Change one of them.", *loc, "volumes", at, "path")

    def _report_netplan(self, findings: Iterable[Finding], entry: Loc) -> None:
        for finding in findings:
            self._report([finding._replace(loc=netplan_rules.origin(self.document, entry, finding.loc))])

    # Rules for all machines

    def _check_networks(self, machines: Sequence[Machine]) -> None:
        spec = self.spec
        shared = self.spec.machine_network
        pods = spec.networking.pod_subnet
        services = spec.networking.service_subnet
        networks: dict[IPv4Network, Loc] = {}
        if shared.subnet:
            networks[shared.subnet] = ("machineNetwork", "subnet")
            if shared.gateway and shared.subnet.prefixlen <= 30:
                extras = [extra.subnet for entry in (*spec.nodes, *spec.pools) for extra in entry.extra_networks]
                subnets = list(dict.fromkeys([shared.subnet, *extras]))
                self._check_gateway(shared.gateway, subnets, None, "machineNetwork", "gateway")
        for node, loc, _ in first_of_each_entry(machines):
            networks.setdefault(node.network.addresses[0].network, (*loc, "machineNetwork", "subnet"))
        for network, loc in networks.items():
            for key, reserved in free_ranges.inside(spec).items():
                if network.overlaps(reserved):
                    self.error(f"{network} overlaps {key} {reserved}", free_ranges.remedy(spec, key, network), *loc)
        if services.overlaps(pods):
            problem = f"serviceSubnet {services} overlaps podSubnet {pods}"
            self.error(problem, free_ranges.remedy(spec, "serviceSubnet", pods), "networking", "serviceSubnet")
        if not 12 <= services.prefixlen <= 28:
            problem = f"serviceSubnet must be a network from /12 to /28, got {services}"
            self.error(problem, "Write a network like 10.96.0.0/16.", "networking", "serviceSubnet")

    def _check_unique_values(self, machines: Sequence[Machine]) -> None:
        gateways = (machine.node.network.gateway for machine in first_of_each_entry(machines))
        taken: dict[Hashable, str] = {gateway: "the gateway" for gateway in gateways if gateway}
        virtual_ip = self.spec.kubernetes.virtual_ip
        if virtual_ip in taken:
            self.error(
                f"virtualIP {virtual_ip} is also the gateway", "Choose an unused address.", "kubernetes", "virtualIP"
            )
        taken[virtual_ip] = "virtualIP"
        addresses = ((address.ip, machine) for machine in machines for address in machine.node.network.addresses)
        self._check_unique("address", "address", addresses, taken)
        extra = ((net.addresses[0].ip, machine) for machine in machines for net in machine.node.extra_networks)
        site = ((machine.node.site_address.ip, machine) for machine in machines if machine.node.site_address)
        self._check_unique("address", "extraNetworks", chain(extra, site), taken)
        dual_stack = [(machine.node.ipv6, machine) for machine in machines if machine.node.ipv6]
        taken.update({ipv6.gateway: "the gateway" for ipv6, _ in dual_stack if ipv6.gateway})
        self._check_unique("address", "address6", ((ipv6.address, machine) for ipv6, machine in dual_stack), taken)
        self._check_unique("name", "name", ((machine.node.name, machine) for machine in machines))
        with_netplan = [machine for machine in machines if machine.node.network.netplan_json]
        owners = {str(address): owner for address, owner in taken.items()}
        for node, loc, _ in with_netplan:
            for value, path in netplan_rules.unique_values(node.network.netplan):
                if owners.setdefault(value, node.name) != node.name:
                    remedy = "Write the address in one node. For the IP addresses of a pool, use extraNetworks."
                    self._report_netplan(
                        [Finding(f"{owners[value]} already has the address {value}", remedy, path)], loc
                    )
        macs = ((link.mac, machine) for machine in machines for link in machine.node.network.links if link.mac)
        self._check_unique("MAC address", "mac", macs)
        serials = ((machine.node.serial, machine) for machine in machines if machine.node.serial)
        self._check_unique("serial number", "serial", serials)
        # The names of two nodes and two volumes may differ and still give the same <node>-<volume>.
        volumes = (
            (f"{machine.node.name}-{volume.name}", machine) for machine in machines for volume in machine.node.volumes
        )
        self._check_unique("PersistentVolume name", "volumes", volumes)

    def _check_unique(
        self, kind: str, key: str, values: Iterable[tuple[Hashable, Machine]], owners: dict[Hashable, str] | None = None
    ) -> None:
        """Report values that two machines have.

        Args:
            owners: Values that are taken already, and what has them.
        """
        owners = owners or {}
        for value, machine in values:
            if value in owners:
                where = schema.POOL_KEYS.get(key, key) if isinstance(machine.entry, Pool) else key
                problem = f"{owners[value]} already has the {kind} {value}"
                self.error(problem, f"Give each machine its own {kind}.", *machine.loc, where)
            owners[value] = machine.node.name

    def _check_roles(self, machines: Sequence[Machine]) -> None:
        spec = self.spec
        if not machines:
            self.error("the cluster has no machines", "Add nodes:, with at least one control-plane.", "nodes")
            return
        planes, etcd, balancers, workers = (
            [machine for machine in machines if machine.node.role == role]
            for role in ("control-plane", "etcd", "load-balancer", "worker")
        )
        if not planes:
            self.error("no machine has the role control-plane", "Give it to one, three or five machines.", "nodes")
        if spec.kubernetes.etcd.topology == "external" and not etcd:
            problem = "etcd is external, but no machine has the role etcd"
            self.error(problem, "Add one, three or five machines with this role.", "kubernetes", "etcd", "topology")
        for machine in first_of_each_entry([*etcd, *balancers]):
            if machine.node.role == "etcd":
                setting = "kubernetes.etcd.topology: external"
                is_set = spec.kubernetes.etcd.topology == "external"
            else:
                setting = "kubernetes.loadBalancer: nodes"
                is_set = spec.kubernetes.load_balancer == "nodes"
            if not is_set:
                problem = f"{machine.entry.name} has the role {machine.node.role}, which needs {setting}"
                self.error(problem, f"Add {setting}, or change the role.", *machine.loc, "role")
            values = dict(machine.entry)
            for key in ("labels", "taints", "volumes", "storage", "denied"):
                if values.get(key):
                    role = machine.node.role
                    problem = f"{machine.entry.name} cannot have {key}: machines with the role {role} have no kubelet"
                    self.error(problem, "Remove it.", *machine.loc, key, key=True)
        members = planes if spec.kubernetes.etcd.topology == "stacked" else etcd
        count = len(members)
        if count > MAX_ETCD:
            problem = f"{count} etcd members are too many: each write waits for {count // 2 + 1} of them"
            self.error(problem, f"Use 1, 3, 5 or {MAX_ETCD} members.", *members[-1].loc)
        elif count and count % 2 == 0:
            self.warn(
                Kind.LOW_REDUNDANCY,
                "even-etcd",
                f"{count} etcd members tolerate no more failures than {count - 1}: use an odd number",
            )
        if count == 1:
            self.warn(Kind.LOW_REDUNDANCY, "etcd", "one etcd member: the cluster fails when that machine fails")
        if len(planes) == 1 and spec.kubernetes.etcd.topology == "external":
            self.warn(Kind.LOW_REDUNDANCY, "control-plane", "one control plane: the API fails when that machine fails")
        tainted = CONTROL_PLANE_TAINT.partition("=")[0]
        schedulable = [
            machine
            for machine in [*planes, *workers]
            if not any(taint.startswith(tainted) for taint in machine.node.taints)
        ]
        if len(schedulable) > MAX_WORKERS:
            problem = f"{len(schedulable)} machines run workloads, but Kubernetes is tested with {MAX_WORKERS}"
            self.error(problem, _DIVIDE, *schedulable[MAX_WORKERS].loc)
        self._check_load_balancer(planes, balancers)

    def _check_load_balancer(self, planes: Sequence[Machine], balancers: Sequence[Machine]) -> None:
        spec = self.spec.kubernetes
        loc = ("kubernetes", "loadBalancer")
        virtual_ip = spec.virtual_ip
        if spec.load_balancer == "nodes" and not balancers:
            problem = "loadBalancer is nodes, but no machine has the role load-balancer"
            self.error(problem, "Add two machines with this role, or write loadBalancer: local.", *loc)
        elif spec.load_balancer == "nodes" and not virtual_ip:
            problem = "loadBalancer: nodes needs virtualIP, an address that the load balancers share"
            self.error(problem, "Add kubernetes.virtualIP: with an unused address of their network.", *loc)
        elif spec.load_balancer == "nodes" and len(balancers) == 1:
            self.warn(
                Kind.LOW_REDUNDANCY, "load-balancer", "one load balancer: workers lose the API when that machine fails"
            )
        if spec.load_balancer == "external":
            if not spec.control_plane_endpoint:
                problem = "loadBalancer: external needs controlPlaneEndpoint, the address of your load balancer"
                self.error(problem, "Add kubernetes.controlPlaneEndpoint: host:6443.", *loc)
            if virtual_ip:
                problem = "virtualIP has no effect with loadBalancer: external"
                self.error(problem, "Remove it: controlPlaneEndpoint has the address.", "kubernetes", "virtualIP")
        elif virtual_ip:
            for machine in first_of_each_entry(balancers if spec.load_balancer == "nodes" else planes):
                networks = [machine.node.network.addresses[0].network]
                if spec.load_balancer == "local":  # otherwise the workers need the address, wherever the cluster is
                    networks += [extra.subnet for extra in machine.entry.extra_networks]
                self._check_shared_host("virtualIP", virtual_ip, networks, "kubernetes", "virtualIP")

    def _check_names(self, machines: Sequence[Machine]) -> None:
        """Check the lists that name machines, or that must not."""
        names = {machine.node.name for machine in machines}
        kubelets = dict.fromkeys(machine.node.name for machine in machines if machine.node.runs_kubelet)
        if unknown := [name for name in self.spec.access.denied if name not in kubelets]:
            close = difflib.get_close_matches(unknown[0], kubelets, n=1)
            remedy = f"Did you mean {close[0]}?" if close else f"Use one of {join_ranges([*kubelets])}."
            if any(unknown[0] in pool.removed for pool in self.spec.pools):
                remedy = f"Take {unknown[0]} out of denied: the cluster refuses a removed machine too."
            problem = f"denied contains {join_ranges(unknown)}, but no control plane or worker has that name"
            self.error(problem, remedy, "access", "denied", self.spec.access.denied.index(unknown[0]))
        for at, name in enumerate(self.spec.access.cluster_admins):
            # `doit rekey NAME` must mean one of them.
            if name in names and self.document.contains("access", "clusterAdmins"):
                problem = f"{name} is both an administrator and a machine"
                self.error(problem, "Choose another name for the administrator.", "access", "clusterAdmins", at)

    def _check_sizes(self, nodes: int) -> None:
        """Check that the pod network has room for every node, and that each node has room for its pods."""
        spec = self.spec
        pods = self.spec.networking.pod_subnet
        mask = self.spec.networking.node_cidr_mask_size
        parts = int(2 ** (mask - pods.prefixlen))  # 0 if the pod network is smaller than the part of one node
        if parts > 2**16:
            problem = f"podSubnet {pods} has more than the 65,536 networks of /{mask} that Kubernetes can handle"
            self.error(problem, f"Use /{mask - 16} or narrower.", "networking", "podSubnet")
        if nodes > parts:
            problem = f"podSubnet {pods} has {parts} networks of /{mask}, but each of the {nodes} nodes needs one"
            remedy = f"Use /{sizing.pod_prefix(nodes, mask)} or wider, or a larger nodeCIDRMaskSize."
            self.error(problem, remedy, "networking", "podSubnet")
        room = 2 ** (32 - mask) - RESERVED_PER_NODE
        if spec.kubelet.max_pods > room:
            is_explicit = self.document.contains("kubelet", "maxPods")
            where = ("kubelet", "maxPods") if is_explicit else ("networking", "nodeCIDRMaskSize")
            problem = f"a node has room for {room} pods in its /{mask}, but maxPods is {spec.kubelet.max_pods}"
            self.error(problem, "Lower kubelet.maxPods or networking.nodeCIDRMaskSize.", *where)

    def _add_warnings(self, nodes: int) -> None:
        """Warn of what most clusters need, and of sizes that Kubernetes is not tested with."""
        spec = self.spec
        max_pods = spec.kubelet.max_pods
        total = nodes * max_pods
        if self.machine_count > 1 and not spec.machine_network.ntp:
            problem = (
                "no time server. The control planes keep their clocks in sync with each other, but not with real time"
            )
            self.warn(Kind.NO_TIME_SERVER, "", f"{problem}. Add ntp: [ADDRESS] to machineNetwork.", "machineNetwork")
        if max_pods > TESTED_PODS_PER_NODE:
            problem = f"kubelet.maxPods is {max_pods}: Kubernetes is tested with {TESTED_PODS_PER_NODE}"
            self.warn(Kind.CLUSTER_SIZE, "pods-per-node", problem)
        if total > sizing.TESTED_PODS:
            tested = f"{sizing.TESTED_PODS:,} pods and {TESTED_CONTAINERS:,} containers"
            self.warn(
                Kind.CLUSTER_SIZE,
                "total-pods",
                f"{nodes} nodes have room for {total:,} pods: Kubernetes is tested with {tested}",
            )
        if spec.networking.pod_network == "flannel" and nodes > FLANNEL_NODES:
            events = sizing.watch_events(nodes)
            megabytes = sizing.watch_bytes(nodes) / 1e6
            self.warn(
                Kind.CLUSTER_SIZE,
                "flannel-load",
                f"flannel on {nodes} nodes: each node watches all others, and has a route and a neighbour for each."
                f" While nothing changes, the API servers send {events:,.0f} events a second for this, or"
                f" {megabytes:,.0f} MB/s. To avoid it, write networking.podNetwork: none and install another pod"
                " network with extraObjects (recipes/docs/sizing.md)",
            )

    # Files and registries

    def _registry(self, entry: RegistryEntry, loc: Loc) -> Registry:
        ca = self._registry_ca(entry.ca, (*loc, "ca")) if entry.ca else ""
        password = self._password_file(entry, entry.host, loc)
        self._check_login(entry, loc)
        if password:
            self._check_mirrors(entry, loc)
        if password and entry.machines_pull is None:
            remedy = (
                "If only the build host needs this login, move the entry to downloads.hosts. Otherwise add "
                "machinesPull: missing, or machinesPull: all to leave this registry's images out of the artifacts."
            )
            self.error(f"every node would get the password for {entry.host}", remedy, *loc, "passwordFile")
        return Registry(entry.host, tuple(entry.mirrors), ca, entry.username, password, entry.machines_pull == "all")

    def _registry_ca(self, name: str, loc: Loc) -> str:
        """Return only the certificates of a file. It may also contain a key, or be a supplier's link to a secret."""
        if path := self._file(name, *loc):
            try:
                return certificate_files.as_pem(certificate_files.certificates(path)).decode()
            except BakeError as error:
                self._report([Finding.of(error, loc)])
        return ""

    def _password_file(self, entry: RegistryEntry | schema.BackupTargetEntry, host: str, loc: Loc) -> Path | None:
        if not entry.password_file:
            return None
        setting = f"{'registries' if isinstance(entry, RegistryEntry) else 'backupTarget'}, {host}"
        secret = f"the password for {host}"
        password = self._secret_file(setting, entry.password_file, *loc, "passwordFile", secret=secret)
        self._check_password_links(entry.password_file, loc)
        if password:
            with self._reading():
                text_files.read_password(password, "the password")
        return password

    def _check_password_links(self, text: str | None, loc: Loc) -> None:
        """Refuse a link with which a supplier's token file would send another secret to the supplier's server."""
        if text and self._resolve(text, *loc, "passwordFile").exists():
            self._check_links(text, *loc, "passwordFile")

    def _backup_target(self) -> BackupTarget | None:
        entry = self.spec.kubernetes.etcd.backup_target
        if entry is None:
            return None
        loc = backup_mount.LOC
        keys = entry.model_fields_set
        if keys and (keys <= {"disk", "path"} or keys <= {"nfs", "path"}):
            return BackupTarget(entry.path, disk=entry.disk, nfs=entry.nfs)
        if keys & {"disk", "nfs", "path"} or not (entry.url and entry.username and entry.password_file):
            remedy = "For S3, set url, username and passwordFile. For a file system, set only disk, or only nfs."
            self.error("backupTarget must be either a bucket with a login, or one file system", remedy, *loc, key=True)
        elif not re.fullmatch(r"(/\w[\w.-]*)+/?", urlsplit(entry.url).path):
            remedy = "Write https://HOST/BUCKET or https://HOST/BUCKET/PREFIX, with letters, digits and ._- only."
            self.error(f"{entry.url} does not name a bucket", remedy, *loc, "url")
        password = self._password_file(entry, urlsplit(entry.url or "").netloc, loc)
        return BackupTarget(None, entry.url, entry.region, entry.username, password)

    def _download_hosts(self) -> Iterator[DownloadHost]:
        """Yield the entries of downloads.hosts. Their files may be missing, as on a build host inside the air gap."""
        for at, entry in enumerate(self.spec.downloads.hosts):
            loc = ("downloads", "hosts", at)
            self._check_login(entry, loc)
            if entry.mirror and (entry.ca or entry.username):
                problem = f"cannot use a CA or login for {entry.host}: the build host contacts only its mirror"
                remedy = f"Move the mirror's CA and login to an entry with host: {urlsplit(entry.mirror).netloc}."
                self.error(problem, remedy, *loc, "mirror")
            ca = self._resolve(entry.ca, *loc, "ca") if entry.ca else None
            host = server_of(entry.host.removesuffix(":443"))
            password = None
            if entry.password_file:
                named = self._named(f"downloads.hosts, {host}", entry.password_file, (*loc, "passwordFile"))
                self.named_files.append(named._replace(secret=f"the password for {host}"))
                password = named.path
            self._check_password_links(entry.password_file, loc)
            yield DownloadHost(host, self.document.place(*loc), entry.mirror, ca, entry.username, password)

    def _check_login(self, entry: RegistryEntry | schema.DownloadHostEntry, loc: Loc) -> None:
        if bool(entry.username) != bool(entry.password_file):
            present, missing = ("username", "passwordFile") if entry.username else ("passwordFile", "username")
            self.error(f"{present} needs {missing}", f"Add {missing}:, or remove {present}.", *loc, present)

    def _check_mirrors(self, entry: RegistryEntry, loc: Loc) -> None:
        """Refuse mirrors that may not have the registry's password.

        The kubelet gives the password to containerd without a server's name, and containerd sends it to each mirror
        that asks for one.
        """
        account = (entry.username, entry.password_file)
        permitted = {other.host for other in self.spec.registries if (other.username, other.password_file) == account}
        for at, mirror in enumerate(entry.mirrors):
            url = urlsplit(mirror)
            if url.scheme == "http":
                problem = f"the machines would send the password for {entry.host} unencrypted to {mirror}"
                self.error(problem, "Use an https:// mirror, or remove username and passwordFile.", *loc, "mirrors", at)
            elif url.netloc.lower() not in permitted:
                problem = f"the machines would send the password for {entry.host} to the mirror {url.netloc} too"
                remedy = "Remove the mirror. Or add its host to registries, with the same username and passwordFile."
                self.error(problem, remedy, *loc, "mirrors", at)

    def _images(self) -> dict[str, Any]:
        files = image_rules.Files(self._resolve, self._file, self._check_links, self._public_key)
        rules = image_rules.ImageRules(self.spec, self.document, files)
        for error in rules.errors:
            self.errors.setdefault((error.where, error.remedy), error)
        self.warnings += rules.warnings
        return rules.settings()

    def _public_key(self, name: str, *loc: str | int) -> bytes | None:
        """Return the key (DER) that signedBy names, or report an error."""
        if path := self._file(name, *loc):
            try:
                return signing_keys.read(path)
            except fields.Malformed as error:
                self.error(f"cannot use {name}: {error.problem}", error.remedy, *loc)
        return None

    def _manifests(self) -> Iterator[ManifestFile]:
        for at, entry in enumerate(self.spec.extra_objects):
            loc = ("extraObjects", at, "path")
            self._check_links(entry.path, *loc)
            names = [entry.path]
            folder = self._resolve(entry.path, *loc)
            setting = f"extraObjects, namespace {entry.namespace}" if entry.namespace else "extraObjects"
            stored = self._stored_in(entry.path, loc)
            if is_folder := bool(stored) or folder.is_dir():
                try:
                    files, warnings = manifests_in(folder, self.document.file, stored)
                except fields.Malformed as error:
                    self.error(f"cannot use the directory {entry.path}: {error.problem}", error.remedy, *loc)
                    continue
                self.warnings += warnings
                names = [str(entry.path / file.relative_to(folder)) for file in files]
            for name in names:
                if path := self._secret_file(setting, name, *loc, is_in_directory=is_folder):
                    yield ManifestFile(path, entry.namespace, tuple(entry.ignore_images))

    def _stored_in(self, text: str, loc: Loc) -> list[Path]:
        """Return the manifests that the secret store has below a directory, which may be missing."""
        folder = self._resolve(text, *loc)
        top = Path(self._name(text, loc))
        files = {} if folder.is_file() else self._stored(text, loc, is_needed=not has_manifest(folder))
        names = {Path(name) for name in files for setting in files[name].settings if setting.startswith("extraObjects")}
        return [folder / name.relative_to(top) for name in names if top in name.parents]

    def _charts(self) -> Iterator[HelmChart]:
        findings = list(chart_rules.findings(self.spec))
        self._report(findings)
        for at, entry in enumerate(() if findings else self.spec.helm_charts):
            loc = ("helmCharts", at)
            file = self._local_chart(entry.chart, *loc, "chart") if chart_rules.is_file(entry) else None
            setting = f"helmCharts, {entry.namespace}/{entry.name}"
            values = tuple(self._values_files(setting, entry.values_file, *loc, "valuesFile"))
            where = self.document.place(*loc)
            source = (file, entry.repo, entry.version)
            signer = self._public_key(entry.signed_by, *loc, "signedBy") if entry.signed_by else None
            yield HelmChart(
                entry.name,
                entry.namespace,
                entry.chart,
                where,
                *source,
                values,
                tuple(entry.ignore_images),
                entry.wait,
                signer=signer,
                skipped_crds=tuple(entry.skip_crds),
            )

    def _local_chart(self, text: str, *loc: str | int) -> Path | None:
        self._check_links(text, *loc)
        if text.endswith((".tgz", ".tar.gz")):
            return self._file(text, *loc)
        folder = self._resolve(text, *loc)
        if not (folder / "Chart.yaml").is_file():
            remedy = "Correct the path. For a chart in a repository, add repo: and version:."
            self.error(f"{text} is neither a packaged chart (.tgz) nor a directory with Chart.yaml", remedy, *loc)
        elif self.document.file.resolve().is_relative_to(folder.resolve()):  # the secret store would be packed
            self.error(f"the chart {text} contains the cluster file", "Move the chart into its own directory.", *loc)
        return folder

    def _values_files(self, setting: str, names: Sequence[str], *loc: str | int) -> Iterator[Path]:
        for at, name in enumerate(names):
            self._check_links(name, *loc, at)
            if path := self._secret_file(setting, name, *loc, at):
                with self._reading():
                    if line := chart_rules.line_of_sops(text_files.read(path, "the values file")):
                        problem = f"cannot use {name}: SOPS has encrypted it (line {line}), and Helm does not decrypt"
                        remedy = "Write the output of `sops decrypt` to a file that git ignores, and name that file."
                        self.error(problem, remedy, *loc, at)
                yield path

    @contextmanager
    def _reading(self) -> Iterator[None]:
        """Report the error of a block that reads another file. The error has its place in that file."""
        try:
            yield
        except BakeError as error:
            self.errors.setdefault((error.where, error.remedy or ""), error)

    def _check_links(self, text: str, *loc: str | int) -> bool:
        """Refuse a path that a supplier may have redirected, such as sample values that link to another release's."""
        if link := links.first_leaving(self._resolve(text, *loc), self._resolve(".", *loc)):
            problem = f"cannot use {text}: {link} is a link that is broken or leaves its directory"
            self.error(problem, "If you mean the link's target, write the target's path here.", *loc)
        return link is None

    def _secret_file(
        self, setting: str, text: str, *loc: str | int, secret: str = "", is_in_directory: bool = False
    ) -> Path | None:
        """Return a file as _file() does, but also look in the secret store. The other arguments are NamedFile's."""
        if self.skips_secrets:
            return None
        named = self._named(setting, text, loc, is_needed=True)
        self.named_files.append(named._replace(secret=secret, is_in_directory=is_in_directory))
        if isinstance(named.path, StoredPath):
            return named.path
        other = None if named.path.exists() else self._stored(text, loc, is_needed=True).get(named.name)
        if other and other.settings:
            if is_in_directory:
                return None  # stored_files.check() stops a build
            problem = f"cannot read {text}: the secret store has this file only for {' and '.join(other.settings)}"
            remedy = f"Undo your change, run `doit reveal {os.path.relpath(named.path)}`, and repeat the change."
            self.error(problem, remedy, *loc)
            return None
        return self._file(text, *loc)

    def _named(self, setting: str, text: str, loc: Loc, *, is_needed: bool = False) -> NamedFile:
        """Return a file of this host, or else the copy that this setting has stored, or else a missing file."""
        name = self._name(text, loc)
        path = self._resolve(text, *loc)
        stored = None if path.exists() else self._stored(text, loc, is_needed=is_needed).get(name)
        return NamedFile(setting, name, StoredPath(path, stored) if stored and setting in stored.settings else path)

    def _name(self, text: str, loc: Loc) -> str:
        folder = os.path.relpath(self.document.place(*loc).file.parent, self.document.file.parent)
        return os.path.normpath(Path(folder, text))

    def _stored(self, text: str, loc: Loc, *, is_needed: bool) -> Mapping[str, StoredFile]:
        """Return the secret store's files. Raise BakeErrors if the store does not open, and `text` is needed."""
        try:
            return self.stored(are_needed=is_needed) if self.stored else {}
        except BakeError as error:
            problem = f"cannot read {text}: there is no such file"
            remedy = "Correct the path. If the secret store keeps this file, correct the next error instead."
            raise BakeErrors([BakeError(problem, where=self.document.place(*loc), remedy=remedy), error]) from error

    def _file(self, text: str, *loc: str | int) -> Path | None:
        """Return the absolute path of a file that the cluster file names, or None after an error."""
        path = self._resolve(text, *loc)
        try:
            if S_ISREG(path.stat().st_mode):
                path.open("rb").close()
                return path
            reason = "it is not a regular file"
        except FileNotFoundError, NotADirectoryError:
            reason = "there is no such file"
        except (OSError, ValueError) as error:
            reason = getattr(error, "strerror", None) or str(error)
        remedy = "Specify the path of a readable file, relative to this file."
        self.error(f"cannot read {text}: {reason}", remedy, *loc)
        return None

    def _resolve(self, text: str, *loc: str | int) -> Path:
        """Return the absolute path for a text at loc. It is relative to the file that has the text: site or base."""
        folder = self.document.place(*loc).file.parent
        path = folder / text
        if self.fallback and not os.path.lexists(path):
            path = self.fallback / os.path.relpath(folder, self.document.file.parent) / text
        return Path(os.path.abspath(path))  # noqa: PTH100 (a link stays a link)


def _duplicates[T](values: Iterable[T]) -> Iterator[tuple[int, T]]:
    """Yield the index and value of every repetition."""
    seen = set()
    for at, value in enumerate(values):
        if value in seen:
            yield at, value
        seen.add(value)
