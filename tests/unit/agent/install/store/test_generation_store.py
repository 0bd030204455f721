"""Test what a machine keeps of its generations, and how one agent starts another."""

import hashlib
import json
import time
from contextlib import ExitStack, suppress
from unittest.mock import Mock

import pytest

from nodebake.agent.cli import main as cli
from nodebake.agent.host.system import CommandResult
from nodebake.agent.install import entry, transient_unit
from nodebake.agent.install.artifact import Artifact, Reason, files_below
from nodebake.agent.install.store import blobs, generation_store
from nodebake.builder.formats import targz
from nodebake.builder.formats.archive import Blob
from nodebake.builder.model.files import File
from nodebake.protocol import paths
from nodebake.protocol.artifacts.payload import NODE_FILES, mount_point
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode
from tests.support.machines.machine import UNITS, Machine
from tests.support.updates.generations import FIRST, REKEYED

KEY = "/etc/kubernetes/pki/node.key"


@pytest.fixture(autouse=True)
def agents(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Run each entry point in this process, and return the list of those that have run."""
    started = []

    def start(command: list[str]) -> int:
        started.append(command[0])
        return cli.main(command[1:])

    monkeypatch.setattr(entry, "run", lambda command, **_: CommandResult("", start(command)))
    monkeypatch.setattr(transient_unit, "run_in_unit", lambda system, command, title, **_: start(command))
    return started


def prepare(machine: Machine, release: str) -> Artifact:
    staged = machine.artifact(release)
    sources = files_below(staged.node_files.root).items()
    packed, size = targz.pack([File(path, data=file.read_bytes(), mode=0o600) for path, file in sources], mtime=1)
    manifest = staged.payload.manifest("c", Blob.of(NODE_FILES, packed).part, size)
    return generation_store.prepare(machine.system, manifest, packed)


def kept(machine: Machine) -> str:
    """Return the releases whose layers are in the blob store."""
    contents = [json.loads(blob.read_text()) for blob in machine.path(paths.BLOBS).iterdir()]
    return "".join(sorted(layer.get("/bin/kubelet", "") for layer in contents))


def stored_text(machine: Machine) -> str:
    return "".join(text for _, text in machine.state().values())


def test_only_the_current_and_the_previous_payload_are_kept(machine: Machine) -> None:
    for release in "abc":
        machine.install(machine.artifact(release))
    machine.install(machine.artifact("c", {KEY: "renewed"}))
    assert kept(machine) == "bc"
    assert len(machine.system.glob(f"{UNITS}/*.mount")) == len(machine.system.glob(f"{paths.LAYER_MOUNTS}/*")) == 3
    assert [folder.stat().st_mode & 0o777 for folder in machine.path(paths.GENERATIONS).glob("*/files")] == [0o700] * 2


def test_a_layer_stays_mounted_while_a_process_runs_from_it(machine: Machine) -> None:
    busy = machine.path(mount_point(machine.artifact("a").payload.layers[-1])) / "busy"
    busy.touch()
    for release in "abc":
        machine.install(machine.artifact(release))
    busy.unlink()
    generation_store.collect(machine.system)
    assert not busy.parent.exists()


def test_replaced_credentials_stay_only_until_the_update_is_confirmed(machine: Machine) -> None:
    machine.install(machine.artifact("a", {paths.BOOTSTRAP_KUBECONFIG: "    token: stolen\n"}))
    generation_store.hold(machine.system)
    assert machine.install(prepare(machine, "b"), Reason.UPDATE) == 0
    assert "key a" in stored_text(machine) and "stolen" in stored_text(machine)
    generation_store.confirm(machine.system)
    assert "key a" not in stored_text(machine) and "stolen" not in stored_text(machine)


def test_a_revert_restores_the_keys_and_the_target_of_a_rollback(machine: Machine, agents: list[str]) -> None:
    for release in "ab":
        machine.install(machine.artifact(release))
    assert entry.check(machine.system, prepare(machine, "c")).restarted == ("kubelet.service",)
    generation_store.hold(machine.system)
    for reason, release in ((Reason.UPDATE, "c"), (Reason.REVERT, "b")):
        entry.activate(machine.system, reason, "", seconds=1)
        assert (machine.release, machine.path(KEY).read_text()) == (release, f"key {release}")
    assert agents == ["agent-c", "agent-c", "agent-b"]
    generation_store.confirm(machine.system)
    generation_store.discard_prepared(machine.system)
    assert kept(machine) == "abc", "the cluster's objects may need the images of c"
    assert cli.main(["install", "--reason=rollback"]) == 0 and machine.release == "a"


def test_a_refused_update_reports_its_reason_and_is_kept_until_it_is_discarded(machine: Machine) -> None:
    machine.install(machine.artifact("a"))
    machine.write("/proc/meminfo", "MemTotal: 1024 kB\n")
    with pytest.raises(InstallError, match="has 1 MiB of memory") as caught:
        entry.check(machine.system, prepare(machine, "b"))
    assert (caught.value.exit_code, caught.value.remedy) == (ExitCode.LOW_MEMORY, "add memory to this machine")
    assert kept(machine) == "ab"
    generation_store.discard_prepared(machine.system)
    assert kept(machine) == "a" and "key b" not in stored_text(machine)


def test_an_update_with_a_damaged_part_changes_nothing(machine: Machine, agents: list[str]) -> None:
    machine.install(machine.artifact("a"))
    update = prepare(machine, "b")
    before = machine.state()
    with pytest.raises(InstallError, match=NODE_FILES):
        generation_store.prepare(machine.system, update.manifest, bytes(5000))
    blobs.path(machine.system, update.payload.layers[-1]).write_text("damaged")
    with pytest.raises(InstallError, match="layers/role-"):
        entry.activate(machine.system, Reason.UPDATE, "", seconds=1)
    assert machine.state() == before
    assert agents == [], "a damaged layer must not run"


@pytest.mark.parametrize("reason", [Reason.REVERT, Reason.ROLLBACK])
def test_going_back_keeps_a_working_key_whose_stored_copy_is_lost(machine: Machine, reason: Reason) -> None:
    for release in "ab":
        machine.install(machine.artifact(release))
    machine.path(f"{paths.GENERATIONS}/2/files{KEY}").unlink()
    if reason == Reason.REVERT:
        generation_store.hold(machine.system)
        assert machine.install(prepare(machine, "c"), Reason.UPDATE) == machine.revert() == 0
    else:
        assert cli.main(["install", "--reason=rollback"]) == 0
    assert machine.path(KEY).read_text() == "key b"


def test_replaced_keys_are_deleted_even_if_another_collection_runs(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine.install(machine.artifact("a"))
    generation_store.hold(machine.system)
    machine.install(prepare(machine, "b"), Reason.UPDATE)
    with ExitStack() as other_process:
        other_process.enter_context(generation_store.lock(machine.system, wait=False))
        monkeypatch.setattr("time.sleep", lambda _: other_process.close())
        generation_store.confirm(machine.system)
    assert "key a" not in stored_text(machine)


def test_a_layer_can_come_again_with_another_digest(machine: Machine, services: Mock) -> None:
    """Another version of mksquashfs has packed the same files."""
    machine.install(machine.artifact("a"))
    artifact = machine.artifact("a", {paths.ADDON_LIST: ""})
    layer = artifact.payload.layers[0]
    digest = hashlib.sha256(b"repacked").hexdigest()
    machine.write(f"{paths.BLOBS}/{digest}", "repacked")
    (artifact.folder / "manifest").write_text(artifact.manifest.encode().decode().replace(layer.digest, digest))
    assert machine.install(artifact) == 0 and not services.start.call_args.kwargs["restarted"]
    assert f"What={paths.BLOBS}/{digest}\nWhere={mount_point(layer)}\n" in stored_text(machine)
    assert machine.system.exists(mount_point(layer)) and not blobs.path(machine.system, layer).exists()
    services.import_images.assert_called_with(["kubelet.service"])


@pytest.mark.parametrize("name", ["../manifest", f"../files{KEY}", "bin/kubelet", "lib", "mount unit"])
def test_the_installed_artifact_repairs_its_generation(machine: Machine, name: str) -> None:
    machine.install(machine.artifact("a"))
    before = machine.state()
    tree = machine.follow(machine.path(paths.CURRENT_PAYLOAD))
    damaged = next(machine.path(UNITS).glob("*.mount")) if name == "mount unit" else tree / name
    damaged.unlink()
    damaged.touch()
    assert machine.install(machine.artifact("a")) == 0 and machine.state() == before


@pytest.mark.parametrize(
    ("written_s", "age_s", "is_read"),
    [(-1, 10, False), (1, 10, True), (-1, 400, True), (-1, -10, True)],
    ids=["recent", "written since", "old", "clock set back"],
)
def test_an_update_reads_its_layers_again_unless_they_were_just_verified(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, written_s: int, age_s: int, is_read: bool
) -> None:
    machine.install(machine.artifact("a"))
    update = prepare(machine, "b")
    layer = update.payload.layers[-1]
    clock = Mock(wraps=time)
    clock.time.return_value = blobs.path(machine.system, layer).stat().st_ctime - written_s
    monkeypatch.setattr(generation_store, "time", clock)
    with generation_store.verifying(update):
        clock.time.return_value += age_s
    missing = Mock(wraps=blobs.missing)
    monkeypatch.setattr(blobs, "missing", missing)
    assert machine.install(update, Reason.UPDATE) == 0
    assert (layer in missing.call_args.args[1]) == is_read


def test_neither_an_earlier_nor_a_failed_verification_counts(machine: Machine) -> None:
    with generation_store.verifying(prepare(machine, "a")):
        pass
    update = prepare(machine, "b")
    with suppress(OSError), generation_store.verifying(update):
        raise OSError
    assert generation_store.unverified_layers(update) == update.payload.layers


@pytest.mark.parametrize(("release", "imports"), [("a", False), ("b", True)])
def test_an_update_waits_for_images_only_with_another_payload(
    machine: Machine, services: Mock, release: str, imports: bool
) -> None:
    machine.install(machine.artifact("a"))
    services.reset_mock()
    assert machine.install(machine.artifact(release, {KEY: "renewed"}), Reason.UPDATE) == 0
    services.wait_until_healthy.assert_called_once()
    assert services.import_images.called == imports


def test_a_new_machine_keeps_its_isos_files_although_it_was_never_healthy_with_them(machine: Machine) -> None:
    iso = machine.artifact("a", {paths.GENERATION: FIRST.lineage.to_json()})
    machine.install(iso)
    machine.path(paths.INSTALLED).unlink()
    machine.install(machine.artifact("b", {paths.GENERATION: REKEYED.lineage.to_json()}))
    assert [generation.digest for generation in generation_store.earlier(machine.system)] == [iso.digest]
