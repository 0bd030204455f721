"""Collect the facts of a build, which the history records. protocol/updates/facts.py describes their form."""

import json
from collections.abc import Callable, Iterator
from dataclasses import MISSING, asdict, fields, replace
from functools import cache, partial
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network

from nodebake.builder.artifacts import node as node_recipe
from nodebake.builder.artifacts import payload as payload_recipe
from nodebake.builder.artifacts.operating_system.image import OsImage
from nodebake.builder.artifacts.payload import NOT_BUILT
from nodebake.builder.checks.objects.named_images import provided_by
from nodebake.builder.credentials import fingerprints
from nodebake.builder.credentials.store import Token
from nodebake.builder.formats import helm
from nodebake.builder.model import distribution
from nodebake.builder.model.cluster import Address, Cluster, Endpoint, Link, Network, Node, NodeIpv6
from nodebake.builder.model.history import blob_id
from nodebake.builder.report import components
from nodebake.builder.report.machines import grouped
from nodebake.builder.site import certificate_dates, inputs, iso_renewal
from nodebake.builder.site.context import Build
from nodebake.builder.sources import records
from nodebake.builder.sources.charts import pinned_digest
from nodebake.builder.sources.debian.versions import debian_versions
from nodebake.protocol.updates.facts import DENIED, LOGINS, NODEBAKE, PRIVATE, REQUESTED, Facts, Topic, login_ids
from nodebake.protocol.versions import NODEBAKE_VERSION

# Topics that are not shown
SOFTWARE = "software"  # "ROLE-ARCH" -> digest of the payload, and "os-ARCH" -> version of the operating system
BLOBS = "blobs"  # blob_id() -> the holders from _held_blobs(), separated by spaces
_SHARED_FILES = "shared node files"  # _kind() -> keyed digest
# These fields of Cluster are described separately.
_NOT_SETTINGS = ("released", "nodes", "settings", "admins", "users", "console_password", "image_origins")
_COMPONENT_TOPICS = {
    components.Category.PROGRAM: Topic.PROGRAMS,
    components.Category.IMAGE: Topic.IMAGES,
    components.Category.ARTIFACT: Topic.ARTIFACTS,
}
Conceal = Callable[[object], str]


def declared(build: Build) -> Facts:
    """Return the facts that follow from the site's files and the secret store, and need no download."""
    cluster = build.cluster
    conceal = partial(_conceal, build)
    before = build.ownership.history().facts
    return {
        Topic.MACHINES: _machines(cluster, cache(conceal)),
        Topic.ADDRESSES: {node.name: _addresses(node) for node in cluster.nodes},
        Topic.ADMINISTRATORS: dict.fromkeys(cluster.admins, ""),
        **_logins(build, conceal),
        **fingerprints.of(cluster, build.newest_secrets),
        **certificate_dates.facts(cluster, build.newest_secrets),
        Topic.SETTINGS: _settings(inputs.portable_cluster(build), conceal, before),
        Topic.CONTENTS: {name: conceal(value) for name, value in inputs.contents(build).items()},
        Topic.CHARTS: {
            chart.title: f"{chart.version or ''} {'' if chart.is_awaited else 'wait: false'}".strip()
            + conceal((pinned_digest(chart, build.host), helm.values(chart), *chart.skipped_crds))
            for chart in cluster.helm_charts
        },
    }


def built(build: Build) -> Facts:
    """Return the other facts. All payloads and operating systems must be built before."""
    nodebake = {"nodebake": NODEBAKE_VERSION}
    facts: dict[str, dict[str, str]] = {
        SOFTWARE: inputs.software(build),
        BLOBS: _holders(build),
        _SHARED_FILES: _shared_files(build),
        iso_renewal.TOPIC: iso_renewal.digests(build),
        Topic.PACKAGES: debian_versions(build.host.choices, build.host.site),
        PRIVATE: dict.fromkeys(_private_images(build), ""),
        REQUESTED: dict.fromkeys(build.cluster.extra_packages, ""),
        Topic.PROGRAMS: dict(nodebake),
        NODEBAKE: nodebake,
    }
    for (category, name), variants in grouped(contents(build), lambda item: (item.category, item.name)).items():
        if topic := _COMPONENT_TOPICS.get(category):
            versions = {component.version or component.source for component in variants}
            facts.setdefault(topic, {})[name] = ", ".join(sorted(versions))
    return facts


def contents(build: Build) -> list[components.Component]:
    """Return the components in the bills of materials of the payloads and operating systems that are built.

    Raises:
        BakeError: A bill of materials has changed since.
    """
    paths = {build.paths.payload_sbom(*kind) for kind in build.cluster.payloads}
    if build.cluster.has_os_image:
        paths |= {build.paths.os_sbom(arch) for _, arch in build.cluster.payloads}
    verified = [records.verified(path, build.record_digests) for path in paths if path.exists()]
    return components.collect([json.loads(path.read_bytes()) for path in verified], build.cluster.helm_charts)


def of_machine(node: Node) -> list[tuple[str, str]]:
    """Return (topic, name) of the facts that decide the node files of a worker or a load balancer."""
    by_name = [(topic, node.name) for topic in (Topic.MACHINES, Topic.ADDRESSES, Topic.CREDENTIALS)]
    return [*by_name, (_SHARED_FILES, _kind(node)), (SOFTWARE, f"{node.role}-{node.arch}")]


def _logins(build: Build, conceal: Conceal) -> Facts:
    """Return Topic.USERS and LOGINS. The console password counts as the user root."""
    cluster = build.cluster
    users = {user.name: conceal(user) for user in cluster.users}
    logins = {
        login_id: user.name
        for user in cluster.users
        for login_id in login_ids(user.name, user.ssh_authorized_keys, user.password_hash)
    }
    if cluster.has_console_password:
        is_generated = cluster.generates_console_passwords
        digest = conceal(dict(build.newest_secrets.new_console_passwords) if is_generated else cluster.console_password)
        users["root"] = f"{'generated' if is_generated else 'your'} console password{digest}"
        logins[digest.strip()] = "root"  # machines take users without any logins for unknown, and would remove none
    return {Topic.USERS: users, LOGINS: logins}


def _private_images(build: Build) -> list[str]:
    """Return the names that a rollback must not make public."""
    obtained = [arch for arch in build.cluster.node_architectures if build.paths.record("images", arch).exists()]
    images = [image for arch in obtained for image in records.read_images(build.record("images", arch))]
    names = provided_by([image for image in images if image.origin.source == "operator"])
    return sorted(names - provided_by([image for image in images if image.is_public]))


def _holders(build: Build) -> dict[str, str]:
    holders: dict[str, set[str]] = {}
    for holder, digests in _held_blobs(build):
        for digest in digests:
            holders.setdefault(blob_id(digest), set()).add(holder)
    return {name: " ".join(sorted(names)) for name, names in holders.items()}


def _held_blobs(build: Build) -> Iterator[tuple[str, list[str]]]:
    """Yield each holder of blobs with their digests. A bundle carries every blob that has got a new holder.

    Control planes hold the blobs of thin media. Each version of the operating system is a holder of its own, because a
    machine needs all files to fill a slot.
    """
    cluster = build.cluster
    served = distribution.served_payloads(cluster)
    for kind in {(node.role, node.arch) for node in cluster.nodes if not node.denied}:  # as in a bundle
        if (record := build.paths.payload_record(*kind)).exists():
            digests = [part.digest for part in payload_recipe.read(record, build.host.cache).payload.parts]
            yield record.stem, digests
            if record.stem in served:
                yield "thin-media", digests
    for arch in {arch for _, arch in cluster.payloads if cluster.has_os_image}:
        if (record := build.paths.record("os", arch)).exists():
            system = OsImage.from_record(records.read_fetched(record))
            yield f"os-{system.version}", [file.sha256 for file in system.files.values()]


def _conceal(build: Build, value: object) -> str:
    return "\t" + inputs.keyed_digest(build, {"value": value})[:16]


def _addresses(node: Node) -> str:
    return " ".join(str(address) for address in (*node.network.addresses, node.ipv6) if address)


def _machines(cluster: Cluster, conceal: Conceal) -> dict[str, str]:
    """Describe each machine with its role, its taints and a digest of its other settings."""
    machines = {}
    for node in cluster.nodes:
        # The machines of a pool differ only in name and addresses, so they share one digest and one line.
        rest = node._replace(name="", network=node.network._replace(addresses=()))
        # Topic.ADDRESSES has the IPv6 settings. A newer release's setting is not a change until the site uses it.
        omitted = ("ipv6",) if node.site_address else ("ipv6", "site_address")
        digest = conceal(tuple(value for name, value in rest._asdict().items() if name not in omitted))
        machines[node.name] = f"{node.role_and_taints}{DENIED if node.denied else ''}{digest}"
    return machines


def _settings(cluster: Cluster, conceal: Conceal, before: Facts) -> dict[str, str]:
    """Show single values. Lists, mappings and URLs may have secrets, such as flags or a login."""
    settings = {
        f"{name.replace('_', ' ')} settings": conceal(value) for name, value in asdict(cluster.settings).items()
    }
    for field in fields(cluster):
        if field.name in _NOT_SETTINGS:
            continue
        value = getattr(cluster, field.name)
        name = field.name.replace("_", " ")
        default = field.default if field.default_factory is MISSING else field.default_factory()
        if Topic.SETTINGS in before and name not in before[Topic.SETTINGS] and value == default:
            continue  # a newer release's setting is not a change until the site uses it
        if isinstance(value, bool | None):
            settings[name] = str(value).lower()
        elif isinstance(value, str | int | IPv4Address | IPv4Network | Endpoint) and "://" not in str(value):
            settings[name] = str(value)
        else:
            settings[name] = conceal(value)
    return settings


def _kind(node: Node) -> str:
    return f"worker {node.arch} {node.media}" if node.role == "worker" else node.name


def _shared_files(build: Build) -> dict[str, str]:
    """Render each load balancer, and one example of each kind of worker. Rendering all workers would take a minute."""
    kinds = {_kind(node): node for node in build.cluster.nodes if not node.has_generation}
    return {kind: _conceal(build, _example_files(build, node)) for kind, node in kinds.items()}


def _example_files(build: Build, node: Node) -> object:
    cluster = build.cluster
    secrets = build.newest_secrets
    if node.role == "worker":
        address = Address(IPv4Address("192.0.2.1"), IPv4Network("192.0.2.0/24"))  # RFC 5737
        node = Node("example", node.role, node.arch, Network((Link("eth0"),), (address,)), node.media)
        if cluster.ipv6:
            node = node._replace(ipv6=NodeIpv6(IPv6Address("2001:db8::1"), IPv6Network("2001:db8::/64")))  # RFC 3849
        secrets = replace(secrets, tokens={node.name: Token("", "")}, new_console_passwords={}, later={})
    fetch = distribution.fetch(cluster, node, size=1)
    view = replace(cluster.payload_view, bake_ssh_host_keys=False)
    files = node_recipe.settings(cluster, node.role, node_recipe.any_images())
    files += node_recipe.own_files(view, node, secrets, NOT_BUILT, fetch=fetch)
    return [(file.path, file.data, file.link) for file in files], cluster.bake_ssh_host_keys
