"""The files beside a cluster file: the lock file has pins, and the ID says which cluster exists."""

import shutil
from dataclasses import replace
from pathlib import Path

import pyrage
import pytest

from nodebake.builder.commands import main
from nodebake.builder.credentials import encryption
from nodebake.builder.site import lock_file
from nodebake.builder.sources import records
from nodebake.builder.tasks.prepare import prepare_build
from nodebake.builder.util.errors import BakeError
from tests.support.builder.build_host import FILE, Host
from tests.support.security import stores

WORKER = "  - {name: worker-1, role: worker, address: 192.168.10.21}\n"


@pytest.fixture
def host(tmp_path: Path) -> Host:
    """A build host with the cluster ha.yaml, which was built once."""
    host = Host(tmp_path)
    host.file("ha.lock", "{}")
    host.build(host.file("ha.yaml"))
    return host


def lose_store_and_build_folder(host: Host) -> None:
    for name in ("ha.yaml.secrets", "build"):
        shutil.rmtree(host.root / name)


@pytest.mark.parametrize(("name", "lock"), [("a.yaml", "a.lock"), ("a.yml", "a.yml.lock"), ("a.lock", "a.lock.lock")])
def test_the_lock_file_is_named_after_the_cluster_file(name: str, lock: str) -> None:
    assert lock_file.beside(Path("site", name)).path == Path("site", lock)


@pytest.mark.parametrize(
    ("file", "base", "existing", "lock"),
    [
        ("ha.yaml", "base.yaml", [], "sites.lock"),
        ("sites/ha.yaml", "../base.yaml", [], "sites.lock"),
        ("ha.yaml", "product/base.yaml", [], "sites.lock"),
        ("sites/ha.yaml", "../product/base.yaml", [], "sites/sites.lock"),
        ("ha.yaml", "product/base.yaml", ["product/sites.lock"], "product/sites.lock"),
        ("ha.yaml", "product/base.yaml", ["product/sites.lock", "sites.lock"], "product/sites.lock"),
    ],
)
def test_no_lock_file_is_created_in_a_vendors_folder(
    tmp_path: Path, file: str, base: str, existing: list[str], lock: str
) -> None:
    host = Host(tmp_path)
    for folder in ("sites", "product"):
        (tmp_path / folder).mkdir()
    for name in ("base.yaml", "product/base.yaml", *existing):
        host.file(name, "{}")
    build = host.create_build(host.file(file, f"{FILE}base: {base}\n"))
    assert build.host.choices.path == tmp_path / lock


def test_a_build_leaves_only_its_four_files_beside_the_cluster_file(host: Host) -> None:
    host.file(".ha.lock.killed", "{")
    host.build(host.root / "ha.yaml")
    assert {path.name for path in host.root.iterdir()} == {
        "ha.yaml",
        "ha.id",
        "ha.history",
        "ha.lock",
        "ha.yaml.secrets",
        "build",
    }
    cluster_id = host.create_build(host.root / "ha.yaml").secrets.cluster_id
    assert (host.root / "ha.id").read_text() == f"{cluster_id}\n"
    assert cluster_id not in (host.root / "ha.lock").read_text()


def test_a_missing_store_is_an_error_until_id_and_history_are_removed(host: Host) -> None:
    file = host.root / "ha.yaml"
    lose_store_and_build_folder(host)
    build = host.create_build(file)
    for command in (prepare_build, lambda build: main.info(build, []), lambda build: main.encrypt(build, [])):
        with pytest.raises(BakeError, match=r"ha\.id says that the cluster exists") as caught:
            command(build)
        assert str(caught.value).endswith(f"rm {host.root}/ha.id {host.root}/ha.history")
    assert not build.store_dir.exists()
    (host.root / "ha.id").unlink()
    (host.root / "ha.history").unlink()
    assert host.build(file) == 1


def test_an_empty_encrypted_store_does_not_become_a_new_cluster(host: Host) -> None:
    lose_store_and_build_folder(host)
    identity = host.file("identity", f"{pyrage.x25519.Identity.generate()}\n")
    identity.chmod(0o600)
    build = replace(host.create_build(host.root / "ha.yaml"), key=encryption.Key(identity))
    encryption.encrypt(build.store_dir, build.key, [])
    with pytest.raises(BakeError, match="says that the cluster exists"):
        prepare_build(build)


def test_the_store_of_another_cluster_is_refused_and_stays_as_it_is(host: Host) -> None:
    shutil.rmtree(host.root / "build")
    (host.root / "other").mkdir()
    host.build(host.file("other/ha.yaml"))
    shutil.rmtree(host.root / "build")
    other_store = host.root / "other/ha.yaml.secrets"
    before = stores.files_in(other_store), (host.root / "ha.history").read_bytes()
    with pytest.raises(BakeError, match=r"belongs to a different cluster than \S+ha\.id"):
        host.build(host.file("ha.yaml", FILE + WORKER), other_store, key=encryption.Key(stores.key_of(other_store)))
    assert (stores.files_in(other_store), (host.root / "ha.history").read_bytes()) == before


def test_a_missing_lock_file_is_reported(host: Host, capsys: pytest.CaptureFixture[str]) -> None:
    lock = host.root / "ha.lock"
    host.build(host.root / "ha.yaml")
    assert "is missing" not in capsys.readouterr().err
    lock.unlink()
    host.build(host.root / "ha.yaml")
    assert f"the lock file {lock} is missing" in capsys.readouterr().err


def test_only_another_programs_change_of_the_lock_file_makes_steps_run_again(host: Host) -> None:
    build = host.create_build(host.root / "ha.yaml")
    record = build.paths.record("images", "amd64")
    build.host.choices.remember("images", "pause amd64", "modules")
    records.write(record, [], build.record_digests)
    build.remember_lock()
    prepare_build(build)
    assert records.is_intact(record, build.record_digests)
    host.file("ha.lock", (host.root / "ha.lock").read_text().replace("modules", "release"))
    prepare_build(build)
    assert not records.is_intact(record, build.record_digests)


def test_a_merge_conflict_in_the_lock_file_is_an_error(host: Host) -> None:
    host.file("ha.lock", "<<<<<<< HEAD\n")
    with pytest.raises(BakeError, match=r"ha\.lock: .* merge conflict"):
        host.build(host.file("ha.yaml", FILE + WORKER))
