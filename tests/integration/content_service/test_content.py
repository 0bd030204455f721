"""Test the content service and the update bundle: who gets what, and that copies outlive a control plane."""

import hashlib
import io
import json
import os
import shutil
import subprocess
import sys
import tarfile
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import Mock

import pyrage
import pytest

from nodebake.agent.content import images
from nodebake.agent.content.client import ContentError
from nodebake.agent.content.index import LOSS_MARKER
from nodebake.agent.content.replication import Replication
from nodebake.agent.content.store import RequestError, Store
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.install import fetch
from nodebake.agent.install.store import share_payloads
from nodebake.agent.status import rejected_token
from nodebake.agent.update.bundle import Bundle
from nodebake.agent.update.command import stored_bundles
from nodebake.agent.update.machine import apply_bundle, catch_up, prepare
from nodebake.builder.artifacts import node as nodes
from nodebake.builder.artifacts import seed
from nodebake.builder.artifacts.update import Update
from nodebake.builder.checks.secret_placement import Audit
from nodebake.builder.credentials import store
from nodebake.builder.credentials.profiles import CONTENT_CA, PKI, WORKERS
from nodebake.builder.formats.archive import Blob
from nodebake.builder.model.files import File
from nodebake.protocol import paths
from nodebake.protocol.artifacts.payload import Payload
from nodebake.protocol.errors import AgentError, InstallError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.updates import update_round
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.facts import REVOKED, Topic
from nodebake.protocol.updates.generation import Generation, Lineage
from nodebake.protocol.updates.generation_record import GenerationRecord
from nodebake.protocol.updates.rollout import MachineReport, Phase, Rollout
from nodebake.protocol.updates.rotation import Keys
from tests.lab.harness.workload import write_image
from tests.support import samples
from tests.support.builder import artifacts
from tests.support.content_service.content import client, machine_certificate, machine_client, serving
from tests.support.content_service.machine_reports import report_body
from tests.support.kubernetes.plane import eventually
from tests.support.machines.layout import Layout, on_loopback

NODE = "system:node:worker-1"
MANIFEST = "/v2/team/app/manifests/1?ns=ghcr.io"


@pytest.fixture(scope="module")
def planes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Layout]]:
    """Three control planes. The service of the first one runs."""
    folder = tmp_path_factory.mktemp("content")
    cluster = on_loopback(samples.ha())
    machines = [Layout(folder / node.name, cluster, node, folder) for node in cluster.control_planes]
    with serving(machines[0]):
        yield machines


@pytest.fixture
def archive(tmp_path: Path) -> Path:
    (tmp_path / "data").write_bytes(os.urandom(3 << 20))
    return write_image(tmp_path / "app.tar", "ghcr.io/team/app:1", {"data": tmp_path / "data"})


@pytest.mark.slow
def test_images_are_copied_and_stay_removed(planes: list[Layout], archive: Path) -> None:
    first, second, third = planes
    with pytest.raises(ContentError, match="only this control plane has a copy"):
        images.add(client(first), archive)
    with serving(second):
        images.add(client(second), archive)
    digest = json.loads(client(first, NODE).send("GET", MANIFEST))["layers"][0]["digest"]
    assert len(client(first, NODE).send("GET", f"/v2/team/app/blobs/{digest}")) > 3 << 20
    for user, path in ((NODE, MANIFEST.replace("ghcr", "quay")), (NODE, f"/payloads/{digest[7:]}")):
        with pytest.raises(ContentError, match="not have"):
            client(first, user).send("GET", path)
    with serving(third):
        images.remove(client(first), "ghcr.io/team/app:1")
    with serving(second):
        eventually(lambda: not list(second.root.rglob(digest[7:])), "the control plane that was off deletes its copy")
    with pytest.raises(ContentError, match="not have"):
        client(first, NODE).send("GET", MANIFEST)


def test_a_new_list_of_nodes_counts_without_a_restart(planes: list[Layout]) -> None:
    file = planes[0].path(paths.CONTENT_USERS)
    listed = file.read_text()
    new_node = "system:node:worker-4"
    unknown_image = MANIFEST.replace("ghcr", "quay")
    try:
        for allowed, denied in ((NODE, new_node), (new_node, NODE)):
            write_atomic(file, listed.replace(NODE, allowed))
            for user, message in ((allowed, "not have"), (denied, "access denied")):
                with pytest.raises(ContentError, match=message):
                    client(planes[0], user).send("GET", unknown_image)
    finally:
        write_atomic(file, listed)


def test_a_rejected_worker_learns_whether_it_needs_a_newer_iso(planes: list[Layout], tmp_path: Path) -> None:
    worker = System(tmp_path)
    assert not rejected_token.explain(worker)
    write_atomic(worker.path(paths.TOKEN_REJECTED), "")
    write_atomic(worker.path(paths.NODE_JSON), '{"node": "worker-1"}')
    write_atomic(worker.path(paths.API_SERVERS), f"off {planes[1].node.address}\non {planes[0].node.address}\n")
    head = Head(Lineage(Generation(7)), {REVOKED: {"worker-1": "oldone"}})
    write_atomic(planes[0].path(paths.GENERATION_RECORD), GenerationRecord(head).to_json())
    try:
        for token_id, authority, message in (
            ("newone", CONTENT_CA, "sudo nodebake admit worker-1"),
            ("oldone", CONTENT_CA, "needs a newer ISO: the cluster has replaced this machine's token"),
            ("newone", paths.KUBERNETES_CA, "needs a newer ISO: the cluster has replaced its CAs"),
        ):
            write_atomic(worker.path(paths.BOOTSTRAP_KUBECONFIG), f'  token: "{token_id}.secret"')
            write_atomic(worker.path(CONTENT_CA), planes[0].path(authority).read_bytes())
            assert message in rejected_token.explain(worker)
        denial = Head(head.lineage, {Topic.MACHINES: {"worker-1": "worker, denied\tdigest"}})
        write_atomic(planes[0].path(paths.GENERATION_RECORD), GenerationRecord(denial).to_json())
        write_atomic(worker.path(CONTENT_CA), planes[0].path(CONTENT_CA).read_bytes())
        assert "needs a newer ISO: the cluster file lists worker-1 as denied" in rejected_token.explain(worker)
    finally:
        planes[0].path(paths.GENERATION_RECORD).unlink()


def test_a_control_plane_tells_its_peers_its_key_round(planes: list[Layout]) -> None:
    write_atomic(planes[0].path(paths.KEY_STATE), '{"rotations": ["first"], "step": "use"}')
    assert client(planes[0]).call("GET", "/update/key-round") == 2


def test_a_machine_reports_only_its_own_health(planes: list[Layout]) -> None:
    senders = {
        "worker": client(planes[0], NODE),
        "plane": machine_client(planes[0], "control-2"),
        "": client(planes[0], ""),
    }
    for label, sender in senders.items():
        for name in ("worker-1", "worker-2", "control-2", "control-3", "unknown"):
            sender.call("POST", f"/update/reports/{name}", {**report_body(MachineReport()), "problems": f"{label}\x1b"})
        with pytest.raises(ContentError, match="access denied"):
            sender.call("GET", "/health")
    assert client(planes[0]).call("GET", "/health") == {"worker-1": "worker?", "control-2": "plane?"}


def test_of_its_own_blobs_a_control_plane_publishes_only_intact_parts_for_all_pools(planes: list[Layout]) -> None:
    names = ("layers/runc-1.img", "images/limited", "layers/unlisted-1.img", "images/common")
    layer, image, unlisted, common = (Blob.of(name, name.encode()).part for name in names)
    for part in (layer, image, unlisted, common):
        write_atomic(planes[0].path(f"{paths.BLOBS}/{part.digest}"), part.name)
    payloads = {"control-plane-amd64": Payload([layer, image, common], ""), "worker-amd64": Payload([common], "")}
    machines = {"worker-1": update_round.MachineEntry("worker")}
    update = update_round.UpdateRound(Lineage(Generation(7)), {}, Keys(), machines, payloads, served=["worker-amd64"])
    manifest = update.as_manifest().encode()
    digest = hashlib.sha256(manifest).hexdigest()
    client(planes[0]).send("PUT", f"/blobs/{digest}", manifest)
    client(planes[0]).call("PUT", "/entries/update/offered", [digest])
    worker = client(planes[0], NODE)
    assert worker.send("GET", f"/payloads/{layer.digest}") == layer.name.encode()
    assert [prepare.lacks(worker, part) for part in (layer, image, unlisted, common)] == [False, True, True, False]
    assert not list(stored_bundles.thin_media_warnings(update, worker))
    write_atomic(planes[0].path(f"{paths.BLOBS}/{common.digest}"), common.name.upper())
    assert prepare.lacks(worker, common), "a damaged copy counts as none"
    [warning] = stored_bundles.thin_media_warnings(update_round.parse(manifest), worker)
    assert "lack images/common." in warning and warning.endswith("doit update include=all")


@pytest.mark.slow
@pytest.mark.needs("skopeo")
def test_a_real_client_pushes_and_pulls(planes: list[Layout], archive: Path, tmp_path: Path) -> None:
    first, second, _ = planes
    shutil.copy(first.path(CONTENT_CA), tmp_path / "ca.crt")
    shutil.copy(first.path(f"{PKI}/content.crt"), tmp_path / "client.cert")  # an administrator needs an API server
    shutil.copy(first.path(f"{PKI}/content.key"), tmp_path / "client.key")
    copy = ["skopeo", "--insecure-policy", "copy", f"--src-cert-dir={tmp_path}", f"--dest-cert-dir={tmp_path}"]
    saved = tmp_path / "saved.tar"
    unpacked = tmp_path / "unpacked"
    # skopeo would give the archive's files to their owner, which only root can do.
    unpacked.mkdir()
    subprocess.run(["tar", "-xf", archive, "-C", unpacked], check=True)
    with serving(second):
        subprocess.run([*copy, f"oci:{unpacked}", f"docker://{first.node.address}:6444/app:2"], check=True)
        subprocess.run(
            [*copy, f"docker://{second.node.address}:6444/app:2", f"docker-archive:{saved}:app:3"], check=True
        )
        images.add(client(first), saved)
    subprocess.run([*copy, f"docker://{first.node.address}:6444/app:3", f"dir:{tmp_path}/pulled"], check=True)
    assert any((tmp_path / "data").read_bytes() in file.read_bytes() for file in (tmp_path / "pulled").iterdir())
    client(first, NODE).send("HEAD", "/v2/library/app/manifests/2?ns=docker.io")


@pytest.mark.parametrize(
    ("user", "line"),
    [
        ("", f"GET {MANIFEST}"),
        ("system:node:denied-or-removed", f"GET {MANIFEST}"),
        (NODE, "POST /v2/app/blobs/uploads/"),
        (NODE, f"PUT {MANIFEST}"),
        (NODE, f"DELETE {MANIFEST}"),
        (NODE, "PUT /update/rollout"),
        (NODE, "GET /update/key-round"),
        ("nodebake-content", "GET /entries"),  # the right name from the wrong CA
    ],
)
def test_requests_need_the_right_certificate(planes: list[Layout], user: str, line: str) -> None:
    method, path = line.split()
    with pytest.raises(ContentError, match="needs the client certificate"):
        client(planes[0], user).send(method, path)


def test_administrators_are_refused_without_an_api_server(planes: list[Layout], secrets: store.Secrets) -> None:
    with pytest.raises(ContentError, match=r"cannot check whether .* Connection refused.* sudo nodebake images add"):
        client(planes[0], secrets.admin_user("admin")).send("POST", "/v2/app/blobs/uploads/")


def test_an_untrusted_client_cannot_send_large_headers(planes: list[Layout]) -> None:
    client(planes[0], "", "x" * 1000).send("GET", "/healthz")
    with pytest.raises(ContentError, match=r"does not answer|cannot process the request"):
        client(planes[0], "", "x" * 60000).send("GET", "/healthz")


def test_damaged_archives_are_refused(planes: list[Layout], archive: Path) -> None:
    content = archive.read_bytes()
    for damaged in (b"", content[: 1 << 20], content[: 1 << 20] + bytes(8) + content[(1 << 20) + 8 :]):
        archive.write_bytes(damaged)
        with pytest.raises(AgentError, match=r"an empty file|is damaged or not an archive|does not match its digest"):
            images.add(client(planes[0]), archive)


def test_a_full_store_refuses_images_but_not_updates(tmp_path: Path) -> None:
    files = Store(tmp_path, limit=10)
    digest = hashlib.sha256(bytes(11)).hexdigest()
    with pytest.raises(RequestError, match="is full"):
        files.add(digest, [bytes(6), bytes(5)], is_image=True)
    assert files.used() == 0
    files.add(digest, [bytes(11)])
    os.utime(files.path(digest), (0, 0))
    files.put("update", digest, [digest])
    files.collect_garbage()
    assert files.used() == 11


def test_an_upload_that_takes_hours_keeps_its_first_blobs(tmp_path: Path) -> None:
    files = Store(tmp_path, limit=10)
    blobs = {}
    for age_min in (10, 60, 110, 180):  # the oldest blob is not of this upload, because more than an hour lies between
        blobs[age_min] = files.path(hashlib.sha256(bytes(age_min)).hexdigest())
        files.add(blobs[age_min].name, [bytes(age_min)])
        os.utime(blobs[age_min], (0, time.time() - age_min * 60))
    files.collect_garbage()
    assert [age_min for age_min, blob in blobs.items() if blob.exists()] == [10, 60, 110]
    blobs[10].unlink()
    os.utime(blobs[60], (0, time.time() - 61 * 60))
    files.collect_garbage()
    assert files.used() == 0


def test_a_full_store_copies_no_images_from_other_control_planes(planes: list[Layout], tmp_path: Path) -> None:
    peer = client(planes[0])
    for name in ("image/too-large", "not-an-image"):
        digest = hashlib.sha256(name.encode()).hexdigest()
        peer.send("PUT", f"/blobs/{digest}", name.encode())
        peer.call("PUT", f"/entries/{name}", [digest])
    files = Store(tmp_path, limit=10)
    replication = Replication(files, [peer])
    replication.pull()
    assert "is full" in replication.problems["image/too-large"]
    assert "image/too-large" not in files.entries and "not-an-image" in files.entries


@pytest.mark.parametrize(("name", "limit", "free"), [("image/large", 1500, 1 << 40), ("bundle", 0, (1 << 30) + 1500)])
def test_an_entry_is_not_written_until_all_of_it_fits(
    planes: list[Layout], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, limit: int, free: int
) -> None:
    peer = client(planes[0])
    blobs = {hashlib.sha256(blob).hexdigest(): blob for blob in (os.urandom(1000), os.urandom(1000))}
    for digest, blob in blobs.items():
        peer.send("PUT", f"/blobs/{digest}", blob)
    peer.call("PUT", f"/entries/{name}", list(blobs))
    files = Store(tmp_path, limit)
    watched_peer = Mock(wraps=peer)
    replication = Replication(files, [watched_peer])
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "disk_usage", lambda _: Mock(free=free))
        replication.pull()
    assert not [digest for digest in blobs if digest in str(watched_peer.stream.mock_calls)]
    assert "is full" in replication.problems[name]
    files.limit = 1 << 30
    replication.pull()
    assert name in files.entries and not replication.problems


def test_a_failed_download_is_not_repeated_at_each_pull(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nodebake.agent.kube.backoff.time", Mock(monotonic=lambda: 0))
    digest = "0" * 64
    peer = Mock()
    peer.send.return_value = json.dumps({"bundle": [1, digest, {digest: 5}]}).encode()
    peer.stream.return_value = [b"wrong"]
    replication = Replication(Store(tmp_path, 0), [peer])
    for is_requested, downloads in ((False, 1), (False, 1), (True, 2)):
        replication.pull(is_requested=is_requested)
        assert peer.stream.call_count == downloads and "SHA-256" in replication.problems["bundle"]


@pytest.mark.slow
def test_a_control_plane_without_room_is_reported(tmp_path: Path, archive: Path) -> None:
    cluster = on_loopback(samples.ha())
    first, second, full = (Layout(tmp_path / node.name, cluster, node, tmp_path) for node in cluster.control_planes)
    with serving(first), serving(second), serving(full):
        with stored_file(full, "sparse").open("wb") as file:
            file.truncate(client(full).call("GET", "/usage")["limit"] - (2 << 20))
        with pytest.raises(ContentError, match=rf"to the control plane {full.node.address}: cannot store 3\.\d MB"):
            images.add(client(first), archive)
        assert "cannot copy image/ghcr.io/team/app:1" in str(images.usage(client(full))[1])
        with pytest.raises(ContentError, match=r"^cannot store 3\.\d MB"):
            images.add(client(full), archive)
        assert [file.name for file in stored_file(full, "").iterdir()] == ["sparse"]
        images.remove(client(first), "ghcr.io/team/app:1")


def test_a_download_continues_at_whichever_control_plane_answers(planes: list[Layout], tmp_path: Path) -> None:
    content = os.urandom(1 << 20)
    part = tmp_path / "part"
    digest = hashlib.sha256(content).hexdigest()
    client(planes[0]).send("PUT", f"/blobs/{digest}", content)
    client(planes[0]).call("PUT", "/entries/volume/worker", [digest])
    part.write_bytes(content[:1000])
    urls = " ".join(f"https://{plane.node.address}:6444/payloads" for plane in planes[:2])
    program = shutil.copy(fetch.__file__, machine_certificate(planes[0], "worker-1").parent)
    done = subprocess.run(
        [sys.executable, "-I", program, urls, digest, str(len(content)), "0", part], capture_output=True
    )
    assert part.read_bytes() == content and b"starting again" not in done.stderr


# ---- damage on the disk


def stored_file(plane: Layout, digest: str) -> Path:
    return plane.path(paths.CONTENT_STORE) / "files" / digest.removeprefix("sha256:")


def damage(file: Path) -> None:
    """Change one bit of a file."""
    content = bytearray(file.read_bytes())
    content[len(content) // 2] ^= 1
    file.write_bytes(content)


def test_a_damaged_blob_is_copied_again(planes: list[Layout], archive: Path) -> None:
    first, second, _ = planes
    root = client(first)
    with serving(second):
        images.add(root, archive)
        document = root.send("GET", MANIFEST)
        layer = json.loads(document)["layers"][0]["digest"]
        payload = hashlib.sha256(bytes(2 << 20)).hexdigest()
        root.send("PUT", f"/blobs/{payload}", bytes(2 << 20))
        root.call("PUT", "/entries/volume/damaged?spread=yes", [payload])
        downloads = {
            hashlib.sha256(document).hexdigest(): MANIFEST,
            layer: f"/v2/team/app/blobs/{layer}",
            payload: f"/payloads/{payload}",
        }
        for digest, path in downloads.items():
            intact = stored_file(first, digest).read_bytes()
            damage(stored_file(first, digest))
            with pytest.raises(ContentError, match=r"was damaged|IncompleteRead"):
                client(first, NODE).send("GET", path)
            root.send("POST", "/entries")  # the service does this by itself every 15 s
            assert client(first, NODE).send("GET", path) == intact


@pytest.mark.slow
def test_a_damaged_blob_without_a_copy_is_reported(tmp_path: Path, archive: Path) -> None:
    """No client asks for the blobs: the service finds the damage by itself."""
    cluster = on_loopback(samples.single())
    plane = Layout(tmp_path / "plane", cluster, cluster.nodes[0])
    root = client(plane)
    payload = hashlib.sha256(b"payload").hexdigest()
    with serving(plane):
        images.add(root, archive)
        layer = json.loads(root.send("GET", MANIFEST))["layers"][0]["digest"]
        root.send("PUT", f"/blobs/{payload}", b"payload")
        root.call("PUT", f"/entries/volume/{payload}", [payload])
    damage(stored_file(plane, layer))
    stored_file(plane, payload).write_bytes(b"")
    with serving(plane):
        eventually(lambda: len(images.usage(root)[1]) == 2, "both blobs are reported")
        image_warning, payload_warning = images.usage(root)[1]
        assert "ghcr.io/team/app:1" in image_warning and image_warning.endswith("sudo nodebake images add FILE")
        assert payload_warning.endswith("doit update include=all")
        images.add(root, archive)
        root.call("PUT", "/entries/update/started", [layer.removeprefix("sha256:")])
        assert images.usage(root)[1] == [], "both remedies end their warnings"


def test_a_lost_payload_does_not_block_an_update_that_does_not_bring_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = on_loopback(samples.single())
    plane = Layout(tmp_path / "plane", cluster, cluster.nodes[0])
    root = client(plane)
    blobs = {hashlib.sha256(blob).hexdigest(): blob for blob in (b"kept", b"lost")}
    kept, lost = blobs
    with serving(plane):
        for digest, blob in blobs.items():
            root.send("PUT", f"/blobs/{digest}", blob)
        root.call("PUT", "/entries/update/started", [kept, lost])
        stored_file(plane, lost).unlink()
        offered = stored_bundles._blobs(Mock(digests=set(blobs), included=[]), root)
        root.call("PUT", "/entries/update/offered", offered)
        monkeypatch.setattr(catch_up, "local_client", lambda seconds: root)
        monkeypatch.setattr(catch_up, "generation_record", Mock())
        catch_up.record_finished(Mock(), kept, Mock(digests=set(blobs)))
    assert offered == [kept]


def test_bundles_that_are_applied_one_by_one_keep_their_blobs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = on_loopback(samples.single())
    plane = Layout(tmp_path / "plane", cluster, cluster.nodes[0])
    root = client(plane)
    monkeypatch.setattr(apply_bundle, "run", Mock())
    monkeypatch.setattr(apply_bundle, "share_payloads", Mock(wait_for_content_service=lambda: root))
    layer = Mock(digest=hashlib.sha256(b"layer").hexdigest(), size=5)
    with serving(plane):
        for signed, carried in ((b"earlier", [layer]), (b"newest", [])):
            bundle = Mock(signed_manifest=signed, digest=hashlib.sha256(signed).hexdigest())
            bundle.manifest.digests = {layer.digest}
            bundle.configure_mock(carried=carried, read=lambda part: b"layer")
            apply_bundle.share([bundle])
        assert layer.digest in root.stored_blobs()


@pytest.fixture
def old_blob(tmp_path: Path) -> Path:
    """The only blob of an image in a store in tmp_path. It is old enough for the garbage collection."""
    files = Store(tmp_path, limit=100)
    digest = hashlib.sha256(b"image").hexdigest()
    files.add(digest, [b"image"])
    files.put("image/app:1", digest, [digest])
    os.utime(files.path(digest), (0, 0))
    return files.path(digest)


INDEX_DAMAGE: dict[str, Callable[[Path], object]] = {
    "empty": lambda file: file.write_text(""),
    "no entries": lambda file: file.write_text("{}"),
    "a list": lambda file: file.write_text("[1]"),
    "binary": lambda file: file.write_bytes(b"\x80" * 100),
    "another name": lambda file: file.write_text(file.read_text().replace("app:1", "app:3")),
    "missing": Path.unlink,
}


@pytest.mark.parametrize("kind", INDEX_DAMAGE)
def test_a_damaged_index_loses_no_image(tmp_path: Path, old_blob: Path, kind: str) -> None:
    for name in ("entries.json", "entries.copy.json", "entries.json"):  # each start repairs the damaged copy
        INDEX_DAMAGE[kind](tmp_path / name)
        files = Store(tmp_path, limit=100)
        files.collect_garbage()
        assert list(files.entries) == ["image/app:1"] and old_blob.exists()
        assert not files.index.has_lost_entries


@pytest.mark.parametrize("kind", ["empty", "missing"])
def test_no_blob_is_deleted_after_both_copies_of_the_index_are_lost(tmp_path: Path, old_blob: Path, kind: str) -> None:
    for file in tmp_path.glob("entries*.json"):
        INDEX_DAMAGE[kind](file)
    for _ in range(2):  # the second start finds an intact index without entries
        Store(tmp_path, limit=100).collect_garbage()
        assert old_blob.exists()
    (tmp_path / LOSS_MARKER).unlink()
    Store(tmp_path, limit=100).collect_garbage()
    assert not old_blob.exists()


def test_the_loss_of_the_index_is_reported(planes: list[Layout]) -> None:
    marker = planes[0].path(paths.CONTENT_STORE) / LOSS_MARKER
    marker.touch()
    warnings = images.usage(client(planes[0]))[1]
    marker.unlink()
    assert warnings[-1].endswith("sudo rm /var/lib/nodebake-content/entries.lost")


# ---- payloads.iso


@pytest.fixture
def machine(planes: list[Layout], secrets: store.Secrets, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> System:
    """The first control plane during its first boot, with a volume that has the label nodebake."""
    system = System(tmp_path / "machine")
    write_atomic(system.path("/dev/disk/by-label/nodebake"), "")
    write_atomic(system.path(paths.SIGNING_PUBLIC_KEY), secrets.signing.public_pem)
    monkeypatch.setattr(share_payloads, "local_client", lambda: client(planes[0]))
    return system


def attach_volume(machine: System, payload: bytes, secrets: store.Secrets) -> Path:
    """Put a payloads.iso with two layers into the drive, and return the device."""
    blobs = [Blob.of("layers/first.img", b"first"), Blob.of("layers/second.img", payload)]
    return seed.write_payloads(blobs, machine.path("/dev/disk/by-label/nodebake"), secrets, mtime=1)


@pytest.mark.parametrize(
    ("fault", "exit_code"),
    [
        ("no manifest", ExitCode.CORRUPT_ARTIFACT),
        ("another key", ExitCode.BAD_SIGNATURE),
        ("another payload", ExitCode.CORRUPT_ARTIFACT),
    ],
)
def test_a_volume_that_the_cluster_has_not_signed_stores_nothing(
    planes: list[Layout], secrets: store.Secrets, machine: System, fault: str, exit_code: ExitCode
) -> None:
    signer = artifacts.secrets(machine.root, samples.ha()) if fault == "another key" else secrets
    device = attach_volume(machine, b"genuine", signer)
    if fault == "no manifest":
        device.write_bytes(device.read_bytes().replace(b"manifest", b"whatever"))
    elif fault == "another payload":
        device.write_bytes(device.read_bytes().replace(b"genuine", b"swapped"))
    before = set(planes[0].path(paths.CONTENT_STORE).rglob("*"))
    with pytest.raises(InstallError) as caught:
        share_payloads.upload_from_iso(machine)
    assert caught.value.exit_code == exit_code
    assert set(planes[0].path(paths.CONTENT_STORE).rglob("*")) == before


def test_the_volume_of_an_earlier_build_displaces_no_payload(
    planes: list[Layout], secrets: store.Secrets, machine: System
) -> None:
    for payload in (b"current", b"earlier"):
        attach_volume(machine, payload, secrets)
        share_payloads.upload_from_iso(machine)
    for payload in (b"current", b"earlier"):
        assert client(planes[0], NODE).send("GET", f"/payloads/{hashlib.sha256(payload).hexdigest()}") == payload


# ---- the update bundle


@pytest.fixture(scope="module")
def secrets(planes: list[Layout]) -> store.Secrets:
    return store.open(planes[0].root.parent / "secrets", planes[0].cluster, now=datetime.now(UTC))


@pytest.fixture(scope="module")
def file(planes: list[Layout], secrets: store.Secrets) -> Path:
    cluster = planes[0].cluster
    folder = planes[0].root.parent
    update = Update(cluster, secrets, Lineage(Generation(7)), {})
    parts = artifacts.Parts(folder / "parts", addons=True)
    for node in cluster.nodes:
        built, tarball = artifacts.bake(folder, cluster, node, parts, secrets)
        update.add(node, nodes.read(tarball, secrets).packed, built)
    update.write(folder / "update.tar")
    write_atomic(System(folder).path(paths.SIGNING_PUBLIC_KEY), secrets.signing.public_pem)
    return folder / "update.tar"


def read(content: bytes, root: Path) -> tuple[Bundle, dict[str, bytes]]:
    bundle = Bundle(System(root), io.BytesIO(content), root)
    return bundle, {part.digest: b"".join(bundle.read(part)) for part in bundle.manifest.included}


def test_changed_and_foreign_files_are_refused(file: Path, secrets: store.Secrets, tmp_path: Path) -> None:
    content = file.read_bytes()
    with tarfile.open(file) as tar:
        places = [member.offset_data + step for member in tar for step in (0, member.size // 2, member.size - 1)]
    for at in (0, *places):
        for wrong in (content[:at], content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :]):
            with pytest.raises(InstallError):
                read(wrong, file.parent)
    write_atomic(System(tmp_path).path(paths.SIGNING_PUBLIC_KEY), secrets.service_account.public_pem)
    with pytest.raises(InstallError, match="of another cluster"):
        read(content, tmp_path)


def test_a_machine_derives_the_manifest_of_its_tarball(file: Path, secrets: store.Secrets) -> None:
    bundle, blobs = read(file.read_bytes(), file.parent)
    assert len(blobs) == len(bundle.carried), "a layer that roles share is carried once"
    for name in bundle.manifest.machines:
        assert bundle.manifest.manifest_of(name) == nodes.read(file.parent / f"nodes/{name}.tar", secrets).manifest


def test_only_one_key_opens_the_files_of_a_machine(planes: list[Layout], file: Path, secrets: store.Secrets) -> None:
    Audit(planes[0].cluster, secrets).payload([File("/update", data=file.read_bytes())], "the update")
    bundle, blobs = read(file.read_bytes(), file.parent)
    targets = bundle.manifest.machines
    encrypted = blobs[bundle.manifest.node_files.digest]
    assert sum(target.size for target in targets.values()) == len(encrypted)
    for name, target in targets.items():
        part = encrypted[target.offset :][: target.size]
        keys = {
            owner: pyrage.x25519.Identity.from_str(key.decode().strip()) for owner, key in secrets.update_keys.items()
        }
        packed = pyrage.decrypt(part, [keys.pop(WORKERS if target.role == "worker" else name)])
        assert hashlib.sha256(packed).hexdigest() == target.node_files
        with pytest.raises(pyrage.DecryptError):
            pyrage.decrypt(part, list(keys.values()))


@pytest.mark.needs("age")
def test_a_machine_gets_only_its_own_files_and_reports_only_for_itself(planes: list[Layout], file: Path) -> None:
    bundle, blobs = read(file.read_bytes(), file.parent)
    root = client(planes[0])
    rollout = Rollout(bundle.digest, 7, 1.0, 10, 60)
    for digest, content in {bundle.digest: bundle.signed_manifest, **blobs}.items():
        root.send("PUT", f"/blobs/{digest}", content)
    root.call("PUT", "/update/rollout", rollout.document())
    clients = {
        "worker-1": client(planes[0], NODE),
        "control-2": machine_client(planes[0], "control-2"),
        "thin media": machine_client(planes[0], "worker-1"),
        "nobody": client(planes[0], ""),
    }
    for owner, machine in clients.items():
        for name in bundle.manifest.machines:
            answer = machine.call(
                "POST",
                f"/update/reports/{name}",
                report_body(MachineReport(rollout.attempt_id, Phase.FAILED, "a\x1bb")),
            )
            assert bool(answer["rollout"]) == (name == owner)
            if name != owner:
                with pytest.raises(ContentError, match=f"only {name} may read"):
                    machine.send("GET", f"/update/files/{name}")
    packed = clients["worker-1"].send("GET", "/update/files/worker-1")
    assert hashlib.sha256(packed).hexdigest() == bundle.manifest.machines["worker-1"].node_files
    assert clients["control-2"].send("GET", "/update/files/control-2").startswith(b"age-encryption.org")
    reasons = {
        name: report["reason"] for name, report in root.call("GET", "/update/reports").items() if report["reason"]
    }
    assert reasons == {"worker-1": "a b", "control-2": "a b"}


@pytest.mark.slow
def test_nobody_waits_for_the_report_of_a_worker_that_the_update_adds(tmp_path: Path, file: Path) -> None:
    cluster = on_loopback(samples.ha())
    plane = Layout(tmp_path / "plane", cluster, cluster.control_planes[0])
    plane.path(paths.CONTENT_USERS).write_text(
        json.dumps({"pools": {}, "servers": {}, "workers": {}, "nodes": ["system:node:worker-2"]})
    )
    bundle, _ = read(file.read_bytes(), file.parent)
    rollout = Rollout(bundle.digest, 7, 1.0, 10, 60)
    root = client(plane)
    with serving(plane):
        root.send("PUT", f"/blobs/{bundle.digest}", bundle.signed_manifest)
        root.call("PUT", "/update/rollout", rollout.document())
        phases = {name: report["phase"] for name, report in root.call("GET", "/update/reports").items()}
        assert (phases["worker-1"], phases["control-2"]) == (Phase.OFFLINE, Phase.PREPARING)

        write_atomic(
            plane.path(paths.CONTENT_USERS),
            json.dumps({"pools": {}, "servers": {}, "workers": {}, "nodes": [NODE]}).encode(),
        )
        client(plane, NODE).call("POST", "/update/reports/worker-1", report_body(MachineReport(rollout.attempt_id)))
        assert root.call("GET", "/update/reports")["worker-1"]["phase"] == Phase.PREPARING
