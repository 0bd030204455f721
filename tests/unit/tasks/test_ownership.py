"""A secret store, a build folder and a cluster file that belong to different clusters are refused."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pyrage
import pytest

from recipes.credentials import encryption, store
from recipes.model.files import Fetched, Origin
from recipes.sources import records
from recipes.tasks import history
from recipes.tasks.prepare import prepare_build
from recipes.util.errors import BakeError
from tests.support.build_host import FILE, NOW, Host


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


def error(host: Host, file: Path, secrets: Path | None = None) -> str:
    """Assert that a build is refused, and return the message."""
    with pytest.raises(BakeError) as caught:
        host.build(file, secrets)
    return str(caught.value)


def test_a_new_cluster_is_announced_once(host: Host, capsys: pytest.CaptureFixture[str]) -> None:
    file = host.file("ha.yaml")
    host.build(file)
    assert f"Creating a new cluster, ha, with its keys in {file}.secrets" in capsys.readouterr().err
    host.build(file)
    assert "new cluster" not in capsys.readouterr().err


def test_a_renamed_cluster_file_does_not_become_a_new_cluster(host: Host) -> None:
    old = host.file("ha.yaml")
    host.build(old)
    new = old.rename(host.root / "production.yaml")
    message = error(host, new)
    assert message.startswith(f"{new}:1:7: cannot use {host.root}/build/ha: it belongs to another cluster named ha")
    assert f"secrets={old}.secrets" in message and f"rm -r {host.root}/build/ha" in message
    assert not store.has_secrets(store.default_directory(new)), "no keys were generated"
    host.build(new, store.default_directory(old))


def test_a_copied_cluster_file_with_an_encrypted_empty_store_is_refused(host: Host) -> None:
    host.build(host.file("ha.yaml"))
    copy = host.file("copy.yaml")
    identity = host.file("identity", f"{pyrage.x25519.Identity.generate()}\n")
    identity.chmod(0o600)
    encryption.encrypt(store.default_directory(copy), encryption.Key(identity), [])
    build = replace(host.create_build(copy), key=encryption.Key(identity))
    with pytest.raises(BakeError, match="belongs to another cluster"):
        prepare_build(build)
    with pytest.raises(BakeError, match="has no secrets yet"):
        store.open(build.store_dir, build.cluster, now=NOW, generate=False, key=build.key)


def test_clusters_with_the_same_name_do_not_share_a_build_folder(host: Host) -> None:
    first = host.file("a.yaml")
    second = host.file("b.yaml")
    host.build(first)
    shutil.rmtree(host.root / "build")
    host.build(second)
    assert "belongs to another cluster" in error(host, first)
    with pytest.raises(BakeError, match="belongs to another cluster"):  # also for `doit clean` and `doit lab:down`
        host.create_build(first).ownership.check()
    host.create_build(second).ownership.check()


def test_a_store_without_a_generation_is_refused(host: Host) -> None:
    """This happens if only the keys were restored. The message has a command that sets the generation."""
    file = host.file("ha.yaml")
    assert host.build(file) == 1
    count = host.root / "ha.yaml.secrets/generation.json"
    count.unlink()
    shutil.rmtree(host.root / "build")
    message = error(host, file)
    assert "does not contain the last one" in message and "restore generation.json" in message
    assert error(host, file) == message, "a second build must not start again at 1"
    command = next(line for line in message.splitlines() if "echo" in line).partition("echo '")[2]
    text, _, target = command.partition("' >")
    assert Path(target) == count
    count.write_text(text.replace("N", "41"))
    assert host.build(file) > 41


def test_a_store_without_its_keys_is_refused(host: Host) -> None:
    file = host.file("ha.yaml")
    host.build(file)
    for name in ("cluster.json", "tokens.json", "service-account.key", "signing.key", "encryption.key", "serial.seed"):
        (host.root / "ha.yaml.secrets" / name).unlink()
    for name in ("ca", "keys"):
        shutil.rmtree(host.root / "ha.yaml.secrets" / name)
    assert "its keys are missing" in error(host, file)


def test_the_number_increases_after_the_store_was_restored(host: Host, capsys: pytest.CaptureFixture[str]) -> None:
    file = host.file("ha.yaml")
    host.build(file)
    backup = host.root / "backup"
    shutil.copytree(host.root / "ha.yaml.secrets", backup)
    for day in (2, 3):
        host.file("ha.yaml", f"{FILE}installBy: {90 + day}d\n")
        assert host.build(file) == day
    shutil.rmtree(host.root / "ha.yaml.secrets")
    backup.rename(host.root / "ha.yaml.secrets")
    capsys.readouterr()
    number = host.build(file)
    assert number > 3, "control planes ignore a lower number"
    assert "restored from a backup" in capsys.readouterr().err
    assert host.build(file) == number


def test_no_number_is_used_again_after_store_and_build_folder_were_lost(host: Host) -> None:
    file = host.file("ha.yaml")
    host.build(file)
    backup = shutil.copytree(host.root / "ha.yaml.secrets", host.root / "backup")
    lost = host.build(host.file("ha.yaml", f"{FILE}installBy: 91d\n"))
    for name in ("ha.yaml.secrets", "build"):
        shutil.rmtree(host.root / name)
    backup.rename(host.root / "ha.yaml.secrets")
    assert host.build(host.file("ha.yaml")) == 1, "the same state keeps its number"
    number = host.build(host.file("ha.yaml", f"{FILE}installBy: 92d\n"))
    assert number > lost
    assert host.build(host.file("ha.yaml", f"{FILE}installBy: 93d\n")) == number + 1


@pytest.mark.parametrize("change", ["11, serial: S1}", '11, mac: "52:54:00:00:10:0b"}'])
def test_a_change_of_one_machine_is_a_new_generation(host: Host, change: str) -> None:
    assert host.build(host.file("ha.yaml")) == 1
    assert host.build(host.file("ha.yaml", FILE.replace("11}", change))) == 2


def test_a_new_operating_system_is_a_new_generation(host: Host) -> None:
    file = host.file("ha.yaml")
    first = host.build(file)
    build = host.create_build(file)
    for version, increase in (("old", 1), ("old", 1), ("new", 2)):
        image = Fetched("os.img", file, "0" * 64, 1, Origin("operating-system", version, "debian"))
        records.write(build.paths.record("os", "amd64"), [image], build.record_digests)
        assert host.build(file) == first + increase


def test_a_new_payload_is_a_new_generation(host: Host) -> None:
    file = host.file("ha.yaml")
    record = host.create_build(file).paths.payload_record("control-plane", "amd64")
    record.parent.mkdir(parents=True)
    for number, digest in enumerate("ab", 1):
        record.write_text(json.dumps({"sha256": digest}))
        assert host.build(file) == number


def test_the_rounds_of_two_states_share_no_number(host: Host) -> None:
    file = host.file("ha.yaml")
    numbers = [host.build(file)]
    build = host.create_build(file)
    store.rekey(build.store_dir, build.cluster, [], kinds=["encryption"], now=NOW)
    for days in (91, 92):
        build = host.create_build(host.file("ha.yaml", f"{FILE}installBy: {days}d\n"))
        numbers += [history.generation(replace(build, round=number)).number for number in range(4)]
    assert numbers == list(range(1, 10))


def test_a_generation_above_a_number_can_be_requested(host: Host) -> None:
    file = host.file("ha.yaml")
    host.build(file)
    for _ in range(2):
        assert history.generation(replace(host.create_build(file), after=41)).number == 42
    assert host.build(file) == 42


def test_the_number_of_another_store_is_refused(host: Host) -> None:
    first = host.file("a.yaml")
    second = host.file("b.yaml", FILE.replace("name: ha", "name: b"))
    host.build(first)
    host.build(second)
    shutil.copyfile(host.root / "b.yaml.secrets/generation.json", host.root / "a.yaml.secrets/generation.json")
    assert "another cluster's secret store" in error(host, first)


def test_the_record_in_the_build_folder_has_no_secret(host: Host) -> None:
    host.build(host.file("ha.yaml"))
    record = json.loads((host.root / "build/ha/cluster.json").read_text())
    assert set(record) == {"cluster", "generation"} and set(record["cluster"]) == {"id", "store"}
