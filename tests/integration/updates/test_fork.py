"""A clone that has forgotten `git pull` tries every way into a cluster with a real etcd and API server."""

import hashlib
import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

from nodebake.agent.controller.nodes.bootstrap_tokens import SECRETS
from nodebake.agent.host.files import write_atomic
from nodebake.agent.kube.client import Api, ApiError
from nodebake.agent.kube.client_certificates import Identity
from nodebake.builder.artifacts import node as nodes
from nodebake.builder.artifacts.payload import NOT_BUILT
from nodebake.builder.artifacts.update import Update
from nodebake.builder.credentials import store
from nodebake.builder.credentials.profiles import admin_owner
from nodebake.builder.model.files import File
from nodebake.builder.render import overlays
from nodebake.protocol import paths
from nodebake.protocol.updates import facts
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.facts import REVOKED, Topic
from tests.support import samples
from tests.support.builder import artifacts
from tests.support.content_service.content import serving
from tests.support.kubernetes.plane import RECORD, Stand, begun, eventually
from tests.support.machines.layout import IMAGES, Layout, on_loopback
from tests.support.updates.generations import ADOPTION, FIRST, FORK, NEWEST

pytestmark = [pytest.mark.gate, pytest.mark.needs("age")]
STATE_FILES = (paths.GENERATION, paths.FACTS, paths.VERSIONS, paths.KEY_STATE, paths.SIGNING_PUBLIC_KEY)
PRELUDE = """
import sys
from pathlib import Path
from unittest.mock import MagicMock
from nodebake.agent.host import generations
from nodebake.agent.host.system import System
from nodebake.agent.install import generation_record
from nodebake.agent.install.checks import ancestry_check
from nodebake.agent.update.machine import behind
from nodebake.agent.update.command import commit, main as command, review
sys.excepthook = lambda kind, error, traceback: print(kind.__name__, error)
"""
# No followers run here. The command's own checks, its questions and its writes to etcd are real.
UPDATE = """
names = "preflight removal_plan plan progress stored_bundles node_files readiness wait_until_prepared backups"
for name in [*names.split(), "volume_plan", "masters"]:
    replacement = MagicMock()
    for module in (command, review, commit):
        setattr(module, name, replacement)
command.removal_plan.create.return_value = MagicMock(returning=[], announced=dict(), revision=0)
review.volume_plan.VolumePlan.return_value = MagicMock(describe=list, risks=list, unsaved=None)
command.progress.follow = lambda system, rollout: print("started the", rollout.title)
command.start(System(), Path({file!r}), None, command.Options({dry_run}, True, 10, 60, 0))
"""


@dataclass(frozen=True)
class Build:
    """A generation with its secrets."""

    head: Head
    secrets: store.Secrets

    def files(self, machine: Layout) -> list[File]:
        return artifacts.all_node_files(
            machine.cluster,
            machine.node,
            self.secrets,
            NOT_BUILT,
            image=IMAGES,
            lineage=self.head.lineage,
            facts=self.head.facts,
        )

    def write(self, machine: Layout) -> None:
        """Put the files on a machine without any check, as an ISO does on a machine that is cut off."""
        for file in self.files(machine):
            if file.path.startswith((*STATE_FILES, paths.INVENTORY, "/etc/nodebake/objects/")):
                machine.path(file.path).parent.mkdir(exist_ok=True)
                machine.path(file.path).write_bytes(file.data or b"")

    def update(self, machine: Layout, answer: str = "", *, dry_run: bool = False) -> str:
        """Run `nodebake update --yes` with a signed bundle, and return the output."""
        files = [
            File(str(machine.path(file.path)), data=file.data)
            for file in self.files(machine)
            if file.path in STATE_FILES
        ]
        bundle = Update(machine.cluster, self.secrets, self.head.lineage, {})
        bundle.add(machine.node, nodes.pack(files, mtime=0), NOT_BUILT)
        bundle.write(machine.path("update.tar"))
        return run(machine, UPDATE.format(file=str(machine.path("update.tar")), dry_run=dry_run), answer)


def build(head: Head, secrets: store.Secrets, users: str, parent: Build | None = None) -> Build:
    credentials = {name: token.id for name, token in secrets.tokens.items()}
    credentials["admin.conf"] = secrets.admin_user("admin").rpartition(":")[2]
    topics: dict[str, dict[str, str]] = {Topic.CREDENTIALS: credentials, Topic.USERS: dict.fromkeys(users.split(), "")}
    topics[REVOKED] = facts.revoked_after(parent.head.facts if parent else {}, topics)
    return Build(replace(head, facts=topics), secrets)


def run(machine: Layout, code: str, answer: str = "") -> str:
    """Run Python code with the machine's copy of the agent. Return the output, which includes an error."""
    command = [sys.executable, "-Bc", PRELUDE + code]
    folder = machine.path(overlays.CURRENT)
    return subprocess.run(command, cwd=folder, input=answer, stdout=subprocess.PIPE, text=True, timeout=120).stdout


def synchronize(machine: Layout) -> str:
    return run(machine, "print(generation_record.synchronize(System()).newest.generation)").strip()


def assert_waits(machine: Layout, reason: str) -> None:
    """Assert that the API server of a control plane, or the kubelet of a worker, does not start."""
    with subprocess.Popen(
        [machine.path(paths.NODEBAKE), "wait-until-current"], stderr=subprocess.PIPE, text=True
    ) as start:
        try:
            assert start.stderr and reason in start.stderr.readline()
            assert start.poll() is None
        finally:
            start.kill()


def is_admin(plane: Stand, owner: Build) -> bool:
    identity = Identity(plane.authority, plane.folder / "user.pem", owner.secrets.admin_user("admin"))
    with closing(Api(plane.server, plane.authority.certificate, identity)) as api:
        try:
            api.call("GET", SECRETS)
        except ApiError as error:
            assert error.status == 403
            return False
    return True


def rekey(plane: Stand) -> store.Secrets:
    return store.rekey(
        plane.folder / "secrets", plane.cluster, [admin_owner("admin"), "worker-1"], now=datetime.now(UTC)
    )


@dataclass(frozen=True)
class Site:
    """A cluster that runs `newest`, in which the admin.conf of `first` is revoked. The tests run in their order."""

    plane: Stand
    first: Build
    newest: Build
    fork: Build


@pytest.fixture(scope="module")
def site(binaries: Path, module_path: Path) -> Iterator[Site]:
    sample = samples.ha()
    cluster = on_loopback(replace(sample, nodes=(sample.control_planes[0], sample.workers[0])))
    with begun(module_path, binaries, cluster) as (plane, _), serving(plane.machine):
        first = build(FIRST, plane.secrets, "alice mallory")
        newest = build(NEWEST, rekey(plane), "alice", first)
        first.write(plane.machine)
        options = (
            f"--authority-key={plane.authority.key}",
            f"--runtime={plane.machine.path(paths.CONTROLLER_STATUS).parent}",
        )
        with plane.machine.running("nodebake-controller.service", *options) as controller:
            controller.until_true(lambda: is_admin(plane, first), "bound the first admin.conf")
            newest.write(plane.machine)
            plane.applied(3)
            assert synchronize(plane.machine) == str(NEWEST.generation)
            yield Site(plane, first, newest, build(FORK, plane.secrets, "alice mallory", first))


def test_the_bundle_of_a_stale_clone_is_refused_even_by_a_control_plane_that_is_behind(site: Site) -> None:
    machine = site.plane.machine
    site.first.write(machine)
    machine.path(paths.GENERATION_RECORD).unlink()
    assert f"doit update after={NEWEST.generation.argument}" in site.fork.update(machine)
    assert "has replaced it" in site.first.update(machine)
    assert not is_admin(site.plane, site.first)


def test_a_control_plane_with_a_fork_neither_serves_nor_publishes(site: Site) -> None:
    machine = site.plane.machine
    site.fork.write(machine)
    assert_waits(machine, "it is a fork")
    status = machine.path(paths.CONTROLLER_STATUS)
    eventually(lambda: "is ignored" in json.loads(status.read_text())["state"], "the controller ignores the fork", 30)
    assert synchronize(machine) == str(NEWEST.generation)
    assert not is_admin(site.plane, site.first) and is_admin(site.plane, site.newest)
    site.newest.write(machine)
    assert run(machine, "behind.wait_until_current(); print('serves')") == "serves\n"


def test_control_planes_judge_the_iso_of_a_new_machine(site: Site) -> None:
    worker = Layout(site.plane.folder / "worker", site.plane.cluster, site.plane.cluster.workers[0])
    first_boot = "ancestry_check.check(System(Path('/nonexistent')), System(), is_dry_run=False); print('installs')"
    site.fork.write(worker)
    assert "it is a fork" in run(worker, first_boot)
    write_atomic(worker.path(paths.NEW_MACHINE), "")
    assert_waits(worker, "it is a fork")
    site.first.write(worker)
    assert run(worker, first_boot) == "installs\n"
    known_facts = run(worker, "print(generation_record.find_newest(System()).facts)")
    assert known_facts == "{}\n", "facts are only for control planes"


def test_revocations_outlast_old_files_together_with_an_old_backup(site: Site) -> None:
    plane = site.plane
    site.first.write(plane.machine)
    status = plane.machine.path(paths.CONTROLLER_STATUS)
    digest = hashlib.sha256(plane.machine.path(paths.INVENTORY).read_bytes()).hexdigest()
    eventually(lambda: json.loads(status.read_text())["artifact"] == digest, "the controller has the old files")
    assert run(plane.machine, "generation_record.ask_etcd(System()).member.delete('/nodebake/record')") == ""
    plane.remove(RECORD)
    plane.applied(1)
    assert synchronize(plane.machine) == str(NEWEST.generation)
    eventually(lambda: is_admin(plane, site.newest), "the new admin.conf replaces the stolen one", 30)
    assert not is_admin(plane, site.first)
    assert plane.secret("worker-1") is None
    site.newest.write(plane.machine)
    plane.applied(3)


def test_an_adoption_needs_new_credentials_and_the_typed_id(site: Site) -> None:
    machine = site.plane.machine
    typed_id = NEWEST.generation.digest
    careless = build(ADOPTION, site.first.secrets, "alice mallory", site.fork)
    assert "doit rekey admin.conf worker-1" in careless.update(machine, typed_id)
    adoption = build(ADOPTION, rekey(site.plane), "alice mallory", site.fork)
    plan = adoption.update(machine, dry_run=True)
    assert "added users: mallory\nreplaced credentials: admin.conf, worker-1" in plan
    assert "--yes is not enough" in adoption.update(machine, "y")
    assert synchronize(machine) == str(NEWEST.generation)
    assert adoption.update(machine, typed_id).endswith("started the update to generation 10\n")
    adoption.write(machine)
    site.plane.applied(10)
    assert is_admin(site.plane, adoption) and not is_admin(site.plane, site.first)
