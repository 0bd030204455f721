"""Decide which machines need a new ISO with an update.

A machine from an old ISO catches up with the cluster, or takes a bundle when its site is restored. So the ISO has to be
right only about what the machine needs until then. The history records a digest of these inputs for each machine.
A thin seed, together with the boot.iso and payloads.iso of its build, counts as one ISO.
"""

from dataclasses import replace
from datetime import datetime
from functools import cache

from nodebake.builder.clusterfile.backup_mount import units_of_path
from nodebake.builder.credentials.registry_login import credentials
from nodebake.builder.credentials.store import Life
from nodebake.builder.model.cluster import Cluster, Node
from nodebake.builder.model.history import History
from nodebake.builder.model.machine import MachineSettings
from nodebake.builder.site import inputs
from nodebake.builder.site.context import Build
from nodebake.builder.site.fingerprint import digest
from nodebake.builder.sources.components import versions_of
from nodebake.builder.sources.debian.versions import debian_versions
from nodebake.protocol.updates.facts import Topic
from nodebake.protocol.versions import NODEBAKE_VERSION, minor

TOPIC = "ISO inputs"  # machine -> keyed digest


def machines(cluster: Cluster, history: History) -> list[Node]:
    """Return the machines that are new, or whose ISO from the history's base may no longer work.

    Like a bundle, the result covers all generations after the base, because their media may never have been carried.
    """
    base = history.base.newest.number if history.is_base_known and history.parent.records else 0
    topics = (TOPIC, Topic.ADDRESSES, Topic.CREDENTIALS, Topic.KEYS)
    return [
        node
        for node in cluster.nodes
        if not node.denied and history.last_change([(topic, node.name) for topic in topics]).generation.number > base
    ]


def digests(build: Build) -> dict[str, str]:
    """Return the facts of TOPIC. The machines of a pool share one digest, and so one line of the history."""
    secrets = build.newest_secrets
    cluster = build.cluster
    return {
        node.name: _digest(build, _before_catch_up(cluster, node), secrets.life(node.name), secrets.issued(node.name))
        for node in cluster.nodes
    }


def _is_self_contained(cluster: Cluster, node: Node) -> bool:
    """Return whether a machine has a site address, but catches up without the site's network and servers."""
    if node.site_address is None or cluster.load_balancer == "external":
        return False
    if node.media == "thin" and cluster.payload_server:
        return False
    subnet = node.network.addresses[0].network
    return all(other.address in subnet for other in cluster.payload_view.nodes)


def _before_catch_up(cluster: Cluster, node: Node) -> Node:
    """Remove what other topics have, and what matters only after the machine has caught up or found the backups."""
    target = cluster.backup_target if node.has_generation else None
    if _is_self_contained(cluster, node) and not (target and target.host):
        network = node.network._replace(gateway=None, nameservers=(), search=(), routes=())
        node = node._replace(network=network, site_address=None)
    system = node.system or MachineSettings()
    mounts = units_of_path(target.path) if target and target.path else ()
    files = tuple(file for unit in mounts for file in system.files_of(unit))
    system = replace(system, files=files, sysctls=(), units=tuple(unit for unit in mounts if unit in system.units))
    node = node._replace(name="", network=node.network._replace(addresses=()), ipv6=None, system=system)
    return node._replace(labels=(), taints=(), storage=None, volumes=(), kubelet_config="")


@cache
def _digest(build: Build, node: Node, life: Life, issued: datetime) -> str:
    cluster = build.cluster
    parts = {"node": node, "life": life, "cluster": _common(build), "passphrase": cluster.needs_passphrase(node)}
    if node.role != "worker":  # no machine may skip a key rotation. For a worker, new CAs come with a new token
        parts["keys"] = (build.newest_secrets.keys.number, cluster.validity)
    if node.has_generation:  # to restore a site, an operator logs in, and these machines find each other
        parts["users"] = (cluster.users, cluster.console_password)
        parts["certificates"] = issued  # the ISO must stay valid for as long as the cluster
        parts["etcd"] = (cluster.settings.etcd, {member.name: member.address for member in cluster.etcd_members})
        if target := cluster.backup_target:  # a reinstalled site looks for its backups only there
            parts["backup target"] = (replace(target, password_file=None), credentials(target))
    if node.media == "thin":
        parts["payload server"] = cluster.payload_server
    return inputs.keyed_digest(build, parts)[:12]


@cache
def _common(build: Build) -> str:
    cluster = inputs.portable_cluster(build)
    packages = debian_versions(build.host.choices, build.host.site)
    can_move = all(_is_self_contained(cluster, node) for node in cluster.nodes)
    parts = {
        "nodebake": NODEBAKE_VERSION,  # another version's agent may be unable to catch up
        # `nodebake apply` skips no minor version, and an older etcd cannot join.
        "versions": [minor(versions_of(cluster)[name]) for name in ("kubernetes", "etcd")],
        # A new shim can revoke older boot loaders (SBAT).
        "shim": sorted({version for name, version in packages.items() if name.endswith("/shim-signed")}),
        "drivers": (cluster.kernel, cluster.extra_packages, cluster.local_packages),
        "system": (cluster.operating_system, cluster.disk_encryption, cluster.swap, () if can_move else cluster.ntp),
        "network": (cluster.fixed_networking, cluster.kube_proxy),
        "API": (cluster.load_balancer, cluster.balancer_endpoint, cluster.approval),
        "control planes": {node.name: node.address for node in cluster.control_planes},
    }
    return digest(parts)
