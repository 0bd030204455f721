"""Test that only current machines get the blobs of payloads and updates, whatever else a client knows."""

import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

from nodebake.agent.content.client import Client, ContentError
from nodebake.agent.content.index import OFFERED
from nodebake.agent.host.files import write_atomic
from nodebake.agent.install import fetch
from nodebake.builder.artifacts.node import content_users
from nodebake.builder.credentials import machine_certificates, store
from nodebake.builder.formats.archive import Blob
from nodebake.protocol import paths
from nodebake.protocol.artifacts.payload import Payload
from nodebake.protocol.images import image_catalog
from nodebake.protocol.images.image_catalog import BakedBlob, Catalog
from nodebake.protocol.machine.daemons import CONTENT_PORT
from nodebake.protocol.updates.generation import Generation, Lineage
from nodebake.protocol.updates.rotation import CA, SERVICE_ACCOUNT, Keys
from nodebake.protocol.updates.update_round import MachineEntry, UpdateRound
from tests.support import samples
from tests.support.content_service.content import client, machine_certificate, machine_client, serving
from tests.support.machines.layout import Layout, on_loopback

IMAGE = b'{"schemaVersion": 2, "mediaType": "private"}'
PART = Blob.of("images/private", IMAGE).part
PAYLOAD = f"/payloads/{PART.digest}"
REGISTRY = [f"/v2/app/{kind}/sha256:{PART.digest}" for kind in ("blobs", "manifests")]


@pytest.fixture(scope="module")
def plane(module_path: Path) -> Iterator[Layout]:
    cluster = on_loopback(samples.balanced())
    plane = Layout(module_path / "plane", cluster, cluster.control_planes[0])
    with serving(plane):
        yield plane


def install(plane: Layout, number: int, *denied: str) -> None:
    """Give the control plane the node files of a generation."""
    nodes = tuple(node._replace(denied=node.name in denied) for node in plane.cluster.nodes)
    users = content_users(replace(plane.cluster, nodes=nodes), plane.secrets)
    write_atomic(plane.path(users.path), users.data or b"")
    write_atomic(plane.path(paths.GENERATION), Lineage(Generation(number)).to_json())


def offer(plane: Layout, number: int, *denied: str) -> str:
    """Store a bundle with the private image, and return the digest of its manifest."""
    machines = {node.name: MachineEntry(node.role) for node in plane.cluster.nodes if node.name not in denied}
    update = UpdateRound(Lineage(Generation(number)), {}, Keys(), machines, {"worker-amd64": Payload([PART], "")})
    manifest = update.as_manifest().encode()
    digest = Blob.of("manifest", manifest).part.digest
    client(plane).send("PUT", f"/blobs/{digest}", manifest)
    client(plane).send("PUT", f"/blobs/{PART.digest}", IMAGE)
    client(plane).call("PUT", f"/entries/{OFFERED}", [digest, PART.digest])
    return digest


def assert_gets_nothing(asker: Client, manifest: str) -> None:
    assert asker.call("GET", "/update/bundles") == {}
    for path in (PAYLOAD, f"/payloads/{manifest}", *REGISTRY):
        with pytest.raises(ContentError, match=r"access denied|not have|no copy"):
            asker.send("GET", path)


def test_digests_and_token_ids_give_no_access(plane: Layout) -> None:
    install(plane, 1)
    manifest = offer(plane, 1)
    for token in ("", manifest, f"{plane.secrets.tokens['worker-1'].id}.{'a' * 16}"):
        assert_gets_nothing(client(plane, "", token), manifest)
    for user in ("control-2", "server:control-2"):  # from another CA than that of the machines
        assert_gets_nothing(client(plane, user), manifest)
    for node in plane.cluster.nodes:
        assert machine_client(plane, node.name).send("GET", PAYLOAD) == IMAGE


@pytest.mark.parametrize("name", ["worker-1", "control-2"])
def test_a_machine_gets_nothing_of_the_update_that_denies_it(plane: Layout, name: str) -> None:
    def check() -> None:
        assert_gets_nothing(client(plane, f"system:node:{name}"), manifest)
        assert_gets_nothing(machine_client(plane, name), manifest)
        assert client(plane, "system:node:worker-2").send("GET", PAYLOAD) == IMAGE

    install(plane, 1)
    manifest = offer(plane, 2, name)
    check()
    # The activation begins.
    catalog = Catalog(blobs={PART.digest: BakedBlob(PART.digest, PART.size, ())})
    write_atomic(plane.path(f"{paths.BLOBS}/{PART.digest}"), IMAGE)
    write_atomic(plane.path(f"{paths.GENERATIONS}/2/tree/{image_catalog.FILE}"), catalog.encode())
    assert client(plane, "system:node:worker-2").send("GET", REGISTRY[0]) == IMAGE
    check()
    install(plane, 2, name)
    check()
    shutil.rmtree(plane.path(paths.GENERATIONS))


def test_only_a_newer_bundle_adds_a_machine(plane: Layout) -> None:
    install(plane, 2, "control-3")
    added = machine_client(plane, "control-3")
    assert_gets_nothing(added, offer(plane, 1))
    manifest = offer(plane, 3)
    assert added.call("GET", "/update/bundles") == {OFFERED: manifest}
    assert added.send("GET", PAYLOAD) == IMAGE


def test_only_workers_that_download_from_control_planes_have_a_certificate(plane: Layout) -> None:
    worker = plane.cluster.workers[0]
    with_server = replace(plane.cluster, payload_server="http://192.0.2.1").payload_view
    assert not machine_certificates.for_node(plane.cluster, worker, plane.secrets)
    assert not machine_certificates.for_node(with_server, worker._replace(media="thin"), plane.secrets)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "accepted"), [(SERVICE_ACCOUNT, "worker-1"), (CA, "control-2")])
def test_old_thin_media_work_unless_the_token_was_replaced(tmp_path: Path, kind: str, accepted: str) -> None:
    """A rotation of the CAs also replaces all tokens."""
    cluster = on_loopback(samples.ha())
    old = Layout(tmp_path / "old", cluster, cluster.control_planes[0])
    store.rekey(tmp_path / "secrets", cluster, ["worker-2", "control-2"], now=datetime.now(UTC), kinds=[kind])
    plane = Layout(tmp_path / "plane", cluster, cluster.control_planes[0])

    def first_boot(name: str) -> subprocess.CompletedProcess[str]:
        program = shutil.copy(fetch.__file__, machine_certificate(old, name).parent)
        url = f"https://{plane.node.address}:{CONTENT_PORT}/payloads"
        command = [sys.executable, "-I", program, url, PART.digest, str(PART.size), "0", str(tmp_path / name)]
        return subprocess.run(command, capture_output=True, text=True)

    with serving(plane):
        offer(plane, 1)
        assert first_boot(accepted).returncode == 0
        assert "403 Forbidden. Add this machine with a cluster update, or use" in first_boot("worker-2").stdout


@pytest.mark.slow
def test_the_certificate_of_a_revoked_iso_gets_nothing_even_during_an_update(tmp_path: Path) -> None:
    cluster = on_loopback(samples.ha())
    old = Layout(tmp_path / "old", cluster, cluster.control_planes[0])
    store.rekey(tmp_path / "secrets", cluster, ["control-2"], now=datetime.now(UTC), isos=["control-2"])
    plane = Layout(tmp_path / "plane", cluster, cluster.control_planes[0])
    with serving(plane):
        install(plane, 1)
        manifest = offer(plane, 2)
        assert_gets_nothing(machine_client(old, "control-2"), manifest)
        for asker in (machine_client(plane, "control-2"), machine_client(old, "control-3")):
            assert asker.send("GET", PAYLOAD) == IMAGE
