"""The secret store: secrets are generated once, completely or not at all, and only the owner can read them."""

import hashlib
import os
import re
import shutil
import subprocess
import sys
import traceback
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from nodebake.builder.credentials import encryption, pki, store
from nodebake.builder.credentials.profiles import PROFILES, admin_owner
from nodebake.builder.util.errors import BakeError
from tests.support import samples
from tests.support.samples import with_new_machines
from tests.support.sites.kills import copies_at_each_step

ADMIN = admin_owner("admin")
NOW = datetime(2026, 11, 23, 12, 0, 0, 250, tzinfo=UTC)


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return tmp_path / "ha.yaml.secrets"


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The store of the cluster ha. Tests must not change it."""
    directory = tmp_path_factory.mktemp("original") / "ha.yaml.secrets"
    store.open(directory, samples.ha(), now=NOW)
    return directory


@pytest.fixture
def existing(original: Path, directory: Path) -> Path:
    """A copy of the original store."""
    return shutil.copytree(original, directory)


def contents(directory: Path) -> dict[str, bytes]:
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_the_store_is_beside_the_cluster_file() -> None:
    assert store.default_directory(Path("/clusters/ha.yaml")) == Path("/clusters/ha.yaml.secrets")


def test_everything_that_the_cluster_needs_is_generated(directory: Path) -> None:
    secrets = store.open(directory, samples.ha(), now=NOW)
    assert secrets.generated == NOW.replace(microsecond=0)
    assert secrets.install_by == secrets.generated + timedelta(days=90)
    assert set(secrets.authorities) == {"kubernetes", "kubelet-serving", "etcd", "front-proxy"}
    owners = {"control-1", "control-2", "control-3"}
    expected = {
        (owner, spec.name) for owner in owners for spec in PROFILES if spec.name not in ("admin", "metrics")
    } | {(ADMIN, "admin")}
    assert set(secrets.leaf_keys) == expected
    assert len(set(secrets.leaf_keys.values())) == len(expected)
    assert len(secrets.encryption_keys[1]) == len(secrets.serial_seed) == 32
    assert set(secrets.tokens) == {*owners, "worker-1", "worker-2", "worker-3"}
    assert secrets.ssh_host_keys == {}
    assert pki.public_pem(secrets.service_account.private_pem) == secrets.service_account.public_pem


def test_tokens_are_valid_for_kubernetes_and_unique(directory: Path) -> None:
    workers = tuple(samples.node(f"worker-{i}", "worker", 1) for i in range(2000))
    secrets = store.open(directory, samples.ha(nodes=(*samples.ha().control_planes, *workers)), now=NOW)
    assert all(re.fullmatch(r"[a-z0-9]{6}\.[a-z0-9]{16}", token.bearer) for token in secrets.tokens.values())
    assert len({token.id for token in secrets.tokens.values()}) == 2003
    assert len({token.secret for token in secrets.tokens.values()}) == 2003
    assert len({*"".join(token.secret for token in secrets.tokens.values())}) == 36


def test_opening_again_generates_nothing(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first = store.open(directory, samples.ha(), now=NOW)
    before = contents(directory)
    monkeypatch.setenv("TZ", "Asia/Tokyo")
    assert store.open(directory, samples.ha(), now=NOW + timedelta(days=30)) == first
    assert contents(directory) == before


def test_new_machines_get_secrets_and_the_others_keep_theirs(directory: Path) -> None:
    first = store.open(directory, samples.ha(), now=NOW)
    second = store.open(directory, with_new_machines(samples.ha()), now=NOW + timedelta(days=1))
    assert second.tokens.items() > first.tokens.items()
    assert second.tokens.keys() - first.tokens.keys() == {"ca", "worker-4"}
    assert second.leaf_keys.items() > first.leaf_keys.items()
    assert second.update_keys.items() > first.update_keys.items()
    assert (
        replace(second, tokens=first.tokens, update_keys=first.update_keys, leaf_keys=first.leaf_keys, later={})
        == first
    )
    # The time to join begins when the secrets are generated.
    start = first.generated + timedelta(days=1)
    assert set(second.later) == {"ca", "worker-4"}
    assert second.life("worker-4") == (start, start + timedelta(days=90))
    assert second.life("worker-1") == (first.generated, first.install_by)
    # A machine that leaves and returns is the same machine.
    store.open(directory, samples.ha(), now=NOW)
    assert store.open(directory, with_new_machines(samples.ha()), now=NOW + timedelta(days=2)) == second


def test_the_store_is_private_with_any_umask(directory: Path) -> None:
    for umask in (0o000, 0o177):
        store_dir = directory.with_name(f"{umask}")
        old = os.umask(umask)
        try:
            store.open(store_dir, samples.single(), now=NOW)
        finally:
            os.umask(old)
        for path in (store_dir, *store_dir.rglob("*")):
            assert path.stat().st_mode & 0o777 == (0o700 if path.is_dir() else 0o600), path


def test_git_ignores_the_store(directory: Path) -> None:
    git = ["git", "-C", str(directory.parent)]
    subprocess.run([*git, "init", "--quiet"], check=True)
    store.open(directory, samples.single(), now=NOW)
    status = subprocess.run([*git, "status", "--porcelain"], check=True, capture_output=True)
    assert status.stdout == b""


@pytest.mark.parametrize("name", [".", "ca/etcd.key", "tokens.json", "keys/control-2/etcd-peer.key", "cluster.json"])
@pytest.mark.parametrize("mode", [0o040, 0o004, 0o010])
def test_a_store_that_others_can_read_is_refused(existing: Path, name: str, mode: int) -> None:
    path = existing / name
    path.chmod(path.stat().st_mode | mode)
    with pytest.raises(BakeError, match="other users of this computer can read") as caught:
        store.open(existing, samples.ha(), now=NOW)
    assert f"chmod -R go= {existing}" in str(caught.value.remedy)
    subprocess.run(["chmod", "-R", "go=", str(existing)], check=True)
    store.open(existing, samples.ha(), now=NOW)


def test_a_store_of_another_user_is_refused(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store.open(directory, samples.ha(), now=NOW)
    monkeypatch.setattr(os, "geteuid", lambda: directory.stat().st_uid + 1)
    with pytest.raises(BakeError, match="belongs to user"):
        store.open(directory, samples.ha(), now=NOW)


def test_root_opens_the_store_of_the_user_who_called_sudo(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store.open(directory, samples.ha(), now=NOW)
    status = os.stat_result((0o040700, 0, 0, 1, 4711, 4711, 0, 0, 0, 0))
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setenv("SUDO_UID", "4711")
    encryption._check_private(status, directory, directory)
    monkeypatch.setenv("SUDO_UID", "4712")
    with pytest.raises(BakeError, match="belongs to user 4711"):
        encryption._check_private(status, directory, directory)


def file_names() -> list[str]:
    """Return the names of some files, at least one of each kind."""
    return [
        *(f"ca/{name}.{half}" for name in ("kubernetes", "etcd") for half in ("crt", "key")),
        "keys/control-1/kube-apiserver.key",
        "keys/_admin/admin.key",
        "service-account.key",
        "service-account.pub",
        "signing.key",
        "signing.pub",
        "encryption.key",
        "serial.seed",
        "tokens.json",
        "cluster.json",
    ]


@pytest.mark.parametrize("name", file_names())
def test_a_missing_file_is_an_error(existing: Path, name: str) -> None:
    (existing / name).unlink()
    before = contents(existing)
    with pytest.raises(BakeError, match=f"{name} in the secret store is missing") as caught:
        store.open(existing, samples.ha(), now=NOW)
    assert "backup" in str(caught.value.remedy)
    assert "To create a new cluster" in str(caught.value.remedy)
    assert contents(existing) == before


def first_half(data: bytes) -> bytes:
    return data[: len(data) // 2]


def flip_bit(data: bytes) -> bytes:
    """Flip one bit in the fortieth byte, which is in the body of a key or certificate."""
    at = min(40, len(data) // 2)
    return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]


@pytest.mark.parametrize("name", file_names())
@pytest.mark.parametrize("damage", [first_half, flip_bit, lambda data: b""])
def test_a_damaged_file_is_an_error(existing: Path, name: str, damage: Callable[[bytes], bytes]) -> None:
    path = existing / name
    path.write_bytes(damage(path.read_bytes()))
    before = contents(existing)
    with pytest.raises(BakeError, match=f"{name} in the secret store is damaged"):
        store.open(existing, samples.ha(), now=NOW)
    assert contents(existing) == before


def test_a_file_of_another_cluster_is_an_error(directory: Path) -> None:
    store.open(directory, samples.ha(), now=NOW)
    other = directory.with_name("other")
    store.open(other, samples.ha(), now=NOW)
    (directory / "ca/etcd.crt").write_bytes((other / "ca/etcd.crt").read_bytes())
    with pytest.raises(BakeError, match=r"ca/etcd\.crt .* damaged"):
        store.open(directory, samples.ha(), now=NOW)


def test_an_edited_token_is_an_error(directory: Path) -> None:
    token = store.open(directory, samples.ha(), now=NOW).tokens["worker-1"]
    path = directory / "tokens.json"
    path.write_text(path.read_text().replace(token.bearer, "abcdef.0123456789abcdef"))
    with pytest.raises(BakeError, match=r"tokens\.json in the secret store is damaged"):
        store.open(directory, samples.ha(), now=NOW)


def test_an_edited_journal_is_an_error(directory: Path) -> None:
    store.open(directory, samples.single(), now=NOW)
    before = contents(directory)
    for text in ("", "{}", '{"sha256": "", "content": {"tokens.json": ""}}'):
        (directory / "journal").write_text(text)
        (directory / "journal").chmod(0o600)
        with pytest.raises(BakeError, match="journal in the secret store is damaged"):
            store.open(directory, samples.single(), now=NOW)
    (directory / "journal").unlink()
    assert contents(directory) == before


def test_another_clusters_store_is_refused(directory: Path) -> None:
    store.open(directory, samples.ha(), now=NOW)
    with pytest.raises(BakeError, match="belongs to the cluster ha, but the cluster file describes single"):
        store.open(directory, samples.single(), now=NOW)


def test_another_key_type_is_refused(directory: Path) -> None:
    store.open(directory, samples.ha(), now=NOW)
    with pytest.raises(BakeError, match="keyType must stay ecdsa-p256, got ecdsa-p384"):
        store.open(directory, samples.ha(key_type="ecdsa-p384"), now=NOW)


def test_install_by_depends_on_the_cluster_file_and_the_time_of_generation(directory: Path) -> None:
    store.open(directory, samples.ha(), now=NOW)
    later = NOW + timedelta(days=5)
    longer = store.open(directory, samples.ha(install_by=timedelta(days=200)), now=later)
    assert longer.install_by == datetime(2027, 6, 11, 12, 0, tzinfo=UTC)
    dated = store.open(directory, samples.ha(install_by=datetime(2028, 1, 1, tzinfo=UTC)), now=later)
    assert dated.install_by == datetime(2028, 1, 1, tzinfo=UTC)


def test_a_new_cluster_needs_an_install_by_in_the_future(directory: Path) -> None:
    with pytest.raises(BakeError, match=r"installBy has passed.* 2026-11-23 12:00 UTC") as caught:
        store.open(directory, samples.ha(install_by=NOW), now=NOW)
    assert "2027-02-21" in str(caught.value.remedy)
    assert not any(path.suffix == ".key" for path in directory.rglob("*"))
    secrets = store.open(directory, samples.ha(), now=NOW)
    assert store.open(directory, samples.ha(), now=NOW + timedelta(days=91)) == secrets


def test_expired_certificates_are_refused(directory: Path) -> None:
    cluster = samples.ha(install_by=datetime(2050, 1, 1, tzinfo=UTC))
    store.open(directory, cluster, now=NOW)
    expired = r"certificates expired on 2029-10-19: control-1, control-2, control-3, admin\.conf"
    with pytest.raises(BakeError, match=expired) as caught:
        store.open(directory, cluster, now=NOW + timedelta(days=1096))
    assert caught.value.remedy == "run doit update, which renews them"
    with pytest.raises(BakeError, match="CA certificates of this cluster expired on 2036-11-22"):
        store.open(directory, cluster, now=NOW + timedelta(days=3652))


def test_ssh_host_keys_are_generated_once_on_request(directory: Path) -> None:
    store.open(directory, samples.ha(), now=NOW)
    assert not (directory / "ssh-host-keys.json").exists()
    cluster = samples.ha(bake_ssh_host_keys=True)
    keys = store.open(directory, cluster, now=NOW).ssh_host_keys
    assert set(keys) == {node.name for node in cluster.nodes}
    assert store.open(directory, cluster, now=NOW).ssh_host_keys == keys
    private = directory / "key"
    private.write_bytes(keys["worker-1"].private)
    private.chmod(0o600)
    shown = subprocess.run(["ssh-keygen", "-y", "-f", str(private)], check=True, capture_output=True, text=True)
    assert keys["worker-1"].public.split()[:2] == shown.stdout.split()[:2]
    assert keys["worker-1"].public.endswith(" root@worker-1")


def test_openssl_verifies_the_signature(directory: Path, tmp_path: Path) -> None:
    secrets = store.open(directory, samples.ha(key_type="ecdsa-p384"), now=NOW)
    data, signature, public = (tmp_path / name for name in ("data", "signature", "public"))
    data.write_bytes(b"manifest")
    signature.write_bytes(store.sign(secrets, b"manifest"))
    public.write_bytes(secrets.signing.public_pem)
    assert store.sign(secrets, b"manifest") == signature.read_bytes()
    command = ["openssl", "dgst", "-sha256", "-verify", str(public), "-signature", str(signature), str(data)]
    assert subprocess.run(command, capture_output=True).returncode == 0
    data.write_bytes(b"another manifest")
    assert subprocess.run(command, capture_output=True).returncode != 0
    der = subprocess.run(
        ["openssl", "pkey", "-pubin", "-in", str(public), "-outform", "DER"], check=True, capture_output=True
    )
    assert secrets.cluster_id == hashlib.sha256(der.stdout).hexdigest()


def test_no_repr_shows_a_secret(directory: Path) -> None:
    secrets = store.open(directory, samples.ha(bake_ssh_host_keys=True), now=NOW)
    parts = [secrets, secrets.service_account, secrets.signing, dict(secrets.authorities), dict(secrets.tokens)]
    shown = "".join(f"{part!r}{part}" for part in [*parts, dict(secrets.ssh_host_keys)])
    assert "PRIVATE" not in shown
    assert str(secrets.encryption_keys[1]) not in shown
    assert not any(token.secret in shown for token in secrets.tokens.values())
    assert secrets.revision in shown


@pytest.mark.parametrize("name", ["tokens.json", "ssh-host-keys.json"])
def test_no_traceback_shows_a_secret(directory: Path, name: str) -> None:
    cluster = samples.ha(bake_ssh_host_keys=True)
    secrets = store.open(directory, cluster, now=NOW)
    (directory / name).write_text((directory / name).read_text() + "}")
    with pytest.raises(BakeError) as caught:
        store.open(directory, cluster, now=NOW)
    exceptions: list[BaseException | None] = [caught.value, caught.value.__cause__, caught.value.__context__]
    shown = "".join(traceback.format_exception(caught.value)) + "".join(f"{vars(e)}" for e in exceptions if e)
    assert not any(token.secret in shown for token in secrets.tokens.values())
    assert "PRIVATE" not in shown


@pytest.fixture
def no_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip waiting for the disk: these tests cut no power."""
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)


@pytest.mark.slow
def test_a_killed_first_build_is_continued(directory: Path, no_sync: None) -> None:
    cluster = samples.single()
    copies = copies_at_each_step(directory, lambda: store.open(directory, cluster, now=NOW))
    for copy in copies:
        secrets = store.open(copy, cluster, now=NOW)
        assert store.open(copy, cluster, now=NOW) == secrets
        assert not [path for path in copy.rglob("*") if path.suffix == ".new" or path.name == "journal"]
    assert len(copies) > 30


@pytest.mark.slow
def test_adding_a_machine_is_continued_after_a_kill(directory: Path, no_sync: None) -> None:
    cluster = samples.single()
    larger = with_new_machines(cluster)
    first = store.open(directory, cluster, now=NOW)
    copies = copies_at_each_step(directory, lambda: store.open(directory, larger, now=NOW))
    for copy in copies:
        keys = {name: data for name, data in contents(copy).items() if name.endswith(".key")}
        second = store.open(copy, larger, now=NOW)
        assert contents(copy).items() >= keys.items()
        assert second.leaf_keys.items() > first.leaf_keys.items()
        assert second.tokens.items() > first.tokens.items()
        assert store.open(copy, larger, now=NOW) == second
        assert not [path for path in copy.rglob("*") if path.suffix == ".new" or path.name == "journal"]
    assert len(copies) > 10


LATER = NOW + timedelta(days=120)


def test_rekey_replaces_only_the_secrets_of_the_named_machines(directory: Path) -> None:
    cluster = samples.ha(bake_ssh_host_keys=True)
    before = store.open(directory, cluster, now=NOW)
    after = store.rekey(directory, cluster, ["control-2", "worker-3"], now=LATER)
    start = LATER.replace(microsecond=0)
    assert after.later == {name: (start, start + timedelta(days=90)) for name in ("control-2", "worker-3")}
    for kind in ("tokens", "ssh_host_keys"):
        old = getattr(before, kind)
        new = getattr(after, kind)
        assert {name for name in old if new[name] != old[name]} == {"control-2", "worker-3"}
        assert old.keys() == new.keys()
    assert {key for key in before.leaf_keys if after.leaf_keys[key] != before.leaf_keys[key]} == {
        key for key in before.leaf_keys if key[0] == "control-2"
    }
    same = {kind: getattr(before, kind) for kind in ("tokens", "ssh_host_keys", "leaf_keys", "later")}
    assert replace(after, **same, new_console_passwords={}) == before
    assert after.new_console_passwords.keys() == {"control-2", "worker-3"}
    # The new secrets stay until the next rekey.
    assert store.open(directory, cluster, now=LATER + timedelta(days=100)) == after
    assert store.open(directory, cluster, now=LATER, generate=False) == after
    rekeyed = store.rekey(directory, cluster, ["worker-3"], now=LATER)
    assert rekeyed.tokens["worker-3"] != after.tokens["worker-3"] and rekeyed.later == after.later


def test_rekey_of_an_administrator_changes_no_machine(directory: Path) -> None:
    before = store.open(directory, samples.ha(), now=NOW)
    after = store.rekey(directory, samples.ha(), [ADMIN], now=LATER)
    assert {key for key in before.leaf_keys if after.leaf_keys[key] != before.leaf_keys[key]} == {(ADMIN, "admin")}
    assert (after.tokens, set(after.later)) == (before.tokens, {ADMIN})


def test_an_administrator_who_returns_gets_a_new_key(directory: Path) -> None:
    both = samples.ha(admins=("alice", "bob"))
    first = store.open(directory, both, now=NOW)
    key = directory / "keys/_bob/admin.key"
    assert key.read_bytes() == first.leaf_keys["_bob", "admin"]
    without_bob = store.open(directory, samples.ha(admins=("alice",)), now=LATER)
    assert not key.exists()
    assert without_bob.admin_user("alice") == first.admin_user("alice")
    returned = store.open(directory, both, now=LATER)
    assert returned.admin_user("bob") != first.admin_user("bob")
    assert returned.life("_bob").generated == LATER.replace(microsecond=0)
    assert returned.life("_alice") == first.life("_alice")


def test_an_administrator_added_after_years_needs_no_rekey(directory: Path) -> None:
    store.open(directory, samples.ha(), now=NOW)
    years_later = NOW + timedelta(days=1200)
    store.rekey(directory, samples.ha(), [f"control-{i}" for i in (1, 2, 3)], now=years_later)
    added = store.open(directory, samples.ha(admins=("alice",)), now=years_later)
    assert added.life("_alice").generated == years_later.replace(microsecond=0)


def test_rekey_keeps_an_install_by_date(directory: Path) -> None:
    store.open(directory, samples.ha(), now=NOW)
    date = datetime(2028, 1, 1, tzinfo=UTC)
    after = store.rekey(directory, samples.ha(install_by=date), ["worker-1"], now=LATER)
    assert after.life("worker-1").install_by == after.life("worker-2").install_by == date


def test_rekey_replaces_expired_certificates(directory: Path) -> None:
    cluster = samples.ha()
    late = NOW + timedelta(days=1200)
    store.open(directory, cluster, now=NOW)
    store.rekey(directory, cluster, ["control-1", "control-2", "control-3"], now=late)
    with pytest.raises(BakeError, match=r"certificates expired on 2029-11-23: admin\.conf"):
        store.open(directory, cluster, now=late)
    store.rekey(directory, cluster, [ADMIN], now=late)
    store.open(directory, cluster, now=late)
    with pytest.raises(BakeError, match="CA certificates of this cluster expired"):
        store.rekey(directory, cluster, [ADMIN], now=NOW + timedelta(days=3652))


def test_rekey_needs_an_existing_store(directory: Path) -> None:
    with pytest.raises(BakeError, match="no secrets yet"):
        store.rekey(directory, samples.ha(), ["worker-1"], now=NOW)
    assert not directory.exists()
    directory.mkdir(mode=0o700)
    with pytest.raises(BakeError, match="no secrets yet"):
        store.rekey(directory, samples.ha(), ["worker-1"], now=NOW)


@pytest.mark.slow
def test_a_killed_rekey_is_complete_or_did_not_happen(directory: Path, no_sync: None) -> None:
    cluster = samples.single()
    outcomes = set()
    before = store.open(directory, cluster, now=NOW)
    old_files = contents(directory)
    copies = copies_at_each_step(directory, lambda: store.rekey(directory, cluster, ["only"], now=LATER))
    for copy in copies:
        after = store.open(copy, cluster, now=LATER, generate=False)
        assert not [path for path in copy.rglob("*") if path.name.startswith("journal")]
        if after == before:
            assert contents(copy).items() >= old_files.items()
        else:
            assert after.life("only").generated > before.generated and after.tokens["only"] != before.tokens["only"]
            unchanged = {key for key in before.leaf_keys if after.leaf_keys[key] == before.leaf_keys[key]}
            assert unchanged == {(ADMIN, "admin")}
        assert store.open(copy, cluster, now=LATER) == after
        outcomes.add(after == before)
    assert outcomes == {True, False} and len(copies) > 10


def test_an_interrupted_first_build_is_completed_before_use(directory: Path) -> None:
    cluster = samples.single()
    copies = copies_at_each_step(directory, lambda: store.open(directory, cluster, now=NOW))
    copy = next(copy for copy in copies if (copy / "journal").exists() and (copy / "signing.key").exists())
    assert not (copy / "cluster.json").exists()
    secrets = store.open(copy, cluster, now=NOW, generate=False)
    assert secrets == store.open(copy, cluster, now=NOW + timedelta(days=9))


def test_the_store_may_already_have_other_files(directory: Path) -> None:
    directory.mkdir(mode=0o700)
    (directory / ".records.json").write_text("{}")
    store.open(directory, samples.ha(), now=NOW)
    assert (directory / ".records.json").read_text() == "{}"


def test_processes_that_open_the_store_at_once_agree(directory: Path) -> None:
    program = (
        "import hashlib, sys; from pathlib import Path; from datetime import datetime, UTC\n"
        "from nodebake.builder.credentials import store; from tests.support import samples\n"
        "sys.stdin.read()\n"
        "secrets = store.open(Path(sys.argv[1]), samples.ha(), now=datetime.now(UTC))\n"
        "shown = [sorted(secrets.tokens.items()), secrets.authorities['etcd'].key_pem, secrets.cluster_id]\n"
        "print(hashlib.sha256(repr([t.bearer for _, t in shown.pop(0)] + shown).encode()).hexdigest())\n"
    )
    command = [sys.executable, "-c", program, str(directory)]
    root = Path(__file__).parents[4]
    processes = [
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=root) for _ in range(4)
    ]
    for process in processes:  # each has imported everything when it reads to the end of its input
        assert process.stdin is not None
        process.stdin.close()
    digests = {process.stdout.read() for process in processes if process.stdout}
    assert [process.wait() for process in processes] == [0] * 4
    assert len(digests) == 1
    assert len(digests.pop()) == 65


def test_errors_of_the_file_system_are_reported(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(BakeError, match="must be a directory"):
        store.open(tmp_path / "file", samples.ha(), now=NOW)
    with pytest.raises(BakeError, match="cannot use the secret store: Not a directory"):
        store.open(tmp_path / "file" / "below", samples.ha(), now=NOW)
