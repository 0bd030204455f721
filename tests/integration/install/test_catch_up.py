"""Machines from old ISOs, beside a real etcd and the content service of a control plane."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

from nodebake.agent.content.client import ContentError
from nodebake.agent.content.index import FINISHED, OFFERED, parse_entries
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.install.store import blobs, generation_store
from nodebake.agent.update.bundle import Bundle
from nodebake.builder.artifacts import node as nodes
from nodebake.builder.artifacts import payload
from nodebake.builder.artifacts.update import Update
from nodebake.builder.credentials import store, tokens
from nodebake.builder.model.files import File
from nodebake.builder.model.history import blob_id
from nodebake.builder.render import overlays
from nodebake.protocol import paths
from nodebake.protocol.updates import update_round
from nodebake.protocol.updates.generation import Lineage
from nodebake.protocol.updates.rotation import CA, ENCRYPTION, SERVICE_ACCOUNT
from tests.support import samples
from tests.support.builder import artifacts
from tests.support.content_service.content import client, serving
from tests.support.kubernetes.plane import Stand, begun, eventually
from tests.support.machines.layout import Layout, Running, on_loopback
from tests.support.updates.generations import FIRST, FORK, NEWEST, REKEYED

pytestmark = pytest.mark.needs("age")
CURRENT = NEWEST.lineage


@dataclass(frozen=True)
class Site:
    """A cluster whose keys were replaced. `old` has the files from before, and `peer` has those from afterwards."""

    old: Layout
    peer: Layout
    secrets: store.Secrets


def install(machine: Layout, secrets: store.Secrets, lineage: Lineage) -> None:
    """Add the files of an installation that has not finished, and programs that replace systemd."""
    contents = {
        paths.GENERATION: lineage.to_json(),
        paths.KEY_STATE: json.dumps(secrets.keys._asdict()),
        paths.SIGNING_PUBLIC_KEY: secrets.signing.public_pem.decode(),
        paths.VERSIONS: json.dumps(payload.versions(machine.cluster)),
        "/bin/mount": "#!/bin/sh\n",
        "/bin/networkctl": "#!/bin/sh\n",
        "/bin/sync": "#!/bin/sh\n",
        "/bin/systemctl": f'#!/bin/sh\necho "$@" >>{machine.root}/commands\n',
        "/bin/systemd-run": f'#!/bin/sh\necho "$@" >>{machine.root}/commands\n',
    }
    for name, content in contents.items():
        machine.path(name).parent.mkdir(exist_ok=True)
        machine.path(name).write_text(content)
        machine.path(name).chmod(0o755)
    for folder in (paths.UPDATE_FOLDER, paths.BLOBS):
        machine.path(folder).mkdir(parents=True, exist_ok=True)


@contextmanager
def rotated(folder: Path, binaries: Path, kinds: Sequence[str]) -> Iterator[Site]:
    sample = samples.external_etcd()
    cluster = on_loopback(replace(sample, nodes=(sample.etcd_members[0], *sample.control_planes[:2])))
    old = Layout(folder / "old", cluster, cluster.control_planes[1], binaries)
    install(old, store.open(folder / "secrets", cluster, now=datetime.now(UTC)), FIRST.lineage)
    secrets = store.rekey(folder / "secrets", cluster, (), now=datetime.now(UTC), kinds=kinds)
    peer = Layout(folder / "peer", cluster, cluster.control_planes[0], binaries)
    install(peer, secrets, CURRENT)
    member = Layout(folder / "etcd", cluster, cluster.etcd_members[0], binaries)
    with member.running("etcd.service") as etcd, serving(peer):
        etcd.until("ready to serve client requests")
        yield Site(old, peer, secrets)


def call(machine: Layout, code: str) -> None:
    """Run Python code with the machine's copy of the agent."""
    imports = "from nodebake.agent.content.client import Client; from nodebake.agent.update.machine.catch_up import *"
    environment = {"PATH": f"{machine.path('/bin')}:{os.environ['PATH']}"}
    command = [sys.executable, "-Bc", f"{imports}; {code}"]
    result = subprocess.run(command, cwd=machine.path(overlays.CURRENT), env=environment, capture_output=True)
    assert result.returncode == 0, result.stderr.decode()


def reconcile(machine: Layout) -> str:
    """Let a control plane compare itself with the cluster, and return the problem that it reports."""
    call(machine, "CatchUp(System(), behind.identity.identity(System()), lambda: None).reconcile()")
    return machine.path(paths.BEHIND).read_text() if machine.path(paths.BEHIND).exists() else ""


@contextmanager
def starting_api_server(machine: Layout) -> Iterator[Running]:
    """Run the command that the API server's unit runs first."""
    unit = machine.path("/etc/systemd/system/kube-apiserver.service").read_text()
    [command] = re.findall(r"^ExecStartPre=\+(.*)$", unit, re.MULTILINE)
    log = machine.path("start.log")
    with log.open("wb") as output, subprocess.Popen(command.split(), stderr=output) as process:
        try:
            yield Running(process, log)
        finally:
            process.kill()


def upload(plane: Layout, verifier: System, path: Path, entry: str) -> Bundle:
    content = client(plane)
    with path.open("rb") as file:
        bundle = Bundle(verifier, file, path.parent)
        for part in bundle.manifest.included:
            content.send("PUT", f"/blobs/{part.digest}", bundle.read(part))
    content.send("PUT", f"/blobs/{bundle.digest}", bundle.signed_manifest)
    content.call("PUT", f"/entries/{entry}", [bundle.digest, *(part.digest for part in bundle.carried)])
    return bundle


def finish_update(site: Site) -> Bundle:
    """Give a bundle to the peer, and record its generation as finished. Each machine has one omitted layer."""
    cluster = site.peer.cluster
    folder = site.peer.root.parent
    update = Update(cluster, site.secrets, CURRENT, {})
    parts = artifacts.Parts(folder / "parts", addons=True)
    for node in cluster.control_planes:
        built, tarball = artifacts.bake(folder, cluster, node, parts, site.secrets)
        update.add(node, nodes.read(tarball, site.secrets).packed, built)
    for machine, blob in zip((site.old, site.peer), built.blobs[:2], strict=True):
        machine.path(f"{paths.BLOBS}/{blob.part.digest}").write_bytes(artifacts.content_of(blob))
    update.write(folder / "update.tar", omitted=[blob_id(blob.part.digest) for blob in built.blobs[:2]])
    bundle = upload(site.peer, System(site.peer.root), folder / "update.tar", OFFERED)
    call(
        site.peer,
        "from nodebake.protocol.updates import update_round;"
        f"import nodebake.agent.content.client as content, nodebake.agent.update.machine.catch_up as module;"
        f"context = content.client_context(paths.CONTENT_CERTIFICATE, paths.CONTENT_KEY);"
        f"module.local_client = lambda seconds: Client('{site.peer.node.address}', context, seconds);"
        f"record_finished(System(), {bundle.digest!r}, update_round.parse({bundle.signed_manifest!r}))",
    )
    return bundle


def assert_is_being_installed(machine: Layout, bundle: Bundle) -> None:
    system = System(machine.root)
    prepared = generation_store.prepared(system)
    assert prepared and prepared.manifest == bundle.manifest.manifest_of(machine.node.name)
    assert not blobs.missing(system, prepared.payload.parts)
    assert f"--reason=update {prepared.folder}" in machine.path("commands").read_text()


def test_a_control_plane_with_retired_keys_catches_up_before_it_serves(binaries: Path, tmp_path: Path) -> None:
    with rotated(tmp_path, binaries, [SERVICE_ACCOUNT, ENCRYPTION]) as site:
        bundle = finish_update(site)
        with starting_api_server(site.old) as start:
            start.until("has keys that the cluster has replaced")
            assert reconcile(site.old) == ""
            assert "restart kube-apiserver.service" in site.old.path("commands").read_text()
            assert_is_being_installed(site.old, bundle)
            install(site.old, site.secrets, CURRENT)
            assert start.process.wait(120) == 1, "this start has copies of the old keys"
        with starting_api_server(site.old) as start:
            assert start.process.wait(120) == 0
        assert client(site.peer, "").call("GET", "/update/bundles") == {}


def test_a_control_plane_with_retired_cas_says_what_to_do_until_an_update_repairs_it(
    binaries: Path, tmp_path: Path
) -> None:
    with rotated(tmp_path, binaries, [CA]) as site, starting_api_server(site.old) as start:
        start.until("cannot start the API server")
        assert re.search("out of service: .*CAs were replaced.* sudo nodebake apply BUNDLE", reconcile(site.old))
        bundle = finish_update(site)
        assert reconcile(site.old) == ""
        assert_is_being_installed(site.old, bundle)
        assert start.process.poll() is None


def test_a_control_plane_of_an_abandoned_cluster_catches_up_even_after_it_has_lost_etcd(
    binaries: Path, tmp_path: Path
) -> None:
    with rotated(tmp_path, binaries, [ENCRYPTION]) as site:
        old = site.old
        write_atomic(old.path(paths.INSTALLED), "digest")
        write_atomic(old.path(paths.KUBELET_CERTIFICATE), "of the empty cluster")
        assert reconcile(old) == "" and not old.path(paths.NEW_MACHINE).exists()
        call(
            site.peer,
            "from nodebake.agent.restore.control_planes import *;"
            "from nodebake.protocol.updates.generation_record import GenerationRecord;"
            "abandon_other_cluster(System(), Index('site', GenerationRecord(), {}, 0), Progress('backup'))",
        )
        with starting_api_server(old) as start:
            start.until("has replaced this empty cluster")
        assert "restore site" in reconcile(old)
        assert not old.path(paths.KUBELET_CERTIFICATE).exists()

        bundle = finish_update(site)
        # etcd refuses this machine once the other members have new CAs.
        refused = "def refuse(*_): raise etcd.EtcdError('refused')"
        catch_up = "CatchUp(System(), identity(System()), lambda: None).reconcile()"
        call(old, f"exec({refused!r}); generation_record.synchronize = refuse; {catch_up}")
        assert_is_being_installed(old, bundle)


def test_a_generation_that_all_control_planes_got_by_hand_is_finished(binaries: Path, tmp_path: Path) -> None:
    with rotated(tmp_path, binaries, [ENCRYPTION]) as site:
        assert site.secrets.previous is not None
        for machine in (site.peer, site.old):
            machine.path(paths.INSTALLED).write_text("digest")
            assert reconcile(machine) == "", "one control plane with a newer ISO must not stop the others"
        install(site.old, site.secrets, CURRENT)
        reconcile(site.old)
        install(site.old, site.secrets.previous, FIRST.lineage)
        assert re.search("out of service: .*No other control plane has newer files", reconcile(site.old))
        install(site.old, site.secrets, FORK.lineage)
        assert re.search("out of service: .*it is a fork.*git-and-ci.md", reconcile(site.old))
        assert reconcile(site.peer) == ""


def test_bundles_are_staged_and_shared_without_an_api_server(binaries: Path, tmp_path: Path) -> None:
    with rotated(tmp_path, binaries, [CA]) as site:
        machine = site.peer
        parts = artifacts.Parts(tmp_path / "parts", addons=True)
        built, tarball = artifacts.bake(tmp_path, machine.cluster, machine.node, parts, site.secrets)
        omitted = built.blobs[0].part.digest
        for name, head, left_out in (("earlier", REKEYED, []), ("newest", NEWEST, [blob_id(omitted)])):
            update = Update(machine.cluster, site.secrets, head.lineage, {})
            update.add(machine.node, nodes.read(tarball, site.secrets).packed, built)
            update.write(tmp_path / name, omitted=left_out)

        def stage(*names: str) -> None:
            code = f"""from nodebake.agent.update.machine.apply_bundle import *
context = client_context(paths.CONTENT_CERTIFICATE, paths.CONTENT_KEY)
share_payloads.local_client = lambda: Client('{machine.node.address}', context, 60)
with opened(System(), [Path('{tmp_path}', name) for name in {names}]) as bundles:
    stage(System(), bundles)
    share(bundles)"""
            call(machine, code)

        with pytest.raises(AssertionError, match="pass the earlier bundles"):
            stage("newest")
        blob = tmp_path / "blobs" / omitted
        aside = blob.rename(tmp_path / "aside")
        with pytest.raises(AssertionError, match=f"blobs/{omitted} is missing"):
            stage("earlier", "newest")
        aside.rename(blob)
        stage("earlier", "newest")
        assert not blobs.missing(System(machine.root), built.payload.parts)
        entry = parse_entries(client(machine).send("GET", "/entries"))[OFFERED]
        assert omitted in entry.blobs
        assert update_round.parse(client(machine).send("GET", f"/blobs/{entry.top}")).lineage == CURRENT


def finish_for_workers(plane: Stand, worker: Layout) -> None:
    """Store a finished bundle. Each machine's files have its token, at the path that the service's copy expects."""
    built = artifacts.fake_payload(plane.folder, plane.cluster, worker.node, artifacts.Parts(plane.folder / "parts"))
    update = Update(plane.cluster, plane.secrets, CURRENT, {})
    for node in plane.cluster.nodes:
        kubeconfig = tokens.bootstrap_kubeconfig(plane.cluster, node, plane.secrets)
        file = File(str(plane.machine.path(kubeconfig.path)), data=kubeconfig.data)
        update.add(node, nodes.pack([file], mtime=0), built)
    update.write(plane.folder / "update.tar")
    upload(plane.machine, System(worker.root), plane.folder / "update.tar", FINISHED)


def test_only_a_valid_token_gets_a_workers_files_before_its_kubelet_starts(binaries: Path, tmp_path: Path) -> None:
    sample = samples.ha()
    cluster = on_loopback(replace(sample, nodes=(sample.control_planes[0], *sample.workers[:2])))
    with begun(tmp_path, binaries, cluster) as (plane, _), serving(plane.machine):
        worker = Layout(plane.folder / "worker", cluster, cluster.workers[0], binaries)
        install(worker, plane.secrets, FIRST.lineage)
        gate = [str(worker.path(paths.NODEBAKE)), "wait-until-current"]
        worker.path(paths.NEW_MACHINE).touch()
        subprocess.run(gate, check=True, timeout=120)  # the cluster has had no update

        finish_for_workers(plane, worker)
        token = plane.bearer("worker-1")
        for unknown in ("", token):  # no controller has created the token yet
            for path in ("/update/finished", "/update/finished/worker-1"):
                with pytest.raises(ContentError, match="does not confirm"):
                    client(plane.machine, "", unknown).send("GET", path)
            with pytest.raises(ContentError, match="access denied"):
                client(plane.machine, "", unknown).send("GET", f"/payloads/{'0' * 64}")
        with plane.daemon(plane.artifact(1)):
            eventually(lambda: plane.secret("worker-1") is not None, "the token exists")
        worker.path(paths.NEW_MACHINE).touch()
        with subprocess.Popen(gate) as start:
            try:
                eventually(lambda: "is installing" in (System(worker.root).text(paths.BEHIND) or ""), "it is behind")
                reconcile(worker)
                assert "--reason=update" in worker.path("commands").read_text()
                assert start.poll() is None
            finally:
                start.kill()
        for credentials in (("", token), ("system:node:worker-1", "")):
            assert client(plane.machine, *credentials).send("GET", "/update/finished/worker-1")
            for name in ("worker-2", "control-1"):
                with pytest.raises(ContentError, match="no such worker"):
                    client(plane.machine, *credentials).send("GET", f"/update/finished/{name}")
