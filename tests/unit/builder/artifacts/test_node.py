"""Test the node files: the part of an artifact that belongs to one machine."""

import json
import tarfile
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest

from nodebake.agent.host.system import System
from nodebake.agent.update.command import machine_list
from nodebake.builder.artifacts import node as nodes
from nodebake.builder.artifacts.payload import NOT_BUILT, BuiltPayload
from nodebake.builder.credentials import store
from nodebake.builder.formats.archive import Blob
from nodebake.builder.model import distribution
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.files import File
from nodebake.builder.util.errors import BakeError
from nodebake.protocol import paths
from nodebake.protocol.updates.generation import Generation, Lineage
from tests.support import samples
from tests.support.builder import artifacts

IMAGE = {"pause": "nodebake.local/pause:3", "coredns": "nodebake.local/coredns:v1"}


@pytest.fixture(scope="module")
def cluster() -> Cluster:
    return samples.ha()


@pytest.fixture(scope="module")
def secrets(tmp_path_factory: pytest.TempPathFactory, cluster: Cluster) -> store.Secrets:
    return artifacts.secrets(tmp_path_factory.mktemp("store"), cluster)


def node_files(cluster: Cluster, name: str, secrets: store.Secrets) -> dict[str, File]:
    node = next(node for node in cluster.nodes if node.name == name)
    files = artifacts.all_node_files(cluster, node, secrets, NOT_BUILT, image=IMAGE, lineage=Lineage(Generation(7)))
    assert [file.path for file in files] == sorted({file.path for file in files})
    return {file.path: file for file in files}


def test_a_worker_has_no_long_lived_secret(cluster: Cluster, secrets: store.Secrets) -> None:
    files = node_files(cluster, "worker-1", secrets)
    assert "/etc/kubernetes/bootstrap-kubelet.conf" in files
    assert not [path for path in files if path.endswith(".key")]
    assert not [path for path, file in files.items() if b"PRIVATE KEY" in (file.data or b"")]
    for forbidden in ("encryption.yaml", "90-tokens.yaml", "inventory.json"):
        assert not [path for path in files if path.endswith(forbidden)]


@pytest.mark.parametrize(
    ("cluster", "role"), [(samples.external_etcd(), "etcd"), (samples.balanced(), "load-balancer")]
)
def test_all_machines_but_workers_know_their_round_of_a_key_rotation(
    tmp_path: Path, cluster: Cluster, role: str
) -> None:
    secrets = artifacts.secrets(tmp_path, cluster)
    roles = {node.role for node in cluster.nodes if paths.KEY_STATE in node_files(cluster, node.name, secrets)}
    assert roles == {"control-plane", role}


def test_a_control_plane_has_all_files_to_start_the_cluster(cluster: Cluster, secrets: store.Secrets) -> None:
    files = node_files(cluster, "control-1", secrets)
    encryption = files["/etc/kubernetes/encryption.yaml"]
    assert (encryption.mode, encryption.owner) == (0o600, "root")
    assert (encryption.data or b"").count(b"secret: ") == 1
    tokens = files["/etc/nodebake/objects/90-tokens.yaml"]
    rights = files["/etc/nodebake/objects/00-rights.yaml"]
    assert (rights.mode, rights.owner) == (0o600, "nodebake")
    assert tokens.mode == 0o600 and (tokens.data or b"").count(b"bootstrap.kubernetes.io/token") == 6
    inventory = json.loads(files["/etc/nodebake/inventory.json"].data or b"")
    assert files["/etc/nodebake/inventory.json"].mode == 0o600
    assert inventory["generation"] == 7 and inventory["clusterId"] == secrets.cluster_id
    assert {kubelet["name"] for kubelet in inventory["kubelets"]} == {node.name for node in cluster.kubelets}
    worker = next(kubelet for kubelet in inventory["kubelets"] if kubelet["name"] == "worker-1")
    assert worker["tokenId"] == secrets.tokens["worker-1"].id and worker["addresses"] == ["192.168.10.21"]
    assert secrets.tokens["worker-1"].secret not in json.dumps(inventory)


def test_a_control_plane_can_list_the_machines_for_a_reboot(
    cluster: Cluster, secrets: store.Secrets, tmp_path: Path
) -> None:
    files = node_files(cluster, "control-1", secrets)
    system = System(tmp_path)
    system.path(paths.INVENTORY).parent.mkdir(parents=True)
    for path in (paths.INVENTORY, paths.CONTENT_USERS):
        system.path(path).write_bytes(files[path].data or b"")
    machines = machine_list.read(system).machines
    assert {name: target.role for name, target in machines.items()} == {node.name: node.role for node in cluster.nodes}


def test_only_one_user_can_read_each_secret(cluster: Cluster, secrets: store.Secrets) -> None:
    secret = [token.secret.encode() for token in secrets.tokens.values()] + [b"PRIVATE KEY"]
    for name in ("control-1", "worker-1"):
        for file in node_files(cluster, name, secrets).values():
            if any(part in (file.data or b"") for part in secret):
                assert file.mode == 0o600, file.path


def test_node_files_name_the_machine_its_payload_and_the_signing_key(cluster: Cluster, secrets: store.Secrets) -> None:
    files = node_files(cluster, "worker-2", secrets)
    about = json.loads(files[paths.NODE_JSON].data or b"")
    assert (about["cluster"], about["node"], about["role"], about["arch"]) == ("ha", "worker-2", "worker", "amd64")
    assert (about["clusterId"], about["release"]) == (secrets.cluster_id, NOT_BUILT.release)
    assert about["installBy"].endswith("Z") and about["generated"] == "2026-11-01T12:00:00Z"
    assert files["/etc/nodebake/signing.pub"].data == secrets.signing.public_pem


def test_node_files_change_with_the_payload(cluster: Cluster, secrets: store.Secrets) -> None:
    """Only a change of the node files makes a machine install the new payload."""
    node = cluster.workers[0]
    packed = {
        nodes.pack(artifacts.all_node_files(cluster, node, secrets, payload, image=IMAGE), mtime=0).sha256
        for payload in (NOT_BUILT, *(BuiltPayload.of([Blob.of("layer", data)], "") for data in (b"1", b"2")))
    }
    assert len(packed) == 3


def test_all_files_agree_on_install_by(cluster: Cluster, tmp_path: Path) -> None:
    """node.json, first boot's environment, the inventory and the bootstrap tokens have the same date."""
    artifacts.secrets(tmp_path, cluster)
    late = artifacts.NOW + timedelta(days=120)
    secrets = store.rekey(tmp_path / "ha.secrets", cluster, ["worker-2"], now=late)
    control_plane_files = node_files(cluster, "control-1", secrets)
    token_expirations = {
        item["metadata"]["labels"]["nodebake.local/machine"]: item["stringData"]["expiration"]
        for item in json.loads(control_plane_files["/etc/nodebake/objects/90-tokens.yaml"].data or b"")["items"]
    }
    inventory = json.loads(control_plane_files["/etc/nodebake/inventory.json"].data or b"")
    inventory_dates = {
        kubelet["name"]: kubelet.get("installBy", inventory["installBy"]) for kubelet in inventory["kubelets"]
    }
    for name, generated, install_by in (
        ("worker-1", "2026-11-01T12:00:00Z", "2027-01-30T12:00:00Z"),
        ("worker-2", "2027-03-01T12:00:00Z", "2027-05-30T12:00:00Z"),
    ):
        files = node_files(cluster, name, secrets)
        about = json.loads(files[paths.NODE_JSON].data or b"")
        environment = (files["/etc/nodebake/node.env"].data or b"").decode()
        assert (about["generated"], about["installBy"]) == (generated, install_by)
        assert f"\nGENERATED='{generated}'\nINSTALL_BY='{install_by}'\n" in environment
        assert token_expirations[name] == inventory_dates[name] == install_by


def test_node_files_are_reproducible_and_independent_of_other_workers(cluster: Cluster, secrets: store.Secrets) -> None:
    first = node_files(cluster, "worker-1", secrets)
    assert node_files(cluster, "worker-1", secrets) == first
    fewer = replace(cluster, nodes=tuple(node for node in cluster.nodes if node.name != "worker-3"))
    assert node_files(fewer, "worker-1", secrets) == first


def test_only_machines_that_download_their_payload_have_a_program_for_it(
    cluster: Cluster, secrets: store.Secrets
) -> None:
    fetch = distribution.Fetch("http://files.test", 7)
    files = {file.path: file for file in nodes.own_files(cluster, cluster.workers[0], secrets, NOT_BUILT, fetch=fetch)}
    assert files[nodes.FETCH].mode == 0o755 and (files[nodes.FETCH].data or b"").startswith(b"#!/usr/bin/env python3\n")
    environment = (files["/etc/nodebake/node.env"].data or b"").decode()
    assert "\nPAYLOAD_URL='http://files.test'\n" in environment
    assert nodes.FETCH not in node_files(cluster, "worker-1", secrets)


def test_the_signed_tarball_contains_the_payload_only_with_full_media(
    cluster: Cluster, secrets: store.Secrets, tmp_path: Path
) -> None:
    parts = artifacts.Parts(tmp_path / "cache")
    built, full = artifacts.bake(tmp_path, cluster, cluster.workers[0], parts, secrets)
    contents = nodes.read(full, secrets)
    assert contents.manifest.parts[1:] == built.payload.parts
    thin = tmp_path / "thin.tar"
    nodes.write(contents.packed, thin, secrets, payload=built, full=False)
    assert thin.read_bytes() == contents.thin()
    for path, carried in ((full, built.payload.parts), (thin, ())):
        with tarfile.open(path) as tar:
            assert tar.getnames() == ["manifest", "node-files.tar.gz", *(part.name for part in carried)]


@pytest.mark.parametrize("text", [b"content", b"unpacked"])
def test_a_changed_tarball_is_not_read_back(secrets: store.Secrets, tmp_path: Path, text: bytes) -> None:
    path = tmp_path / "node.tar"
    nodes.write(nodes.Packed(b"content", 1), path, secrets, payload=NOT_BUILT, full=False)
    path.write_bytes(path.read_bytes().replace(text, text.upper()))
    with pytest.raises(BakeError, match="it is damaged"):
        nodes.read(path, secrets)


def test_node_files_that_machines_would_refuse_are_not_signed() -> None:
    with pytest.raises(BakeError, match="which machines refuse"):
        nodes.pack([], mtime=0, beginning=nodes.Packed(b"x", 17 << 20))


def test_host_keys_are_baked_only_on_request(cluster: Cluster, secrets: store.Secrets, tmp_path: Path) -> None:
    assert nodes.HOST_KEY not in node_files(cluster, "worker-1", secrets)
    chosen = replace(cluster, bake_ssh_host_keys=True)
    with_keys = artifacts.secrets(tmp_path, chosen)
    key = node_files(chosen, "worker-1", with_keys)[nodes.HOST_KEY]
    assert key.mode == 0o600 and (key.data or b"").startswith(b"-----BEGIN OPENSSH PRIVATE KEY-----")
    lines = nodes.known_hosts(chosen, with_keys).decode().splitlines()
    assert len(lines) == 6 and lines[3].startswith("worker-1,192.168.10.21 ssh-ed25519 ")
