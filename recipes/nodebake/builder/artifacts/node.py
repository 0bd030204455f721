"""Build the node tarball of a machine: the payload of its role, and the node files.

Some node files are shared by all machines of a role, and others belong to one machine. Each node file is either a
setting, which a rollback restores, or identity. A file is identity unless a listing names it (see
protocol/artifacts/parts.py).
"""

import hashlib
import io
import json
from collections import defaultdict
from collections.abc import Mapping, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cache, cached_property
from pathlib import Path, PurePosixPath
from types import MappingProxyType
from typing import Any

from nodebake.builder import addons
from nodebake.builder.artifacts import charts, sbom
from nodebake.builder.artifacts.payload import BuiltPayload, versions, wanted_links
from nodebake.builder.credentials import certificates, console_passwords, machine_certificates, pki, store, tokens
from nodebake.builder.formats import archive, targz
from nodebake.builder.formats.archive import Blob
from nodebake.builder.model.cluster import Cluster, HelmChart, Node, Role
from nodebake.builder.model.distribution import Fetch
from nodebake.builder.model.files import File
from nodebake.builder.render import (
    admission,
    backup_target,
    machine,
    monitoring,
    network,
    objects,
    operator_objects,
    overlays,
    parts,
    registries,
)
from nodebake.builder.util import assembly, compact_json
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.errors import BakeError
from nodebake.protocol import paths as agent_paths
from nodebake.protocol.artifacts.archive import END, Archive, read_manifest
from nodebake.protocol.artifacts.manifest import Manifest, ManifestKind, verify
from nodebake.protocol.artifacts.payload import ALWAYS_ALLOWED, LARGEST_RATIO, NODE_FILES
from nodebake.protocol.errors import InstallError
from nodebake.protocol.updates.facts import Facts, removed_kubelets
from nodebake.protocol.updates.generation import Generation, Lineage

HOST_KEY = "/etc/ssh/ssh_host_ed25519_key"
FETCH = "/etc/nodebake/fetch-payload"
FETCH_SOURCE = overlays.AGENT / "install" / "fetch.py"
_NO_LINEAGE = Lineage(Generation(0))


@dataclass(frozen=True)
class Packed:
    """Node files as a tar.gz.

    Attributes:
        unpacked: Bytes of the tar archive.
    """

    data: bytes
    unpacked: int

    @property
    def sha256(self) -> str:
        """SHA-256 (hex). It changes with every file, and with the machine's payload."""
        return self.blob.part.digest

    @cached_property
    def blob(self) -> Blob:
        """The first part of the machine's manifest."""
        return Blob.of(NODE_FILES, self.data)


@dataclass(frozen=True, slots=True)
class Tarball:
    """A verified node tarball, without its payload. `signed` is the manifest in its envelope."""

    signed: bytes
    manifest: Manifest
    packed: Packed

    def thin(self) -> bytes:
        """Return the same tarball for thin media."""
        out = io.BytesIO()
        archive.write(out, self.signed, [self.packed.blob])
        return out.getvalue()


def any_images(references: Mapping[str, str] = MappingProxyType({})) -> Mapping[str, str]:
    """Return name -> reference, with a placeholder for every other image, to render files before a build."""
    return defaultdict(lambda: "example.invalid/not-built:0", references)


def settings(cluster: Cluster, role: Role, image: Mapping[str, str]) -> list[File]:
    """Return the node files that all machines of a role and architecture share, sorted by path.

    Args:
        image: Name -> reference of the images in the payload.
    """
    view = cluster.payload_view
    rendered = overlays.settings(view, role, image)
    settings_part, identity_part = parts.descriptions(view, role)
    identity = [file for file in rendered if not file.is_setting]
    identity += [identity_part, machine.accounts_file(cluster.users)]
    files = [file for file in rendered if file.is_setting]
    files += wanted_links(files)
    files += [settings_part, File(agent_paths.VERSIONS, data=json.dumps(versions(view), indent=1).encode() + b"\n")]
    if role in ("control-plane", "worker"):
        files += [*registries.authorities(view), *registries.pieces(view)]
    # A path is no secret, and a rollback must restore it together with its mount and the upload unit's sandbox.
    if cluster.backup_target and cluster.backup_target.path and role in ("control-plane", "etcd"):
        files.append(backup_target.configuration(cluster.backup_target))
    return sorted([*files, parts.listing(agent_paths.SETTINGS, files), *identity], key=lambda file: file.path)


def own_files(
    cluster: Cluster,
    node: Node,
    secrets: store.Secrets,
    payload: BuiltPayload,
    *,
    fetch: Fetch | None = None,
    image: Mapping[str, str] = MappingProxyType({}),
    definitions: Mapping[str, Sequence[Object]] = MappingProxyType({}),
    lineage: Lineage = _NO_LINEAGE,
    facts: Facts = MappingProxyType({}),
    packages: Mapping[HelmChart, charts.Package] = MappingProxyType({}),
) -> list[File]:
    """Return the node files that only this machine has, sorted by path.

    The result depends on the arguments, the overlays, and the operator's files with passwords and objects.

    Args:
        fetch: How the machine gets its payload from a server, or None if the payload comes with its media.
        image: Name -> reference of the images in the payload. Only control planes need it, for the cluster's objects.
        definitions: Component -> its CustomResourceDefinitions. Only control planes need them.
        lineage: The generation of the desired state. For a worker or a load balancer, the last one that changed it.
        facts: The facts of that generation. Only control planes and etcd machines need them.
        packages: The archives of helmCharts. Only control planes need them.
    """
    life = secrets.life(node.name)
    files = [
        *certificates.for_node(cluster, node, secrets),
        *machine_certificates.for_node(cluster, node, secrets),
        *overlays.node_files(
            cluster,
            node,
            generated=_rfc3339(life.generated),
            install_by=_rfc3339(life.install_by),
            fetch=fetch,
            generation=lineage.generation.number,
            removed=removed_kubelets(facts),
        ),
        File(agent_paths.SIGNING_PUBLIC_KEY, data=secrets.signing.public_pem),
        network.node_file(cluster, node),
    ]
    records = [
        sbom.node_files(f"{cluster.name}/{node.name}", f"{node.role}-{node.arch}", payload.release, life.generated),
        File(agent_paths.GENERATION, data=lineage.to_json().encode()),
        File(agent_paths.NODE_JSON, data=_about(cluster, node, secrets, payload)),
    ]
    files += [*records, parts.listing(agent_paths.NODE_SETTINGS, [file for file in files if file.is_setting], records)]
    if system := backup_target.with_mount(node.system, cluster.backup_target if node.has_generation else None):
        is_plane = node.role == "control-plane"
        files += machine.settings_files(system, runs_kubelet=node.runs_kubelet, runs_api_server=is_plane)
    if cluster.has_os_image:
        files.append(_console_password(cluster, node, secrets))
    if fetch is not None:
        files.append(_fetch_program())
    if node.runs_kubelet:
        files.append(tokens.bootstrap_kubeconfig(cluster, node, secrets))
        files += registries.listed_hosts(cluster, int(node.address))
        files += [registries.default_hosts(cluster, node), *registries.registry_credentials(cluster)]
    if node.role == "control-plane":
        files += _control_plane(cluster, secrets, image, definitions, lineage, packages)
    if cluster.backup_target and cluster.backup_target.url and node.role in ("control-plane", "etcd"):
        files.append(backup_target.configuration(cluster.backup_target))
    if node.role != "worker":
        files.append(File(agent_paths.KEY_STATE, data=json.dumps(secrets.keys._asdict()).encode() + b"\n"))
    if node.has_generation:
        files.append(File(agent_paths.FACTS, data=json.dumps(facts, sort_keys=True, default=dict).encode() + b"\n"))
    if cluster.bake_ssh_host_keys:
        pair = secrets.ssh_host_keys[node.name]
        files += [
            File(HOST_KEY, data=pair.private, mode=0o600),
            File(f"{HOST_KEY}.pub", data=pair.public.encode() + b"\n"),
        ]
    return sorted(files, key=lambda file: file.path)


def pack(files: Sequence[File], *, mtime: int, beginning: Packed | None = None) -> Packed:
    """Pack node files.

    Args:
        mtime: Seconds since 1970.
        beginning: More files, from pack_beginning().

    Raises:
        BakeError: Machines would refuse the node files, because they unpack to too many bytes.
    """
    data, unpacked = targz.pack(files, mtime=mtime)
    if beginning:
        data = beginning.data + data
        unpacked += beginning.unpacked
    if unpacked > len(data) * LARGEST_RATIO + ALWAYS_ALLOWED:
        raise BakeError(
            f"cannot pack the node files: {len(data)} bytes unpack to {unpacked}, which machines refuse",
            remedy="remove large files of repeated bytes from your objects",
        )
    return Packed(data, unpacked)


def pack_beginning(files: Sequence[File], *, mtime: int) -> Packed:
    """Pack the files that many machines share, as a gzip member that further files can follow.

    Args:
        mtime: Seconds since 1970.
    """
    entries = b"".join(targz.chunks(files, mtime=mtime)).removesuffix(END)
    return Packed(bytes(targz.compress(entries)), len(entries))


def write(
    packed: Packed,
    target: Path,
    secrets: store.Secrets,
    *,
    payload: BuiltPayload,
    full: bool,
    hashers: Executor | None = None,
) -> archive.Contents:
    """Write the node tarball, which only its owner can read, and return its contents. It joins atomic.pending_syncs().

    Args:
        full: Include the payload. Otherwise only the manifest lists it.
        hashers: See assembly.write().
    """
    blob = packed.blob
    signed = store.sign_manifest(secrets, payload.payload.manifest(secrets.cluster_id, blob.part, packed.unpacked))
    contents = archive.Contents(signed, [blob, *payload.blobs] if full else [blob])
    assembly.write(list(contents.pieces()), target, hashers)
    return contents


def read(tarball: Path, secrets: store.Secrets) -> Tarball:
    """Read the manifest and the node files of a tarball from write(), or raise BakeError if they have changed."""
    try:
        with tarball.open("rb") as file:
            signed = read_manifest(file)
            manifest = verify(signed, ManifestKind.MACHINE, secrets.signing.public_pem, pki.is_valid_signature)
            data = b"".join(Archive(file, manifest).read(manifest.parts[0]))
    except InstallError as error:
        remedy = "remove it, and run doit again"
        raise BakeError("cannot read this tarball: it is damaged", where=tarball, remedy=remedy) from error
    return Tarball(signed, manifest, Packed(data, int(manifest.fields["unpacked"])))


def known_hosts(cluster: Cluster, secrets: store.Secrets) -> bytes:
    """Return a known_hosts file for the administrators' ssh, with one line for each machine.

    Call it only for clusters with `sshHostKeys: baked`.
    """
    lines = []
    for node in cluster.nodes:
        site = [str(node.site_address.ip)] if node.site_address else []
        names = ",".join([node.name, *node.all_addresses, *site])
        kind, key = secrets.ssh_host_keys[node.name].public.split()[:2]
        lines.append(f"{names} {kind} {key}\n")
    return "".join(lines).encode()


def inventory_document(cluster: Cluster, secrets: store.Secrets, generation: int) -> dict[str, Any]:
    """Return the inventory of kubelets. nodebake-controller uses it to approve certificate requests and label Nodes.

    It holds no secret: it has the IDs of the bootstrap tokens, but not the tokens.
    """
    install_by = {node.name: _rfc3339(secrets.life(node.name).install_by) for node in cluster.kubelets}
    latest = max(install_by.values())
    kubelets = []
    for node in cluster.kubelets:
        entry = {
            "name": node.name,
            "role": node.role,
            "addresses": node.all_addresses,
            "tokenId": secrets.tokens[node.name].id,
            "labels": dict(node.labels),
            "taints": list(node.taints),
            "storage": node.storage,
            "denied": node.denied,
        }
        if install_by[node.name] != latest:
            entry["installBy"] = install_by[node.name]
        if node.system and node.system.disks:
            entry["hasDisks"] = True
        kubelets.append(entry)
    return {
        "clusterId": secrets.cluster_id,
        "cluster": cluster.name,
        "generation": generation,
        "approval": cluster.approval,
        "installBy": latest,
        "kubelets": kubelets,
    }


def content_users(cluster: Cluster, secrets: store.Secrets) -> File:
    """Return the list of the machines that the content service accepts. It holds no secret.

    It has the nodes with their pools, the IDs of the workers' bootstrap tokens, and the roles of the other machines.
    For machines with a revoked ISO, it also has the revision of the current machine certificate.
    """
    nodes = [f"system:node:{node.name}" for node in cluster.kubelets if not node.denied]
    pools = {f"system:node:{node.name}": node.pool for node in cluster.kubelets if node.pool}
    servers = {node.name: node.role for node in cluster.nodes if node.role != "worker" and not node.denied}
    workers = {secrets.tokens[node.name].id: node.name for node in cluster.workers if not node.denied}
    document = {"nodes": nodes, "pools": pools, "servers": servers, "workers": workers}
    if revisions := {name: revision for name in servers if (revision := secrets.iso_revision(name))}:
        document["revisions"] = revisions
    return File(agent_paths.CONTENT_USERS, data=json.dumps(document).encode() + b"\n")


def _console_password(cluster: Cluster, node: Node, secrets: store.Secrets) -> File:
    """Return the file with the hash of root's password. It is empty if the cluster file disables the password."""
    password_hash = cluster.console_password
    if password_hash is True:
        password = secrets.console_passwords(node.name)[0]
        password_hash = console_passwords.hashed(password, f"{secrets.cluster_id} {node.name}")
    return File(agent_paths.CONSOLE_PASSWORD, data=f"{password_hash}\n".encode() if password_hash else b"", mode=0o600)


@cache  # all machines with thin media have the same program
def _fetch_program() -> File:
    return File(FETCH, data=FETCH_SOURCE.read_bytes(), mode=0o755)


def _control_plane(
    cluster: Cluster,
    secrets: store.Secrets,
    image: Mapping[str, str],
    definitions: Mapping[str, Sequence[Object]],
    lineage: Lineage,
    packages: Mapping[HelmChart, charts.Package],
) -> list[File]:
    kubelet_ca = secrets.trusted["kubelet-serving"]
    others = objects.other_objects(cluster, image)
    inputs = addons.Inputs(cluster, image, definitions, kubelet_ca, secrets.trusted["front-proxy"])
    registry = objects.public_registry(cluster, secrets.trusted["front-proxy"])
    cluster_objects = [*objects.kubelet_serving_ca(kubelet_ca), *registry, *addons.objects(inputs, others), *others]
    crds = charts.crds(packages.values(), cluster_objects)
    cluster_objects += crds
    authorities = {name: secrets.trusted[name].decode() for name in ("kubelet-serving", "front-proxy")}
    documents = {
        "00-rights.yaml": compact_json.json_list(
            objects.rbac_objects(cluster, map(secrets.admin_user, cluster.admins))
        ),
        "10-cluster.yaml": compact_json.json_list(
            [*cluster_objects, *monitoring.objects(cluster, kubelet_ca, cluster_objects)],
            # The keyed digests also keep readers of the inventory from guessing a Secret by this file's SHA-256.
            digests=operator_objects.digests(
                [*operator_objects.load(cluster.extra_objects), *crds], secrets.serial_seed
            ),
            authorities=authorities if secrets.keys.rotations else {},
            forms=admission.placement_forms(cluster.kubernetes),
        ),
    }
    # Only nodebake-controller may read them, because the operator's objects may be secret.
    applied = [
        File(f"/etc/nodebake/objects/{name}", data=data, mode=0o600, owner="nodebake")
        for name, data in documents.items()
    ]
    applied.append(tokens.for_control_plane(cluster, secrets))
    # Files are put in place one after the other. With these digests nodebake-controller can tell whether the inventory
    # and the objects come from the same artifact.
    digests = {PurePosixPath(file.path).name: hashlib.sha256(file.data or b"").hexdigest() for file in applied}
    document = inventory_document(cluster, secrets, lineage.generation.number)
    document |= {"objects": digests, "lineage": lineage.document()}
    if cluster.has_helm:
        chart_files, document["charts"] = charts.node_files(cluster, packages, secrets.serial_seed)
        document["chartsWithoutWait"] = [chart.title for chart in cluster.helm_charts if not chart.is_awaited]
        applied += chart_files
    inventory = json.dumps(document, sort_keys=True, separators=(",", ":"))
    return [
        File(
            "/etc/kubernetes/encryption.yaml",
            data=objects.document([objects.encryption_configuration(secrets.encryption_keys)]),
            mode=0o600,
        ),
        *applied,
        content_users(cluster, secrets),
        File("/etc/nodebake/inventory.json", data=inventory.encode() + b"\n", mode=0o600, owner="nodebake"),
    ]


def _about(cluster: Cluster, node: Node, secrets: store.Secrets, payload: BuiltPayload) -> bytes:
    """Return node.json, which tells the agent what these node files are for."""
    life = secrets.life(node.name)
    document = {
        "cluster": cluster.name,
        "clusterId": secrets.cluster_id,
        "node": node.name,
        "role": node.role,
        "arch": node.arch,
        "generated": _rfc3339(life.generated),
        "installBy": _rfc3339(life.install_by),
        "release": payload.release,
    }
    return json.dumps(document, indent=2, sort_keys=True).encode() + b"\n"


def _rfc3339(time: datetime) -> str:
    return time.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
