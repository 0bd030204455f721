"""The cluster's ID and history vouch for the secret store and the build folder."""

import json
import shutil
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pyrage
import pytest

from nodebake.builder.commands import main
from nodebake.builder.credentials import encryption, shared, store
from nodebake.builder.site import history
from nodebake.builder.site.context import Build
from nodebake.builder.tasks.prepare import prepare_build
from nodebake.builder.util.errors import BakeError
from nodebake.protocol.updates.generation import Generation
from tests.support.builder.build_host import FILE, NOW, Host
from tests.support.builder.cluster_files import merged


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
    assert message.startswith(f"{new}:2:7: cannot use {host.root}/build/ha: it belongs to another cluster named ha")
    assert "also rename its .id" in message and f"rm -r {host.root}/build/ha" in message
    assert not store.has_secrets(store.default_directory(new)), "no keys were generated"
    for suffix in (".id", ".history", ".yaml.secrets"):
        (host.root / f"ha{suffix}").rename(host.root / f"production{suffix}")
    assert host.build(new) == 1


def test_a_copied_cluster_file_with_an_encrypted_empty_store_is_refused(host: Host) -> None:
    host.build(host.file("ha.yaml"))
    copy = host.file("copy.yaml")
    identity = host.file("identity", f"{pyrage.x25519.Identity.generate()}\n")
    identity.chmod(0o600)
    encryption.encrypt(store.default_directory(copy), encryption.Key(identity), [])
    build = replace(host.create_build(copy), key=encryption.Key(identity))
    with pytest.raises(BakeError, match=r"ha\.yaml has the same name"):
        prepare_build(build)
    with pytest.raises(BakeError, match="has no secrets yet"):
        store.open(build.store_dir, build.cluster, now=NOW, generate=False, key=build.key)


def test_clusters_with_the_same_name_do_not_share_a_build_folder(host: Host) -> None:
    first = host.file("a.yaml")
    (host.root / "other").mkdir()
    second = host.file("other/b.yaml")
    host.build(first)
    shutil.rmtree(host.root / "build")
    host.build(second)
    assert "belongs to another cluster" in error(host, first)
    with pytest.raises(BakeError, match="belongs to another cluster"):  # also for `doit clean` and `doit lab:down`
        host.create_build(first).ownership.check()
    host.create_build(second).ownership.check()


def test_a_copy_in_a_new_clone_gets_no_keys_until_it_has_its_own_name(host: Host) -> None:
    host.build(host.file("ha.yaml"))
    shutil.rmtree(host.root / "build")
    copy = host.file("copy.yaml")
    assert error(host, copy).endswith(
        "2:7: cannot use the name ha: ha.yaml has the same name\n  -> change name in copy.yaml"
    )
    assert host.build(host.file("copy.yaml", FILE.replace("name: ha", "name: copy"))) == 1


def test_a_copy_that_has_keys_becomes_a_cluster_of_its_own(host: Host) -> None:
    copy = host.file("copy.yaml")
    host.build(copy)
    shutil.rmtree(host.root / "build")
    (host.root / "first").mkdir()
    host.build(host.file("first/ha.yaml"))
    remedy = f"move the directory {copy}.secrets away, and the .id and .history files too"
    assert "change name in copy.yaml" in error(host, copy) and remedy in error(host, copy)
    host.file("copy.yaml", FILE.replace("name: ha", "name: copy"))
    assert remedy in error(host, copy)
    for name in ("copy.yaml.secrets", "copy.id", "copy.history"):
        (host.root / name).rename(host.root / f"old-{name}")
    assert host.build(copy) == host.build(host.root / "first/ha.yaml") == 1


def test_a_store_without_its_keys_is_refused(host: Host) -> None:
    file = host.file("ha.yaml")
    host.build(file)
    (store.default_directory(file) / encryption.ENCRYPTED).unlink()
    assert "its keys are missing" in error(host, file)


def new_key(host: Host, name: str) -> encryption.Key:
    identity = host.file(name, f"{pyrage.x25519.Identity.generate()}\n")
    identity.chmod(0o600)
    return encryption.Key(identity)


class Site(NamedTuple):
    file: Path
    key: encryption.Key
    archive: Path


@pytest.fixture
def site(host: Host) -> Site:
    """A cluster with an encrypted store, which was built once."""
    file = host.file("ha.yaml")
    key = new_key(host, "operator")
    main.encrypt(host.create_build(file, key=key), [])
    host.build(file, key=key)
    shutil.rmtree(host.root / "build")  # as in a new clone
    return Site(file, key, store.default_directory(file) / encryption.ENCRYPTED)


def assert_store_is_refused(host: Host, site: Site, reason: str) -> None:
    """Assert that no command uses or changes the store."""
    before = site.archive.read_bytes(), (host.root / "ha.history").read_bytes()
    commands: list[Callable[[Build], object]] = [
        prepare_build,
        lambda build: main.rekey(build, ["control-1"]),
        lambda build: main.encrypt(build, []),
        main.decrypt,
        lambda build: main.diff(build, None),
    ]
    for command in commands:
        with pytest.raises(BakeError, match=reason):
            command(host.create_build(site.file, key=site.key))
    assert (site.archive.read_bytes(), (host.root / "ha.history").read_bytes()) == before


@pytest.mark.parametrize("command", [partial(main.rekey, names=["admin.conf"]), partial(main.encrypt, arguments=[])])
def test_a_reverted_store_stops_the_build(host: Host, site: Site, command: Callable[[Build], None]) -> None:
    """The store from before has a stolen kubeconfig, or a former colleague among its recipients."""
    before = site.archive.read_bytes()
    command(host.create_build(site.file, key=site.key))
    site.archive.write_bytes(before)
    assert_store_is_refused(host, site, r"it is older than \S+ha.history")


@pytest.mark.parametrize("was_built", [False, True])
def test_an_accepted_older_store_reissues_no_revoked_key(host: Host, site: Site, was_built: bool) -> None:
    stolen = host.create_build(site.file, key=site.key).secrets.admin_user("admin")
    backup = site.archive.read_bytes()
    main.rekey(host.create_build(site.file, key=site.key), ["admin.conf", "encryption"])
    if was_built:
        host.build(site.file, key=site.key)
    site.archive.write_bytes(backup)
    with pytest.raises(BakeError, match="run doit rekey encryption"):
        host.build(site.file, key=site.key, accept="secretStore")
    assert_store_is_refused(host, site, "it is older than")
    main.rekey(host.create_build(site.file, key=site.key, accept="secretStore"), ["encryption"])
    assert host.record(site.file, key=site.key).secrets.admin_user("admin") != stolen


@pytest.mark.parametrize("copies_public_key", [False, True])
def test_a_forged_store_stops_the_build(
    host: Host, site: Site, copies_public_key: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The outsider knows all that is committed: recipients, public key and revision."""
    build = host.create_build(site.file, key=site.key)
    real = build.secrets
    keys = shared.first(build.cluster, NOW) | ({"signing.pub": real.signing.public_pem} if copies_public_key else {})
    forged = host.root / "forged"
    with monkeypatch.context() as patch:
        patch.setattr(shared, "first", lambda *_: keys)
        patch.setattr(store, "_random_word", lambda count: real.revision[:count])
        store.open(forged, build.cluster, now=NOW)
    outsider = new_key(host, "outsider")
    encryption.encrypt(forged, outsider, [*outsider.recipients(), *site.key.recipients()])
    shutil.copyfile(forged / encryption.ENCRYPTED, site.archive)
    assert_store_is_refused(host, site, "forged")
    (host.root / "ha.id").unlink()
    assert_store_is_refused(host, site, "forged")


def test_a_forged_archive_writes_no_file_outside_the_store(host: Host, site: Site) -> None:
    recipients = site.key.recipients()[0].encode()
    encryption.EncryptedFiles(site.archive.parent, site.key, {"age-recipients": recipients, "../dodo.py": b""}).commit()
    with pytest.raises(BakeError, match="its keys are missing"):
        main.decrypt(host.create_build(site.file, key=site.key))
    site.archive.unlink()
    files = encryption.PlainFiles(site.archive.parent)
    files.write("cluster.json", b"")
    files.write("journal", store._with_digest({"../dodo.py": ""}))
    assert "it is forged" in error(host, site.file)
    assert not (host.root / "dodo.py").exists()


def test_the_history_of_another_cluster_is_refused(host: Host, site: Site) -> None:
    host.build(host.file("other.yaml", FILE.replace("name: ha", "name: other")))
    shutil.copyfile(host.root / "other.history", host.root / "ha.history")
    assert_store_is_refused(host, site, "this history: it belongs to a different cluster")


def test_deleting_the_history_disables_no_guard(host: Host) -> None:
    file = host.file("ha.yaml")
    build = host.record(file)
    (host.root / "ha.history").unlink()
    assert "cannot continue this history" in error(host, file)
    store.change_last_build(build.store_dir, build.key, history.generation(build).digest, lambda _: b"{}")
    (host.root / "ha.id").unlink()
    assert "cannot continue this history" in error(host, file)
    assert host.build(file, after=Generation(41, "0123456789ab")) == 42


def test_a_history_that_was_reverted_without_the_store_stops_the_build(host: Host) -> None:
    host.build(host.file("ha.yaml"))
    first = (host.root / "ha.history").read_text()
    build = host.record(host.file("ha.yaml", merged(FILE, "kubelet: {maxPods: 90}")))
    store.change_last_build(build.store_dir, build.key, history.generation(build).digest, lambda _: b"{}")
    host.file("ha.history", first)
    (build.store_dir / ".history").unlink()  # as in a new clone
    assert "lacks the secret store's last build" in error(host, build.cluster.file)


def test_the_record_in_the_build_folder_has_no_secret(host: Host) -> None:
    host.build(host.file("ha.yaml"))
    record = json.loads((host.root / "build/ha/cluster.json").read_text())
    assert set(record) == {"cluster"} and set(record["cluster"]) == {"id", "store"}
