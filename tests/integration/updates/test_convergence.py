"""Machines follow the target with real node files, signed bundles, the installer and the content service.

The tests grant the turns. Mounts, services and the checks of the host are replaced.
"""

import io
import json
import shutil
from collections.abc import Iterator
from dataclasses import asdict, replace
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest

from nodebake.agent.cli import main as cli
from nodebake.agent.content.client import ContentError
from nodebake.agent.content.index import FINISHED, PREVIOUS
from nodebake.agent.host import generations, identity
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import CommandResult, System
from nodebake.agent.install import main
from nodebake.agent.install.artifact import Reason
from nodebake.agent.install.logins import accounts
from nodebake.agent.install.store import blobs, generation_store
from nodebake.agent.update.bundle import Bundle
from nodebake.agent.update.command import stored_bundles
from nodebake.agent.update.machine import activation, catch_up, new_machine, offers
from nodebake.agent.update.machine.follower import Follower
from nodebake.builder.artifacts import node as nodes
from nodebake.builder.artifacts.payload import BuiltPayload
from nodebake.builder.artifacts.update import Update
from nodebake.builder.credentials import store
from nodebake.builder.formats.archive import Blob
from nodebake.builder.model.cluster import Cluster, Node, User
from nodebake.builder.render import overlays
from nodebake.protocol import paths
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.facts import LOGINS, login_ids
from nodebake.protocol.updates.generation_record import Finished, GenerationRecord
from nodebake.protocol.updates.rollout import Assignment, MachineReport, Phase, Rollout, RolloutState
from nodebake.protocol.updates.target import Build, ClusterTarget
from tests.support import samples
from tests.support.builder import artifacts
from tests.support.content_service.content import certificate, client, machine_client, serving
from tests.support.machines.layout import IMAGES, Layout, on_loopback
from tests.support.machines.machine import Machine, without_host
from tests.support.updates.generations import FIRST, NEWEST, REKEYED, child

pytestmark = [pytest.mark.slow, pytest.mark.needs("age")]
NAMES = ("worker-1", "control-2")


def layer(name: str, contents: dict[str, str]) -> Blob:
    """Return a layer in the format of tests/support/machines/machine.py."""
    data = json.dumps(contents).encode()
    return Blob.of(f"layers/{name}-{Blob.of('', data).part.digest[:16]}.img", data)


def payload_of(cluster: Cluster, node: Node, release: str) -> BuiltPayload:
    files = [file for file in overlays.payload(cluster, node.role) if not file.path.startswith(overlays.CURRENT)]
    contents = {f"/files{file.path}": file.data.decode() for file in files if file.data}
    contents |= {f"/files{paths.FIRST_BOOT}": "", "/bin/kubelet": release}
    return BuiltPayload.of([layer("debian", {"/bin/python3": ""}), layer("role", contents)], "agent")


class Media:
    """The node files and the bundle of one generation."""

    def __init__(
        self, folder: Path, cluster: Cluster, secrets: store.Secrets, head: Head, release: str, users: str
    ) -> None:
        cluster = replace(cluster, users=tuple(User(name, (samples.SSH_KEY,)) for name in users.split()))
        update = Update(cluster, secrets, head.lineage, {})
        self.payloads = {node.name: payload_of(cluster, node, release) for node in cluster.nodes}
        self.packed = {}
        self.files = {}
        for node in cluster.nodes:
            built = self.payloads[node.name]
            files = artifacts.all_node_files(cluster, node, secrets, built, image=IMAGES, lineage=head.lineage)
            self.files[node.name] = {file.path: file.data for file in files}
            self.packed[node.name] = nodes.pack(files, mtime=0)
            update.add(node, self.packed[node.name], built)
        update.write(folder / "update.tar")
        write_atomic(System(folder).path(paths.SIGNING_PUBLIC_KEY), secrets.signing.public_pem)
        self.bundle = Bundle(System(folder), io.BytesIO((folder / "update.tar").read_bytes()), folder)
        self.build = Build(head.generation, self.bundle.digest)


class Site:
    """A control plane, and four generations.

    2 replaces the user mallory by bob. 3 removes bob and control-3, and replaces credentials. Both change payload and
    settings, and 4 changes neither.
    """

    def __init__(self, folder: Path) -> None:
        sample = samples.ha()
        cluster = on_loopback(replace(sample, nodes=(*sample.control_planes, *sample.workers[:2])))
        self.plane = Layout(folder / "plane", cluster, cluster.nodes[0], folder)
        self.content = client(self.plane)
        old = store.open(folder / "secrets", cluster, now=datetime.now(UTC))
        new = store.rekey(folder / "secrets", cluster, ["worker-1"], now=datetime.now(UTC))
        smaller = replace(cluster, max_pods=93, nodes=tuple(node for node in cluster.nodes if node.name != "control-3"))
        self.media = {
            1: Media(folder, cluster, old, FIRST, "a", "alice mallory"),
            2: Media(folder, replace(cluster, max_pods=92), old, REKEYED, "b", "alice bob"),
            3: Media(folder, smaller, new, NEWEST, "c", "alice"),
            4: Media(folder, smaller, new, child(NEWEST, 4), "c", "alice"),
        }
        head = Head(NEWEST.lineage, {LOGINS: login_ids("alice", [samples.SSH_KEY], None)})
        generations.remember(System(self.plane.root), GenerationRecord(head))
        self.rollout = Rollout("", 0, 0, 10, 60, state=RolloutState.UPDATING)

    def confirm(self, *numbers: int) -> None:
        """Start the rollout of the last of these plans, in a cluster that was installed with generation 1."""
        target = ClusterTarget.first(Build(FIRST.generation))
        started = self.rollout.started + 100
        for number in numbers:
            if number > target.confirmed.number:
                stored_bundles.distribute(self.media[number].bundle, self.content, has_peers=False)
            build = self.media[number].build if number > 1 else Build(FIRST.generation)
            target = replace(target, is_finished=True).moved_to(build, started)
            stored_bundles.keep(self.content, target, has_peers=False)
        generations.remember_target(System(self.plane.root), target)
        self.rollout = replace(
            self.rollout,
            manifest=target.confirmed.bundle,
            generation=target.confirmed.number,
            started=started,
            target=target,
            is_rollback=target.is_rollback,
        )
        self.grant_turns()

    def grant_turns(self, *names: str) -> None:
        assignments = dict.fromkeys(names, Assignment.ACTIVATE)
        self.rollout = replace(self.rollout, assignments=assignments, sequence=self.rollout.sequence + 1)
        self.content.call("PUT", "/update/rollout", self.rollout.document())


class Server(Machine):
    """A machine of the site. `users` has the names of those who can log in."""

    def __init__(self, root: Path, site: Site) -> None:
        super().__init__(root)
        self.site = site
        self.users: set[str] = set()

    def install_from_iso(self, name: str, number: int) -> None:
        self.name = name
        media = self.site.media[number]
        for blob in media.payloads[name].blobs:
            write_atomic(blobs.path(self.system, blob.part), artifacts.content_of(blob))
        manifest = media.bundle.manifest.manifest_of(name)
        artifact = generation_store.prepare(self.system, manifest, media.packed[name].data, paths.STAGED_ARTIFACT)
        assert self.install(artifact, Reason.INSTALL) == 0
        self.path(paths.NEW_MACHINE).unlink()
        self.path(paths.UPDATE_RUNTIME).mkdir()
        self.write(paths.KUBELET_CERTIFICATE, certificate(self.site.plane, f"system:node:{name}").read_text())
        self.follower = Follower(self.system, identity.identity(self.system), Mock(problems=[]))

    def apply_accounts(self, system: System, *_: object) -> None:
        self.users = set(accounts._wanted(system))

    def report(self) -> MachineReport:
        """Let the machine prepare its next step, and return its report as the coordinator gets it."""
        if identity.identity(self.system).role == "control-plane" and (target := self.site.rollout.target):
            generations.remember_target(self.system, target)  # as its coordinator does, from etcd
        for _ in range(20):
            self.site.grant_turns()
            self.follower.reconcile()
            self.follower.reconcile()  # sends the result
            report = MachineReport.parse(self.site.content.call("GET", "/update/reports")[self.name])
            if report.phase != Phase.PREPARING:
                break
        return report

    def take_turn(self) -> None:
        report = self.report()
        assert report.phase == Phase.READY, report.reason
        self.site.grant_turns(self.name)
        self.follower.reconcile()
        activation.carry_out(self.system)
        assert not activation.load(self.system).reason

    @property
    def position(self) -> str:
        self.report()
        return ": ".join(filter(None, self.site.content.call("GET", "/positions")[self.name]))

    def assert_has(self, *, software: int, credentials: int) -> None:
        assert self.release == " abcc"[software]
        expected = dict.fromkeys((paths.GENERATION, "/etc/kubernetes/kubelet.yaml"), software)
        newest = (paths.ACCOUNTS, paths.API_SERVERS, paths.BOOTSTRAP_KUBECONFIG, paths.ETCD_ROSTER)
        for path, number in (expected | dict.fromkeys(newest, credentials)).items():
            assert self.system.read(path) == self.site.media[number].files[self.name].get(path), path


@pytest.fixture(scope="module")
def site(module_path: Path) -> Iterator[Site]:
    site = Site(module_path)
    with serving(site.plane):
        yield site


@pytest.fixture
def server(site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Server:
    server = Server(tmp_path / "machine", site)
    without_host(monkeypatch)
    for name in ("identity_check", "ancestry_check", "preflight", "network", "network_checks", "etcd_space", "cleanup"):
        monkeypatch.setattr(main, name, MagicMock(etcd_data_owner=lambda _: "owner"))
    replacements = {
        "cli.main.signal": Mock(),  # preparations run in another thread
        "install.fetch.MAX_PAUSE_S": 0,
        "install.main.System": lambda: server.system,
        "install.main.share_payloads": Mock(),
        "install.main._prepare_system": server.apply_accounts,
        "install.logins.accounts.apply": server.apply_accounts,
        "install.generation_record.ask_etcd": Mock(side_effect=ConnectionRefusedError),
        "install.entry.run": lambda command, **_: CommandResult("", cli.main(command[1:])),
        "install.transient_unit.run_in_unit": lambda system, command, title, **_: cli.main(command[1:]),
        "status.health.find_problems": lambda system: [],
        "update.machine.prepare.images": Mock(),
        "update.machine.activation.start_unit": Mock(),
        "update.machine.activation._wait_until_healthy": Mock(),
    }
    for name, replacement in replacements.items():
        monkeypatch.setattr(f"nodebake.agent.{name}", replacement)
    monkeypatch.setattr(Follower, "_wait_for_activation", Mock())
    monkeypatch.setattr(paths, "PROGRAMS", Path(shutil.which("age") or "").parent)
    return server


def test_a_worker_that_was_off_until_after_a_rollback_loses_removed_users_before_its_turn(
    site: Site, server: Server
) -> None:
    server.install_from_iso("worker-1", 1)
    assert server.users == {"alice", "mallory"}
    site.confirm(2, 3, 2)
    site.content.call("PUT", "/update/rollout", replace(site.rollout, state=RolloutState.ABORTED).document())
    server.follower.reconcile()
    assert server.users == {"alice"}
    for reason in ("it has not installed generation 2", "it lacks the credentials"):
        assert server.position.startswith(f"behind: {reason}")
        assert server.users == {"alice"}, "the target has bob, whom the withdrawn update has removed"
        server.take_turn()
        assert server.users == {"alice"}
    server.assert_has(software=2, credentials=3)
    assert server.position == "at target"
    assert generation_store.prepared(server.system) is None


@pytest.mark.parametrize("name", NAMES)
def test_a_machine_from_the_withdrawn_iso_goes_back_and_forward_again(site: Site, server: Server, name: str) -> None:
    server.install_from_iso(name, 3)
    site.confirm(2, 3, 2)
    assert server.position == "ahead: it runs a withdrawn update"
    server.take_turn()
    server.assert_has(software=2, credentials=3)
    assert server.position == "at target"
    site.confirm(2, 3, 2, 3)
    server.take_turn()
    server.assert_has(software=3, credentials=3)
    assert not server.system.exists(paths.CREDENTIALS_SOURCE)


def test_a_founder_returns_to_its_own_files(site: Site, server: Server) -> None:
    server.install_from_iso("worker-1", 1)
    for plans in ([2], [3], [3, 1]):  # update 2 never finishes
        site.confirm(*plans)
        server.take_turn()
    server.assert_has(software=1, credentials=3)
    assert server.position == "at target"


def test_a_rollback_by_hand_stands_until_the_next_plan(site: Site, server: Server) -> None:
    server.install_from_iso("worker-1", 2)
    site.confirm(2, 3)
    server.take_turn()
    assert cli.main(["install", "--reason=rollback"]) == 0
    assert server.position.startswith("behind: it was changed by hand")
    assert server.report().phase == Phase.SKIPPED
    site.confirm(2, 3, 3)
    server.take_turn()
    server.assert_has(software=3, credentials=3)


def test_a_later_iso_stays_ahead_and_its_rollback_restarts_nothing(site: Site, server: Server) -> None:
    server.install_from_iso("control-2", 4)
    site.confirm(3)
    assert server.position == "ahead: it has generation 4, which no plan has confirmed"
    assert server.report().phase == Phase.DONE
    site.confirm(3, 4, 3)
    assert server.report().restarts_nothing
    server.take_turn()
    assert server.position == "at target"


def test_a_control_plane_keeps_the_credentials_that_it_has_prepared(site: Site, server: Server) -> None:
    server.install_from_iso("control-2", 2)
    site.confirm(2, 3, 2)
    assert server.report().is_optional
    for _ in range(2):
        catch_up.record_installation(server.system, GenerationRecord(finished=Finished(REKEYED.generation, Mock(), {})))
    server.take_turn()
    server.assert_has(software=2, credentials=3)


def test_a_new_control_plane_catches_up_without_the_withdrawn_software(site: Site, server: Server) -> None:
    server.install_from_iso("control-2", 1)
    site.confirm(2, 3, 2)
    site.content.call("PUT", f"/entries/{FINISHED}", [site.rollout.manifest])
    machine = identity.identity(server.system)
    available = offers.find(server.system, machine) or []
    installation = new_machine.choose(server.system, machine, available)
    assert installation
    catch_up.CatchUp(server.system, machine, Mock())._install(installation, available)
    server.assert_has(software=2, credentials=3)
    assert new_machine.choose(server.system, machine, available) is None


@pytest.mark.parametrize("route", ["/update/files", "/update/finished"])
def test_a_worker_gets_only_its_own_earlier_files(site: Site, route: str) -> None:
    site.confirm(2, 3, 2)
    site.content.call("PUT", f"/entries/{FINISHED}", [site.rollout.manifest])
    earlier = site.media[2]
    query = f"?bundle={earlier.bundle.digest}"
    worker = client(site.plane, "system:node:worker-1")
    assert worker.send("GET", f"{route}/worker-1{query}") == earlier.packed["worker-1"].data
    for asker, name in ((worker, "worker-2"), (worker, "control-2"), (client(site.plane, ""), "worker-1")):
        with pytest.raises(ContentError):
            asker.send("GET", f"{route}/{name}{query}")
    unlisted = site.media[1].bundle
    site.content.send("PUT", f"/blobs/{unlisted.digest}", unlisted.signed_manifest)
    with pytest.raises(ContentError, match="does not have the earlier node files"):
        worker.send("GET", f"{route}/worker-1?bundle={unlisted.digest}")


def test_a_removed_control_plane_is_not_offered_the_previous_bundle(site: Site) -> None:
    site.confirm(2, 3)
    assert PREVIOUS in machine_client(site.plane, "control-2").call("GET", "/update/bundles")
    assert machine_client(site.plane, "control-3").call("GET", "/update/bundles") == {}


@pytest.mark.parametrize("position", [None, 1, "ab", ["other", ""], [[], ""]])
def test_a_report_with_an_invalid_position_is_refused(site: Site, position: object) -> None:
    report = asdict(MachineReport()) | {"position": position}
    with pytest.raises(ContentError):
        client(site.plane, "system:node:worker-2").call("POST", "/update/reports/worker-2", report)
    assert "worker-2" not in site.content.call("GET", "/positions")
