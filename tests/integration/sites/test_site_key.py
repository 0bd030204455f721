"""A cluster's keys survive the loss of the site's directory: git has the store, and the user has the site key."""

import os
import pwd
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from unittest.mock import patch

import pyrage
import pytest

from nodebake.builder.commands import main, report
from nodebake.builder.credentials import encryption, site_key, store
from nodebake.builder.credentials.encryption import ENCRYPTED, PlainFiles
from nodebake.builder.credentials.store_key import Key
from nodebake.builder.site import history, secret_files
from nodebake.builder.site.context import Build
from nodebake.builder.util import samples
from nodebake.builder.util.errors import BakeError
from tests.conftest import ROOT
from tests.support.builder.build_host import FILE, NOW, Host
from tests.support.manual import runbook
from tests.support.security import stores
from tests.support.sites.kills import copies_at_each_step

COMMIT = "git add --all; git commit --allow-empty --message=build"
COMMITTED = {".gitignore", "ha.yaml", "ha.id", "ha.history", "ha.yaml.secrets/.gitattributes"}
COMMITTED |= {f"ha.yaml.secrets/{ENCRYPTED}"}


@dataclass
class Site:
    """A git repository whose builds record their generation, but write no artifacts."""

    root: Path

    @property
    def store(self) -> Path:
        return self.root / "ha.yaml.secrets"

    def shell(self, script: str) -> str:
        environment = {"PATH": os.environ["PATH"], "EMAIL": "test@example.invalid"}
        environment |= {"GIT_AUTHOR_NAME": "Test", "GIT_COMMITTER_NAME": "Test"}
        return subprocess.check_output(["sh", "-ec", script], cwd=self.root, env=environment, text=True)

    def open(self, key: Path | None = None) -> Build:
        return Host(self.root).create_build(self.root / "ha.yaml", key=Key(key))

    def encrypt(self, *recipients: str, key: Path | None = None, accept: str = "") -> None:
        build = self.open(key)
        main.encrypt(replace(build, host=replace(build.host, accepted=frozenset([accept]))), recipients)

    def build(self, *workers: int, key: Path | None = None) -> Build:
        """Add workers to the cluster file, and build."""
        with (self.root / "ha.yaml").open("a") as file:
            file.writelines(f"  - {{name: w{each}, role: worker, address: 192.168.10.2{each}}}\n" for each in workers)
        build = Host(self.root).record(self.root / "ha.yaml", key=Key(key))
        newest = history.recorded(build).newest
        store.change_last_build(self.store, build.key, newest.digest, lambda _: newest.digest.encode())
        return build

    def error(self) -> BakeError:
        with pytest.raises(BakeError) as caught:
            self.build()
        return caught.value

    def follow(self, remedy: int = 0) -> None:
        """Run a command that the build's error prints."""
        self.shell(re.findall("run `(.*?)`", str(self.error()))[remedy])

    def clone(self) -> Site:
        self.shell("git clone . ../clone")
        return Site(self.root.with_name("clone"))

    def status(self) -> str:
        return self.shell("git status --porcelain --untracked-files=all")

    def plain_files(self) -> dict[str, bytes]:
        return PlainFiles(self.store).contents()


@pytest.fixture
def keys(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The directory for the site keys of a user who has none yet, and who is not in a CI job."""
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    for name in ("XDG_DATA_HOME", "CI", "TF_BUILD", "SUDO_UID"):
        monkeypatch.delenv(name, raising=False)
    return tmp_path / "home/.local/share/nodebake/keys"


@pytest.fixture
def site(tmp_path: Path, keys: Path) -> Site:
    """A site that was never built."""
    site = Site(tmp_path / "site")
    site.root.mkdir()
    (site.root / "ha.yaml").write_text(FILE)
    site.shell("git init; echo /build/ >.gitignore")
    return site


@pytest.fixture
def plain(site: Site) -> Site:
    """A committed site whose store has only plain files, which git ignores."""
    store.open(site.store, site.open().cluster, now=NOW)
    site.build()
    site.shell(COMMIT)
    return site


@pytest.fixture
def both(plain: Site) -> Site:
    """That site, after its store has gained the encrypted file."""
    with terminal():
        plain.build()
    plain.shell(COMMIT)
    return plain


@contextmanager
def terminal() -> Iterator[None]:
    with patch.object(sys.stderr, "isatty", return_value=True):
        yield


def new_identity(file: Path) -> Path:
    file.touch(0o600)
    file.write_text(f"{pyrage.x25519.Identity.generate()}\n")
    return file


def public(identity: Path) -> str:
    return Key(identity).recipients()[0]


def test_git_clean_loses_no_key(site: Site, keys: Path, capsys: pytest.CaptureFixture[str]) -> None:
    first = site.build().secrets
    [key] = keys.iterdir()
    content = key.read_bytes()
    assert str(key) in capsys.readouterr().err
    assert (key.stat().st_mode & 0o777, keys.stat().st_mode & 0o777) == (0o600, 0o700)
    assert site.plain_files() == {}
    site.shell(COMMIT)
    assert site.status() == "" and set(site.shell("git ls-files").split()) == COMMITTED
    site.shell("git clean -fdx")
    build = site.build(1)
    assert (build.secrets.signing, history.generation(build).number) == (first.signing, 2)
    main.rekey(site.open(), ["ca"])
    assert [file.read_bytes() for file in keys.iterdir()] == [content]


def test_a_new_host_needs_a_clone_and_the_key(site: Site, keys: Path, tmp_path: Path) -> None:
    first = site.build().secrets
    site.shell(COMMIT)
    key = stores.key_of(site.store)
    saved = key.rename(tmp_path / "saved")
    clone = site.clone()
    error = clone.error()
    assert "its key is missing" in str(error) and error.where == key
    assert list(keys.iterdir()) == [] and clone.status() == ""
    assert clone.build(key=saved).secrets == first
    assert list(keys.iterdir()) == [] and clone.status() == ""
    new_identity(key)
    assert "wrong key" in str(clone.error()) and str(key) in str(clone.error())
    shutil.copy(saved, key).chmod(0o644)
    assert f"run chmod go= {key}" in str(clone.error())
    key.chmod(0o600)
    assert clone.build(1).secrets.signing == first.signing


def test_no_key_is_generated_for_a_cluster_that_has_lost_its_store(site: Site, keys: Path) -> None:
    site.build()
    shutil.rmtree(site.store)
    shutil.rmtree(keys)
    with terminal():
        assert "says that the cluster exists" in str(site.error())
    assert not keys.exists()


@pytest.mark.parametrize("habit", ["git restore .", "git restore ha.yaml.secrets", f"rm ha.yaml.secrets/{ENCRYPTED}"])
def test_git_does_not_destroy_keys_that_were_not_committed(site: Site, habit: str) -> None:
    site.build()
    site.shell(COMMIT)
    main.rekey(site.open(), ["ca"])
    shipped = site.build().secrets
    site.shell(habit)
    site.follow()
    assert site.build().secrets == shipped


def test_a_rule_that_keeps_the_store_out_of_git_stops_the_build(site: Site) -> None:
    assert secret_files.warnings(site.build()) == []
    site.shell("echo '*.secrets/' >>.gitignore")
    [warning] = secret_files.warnings(site.open())
    assert warning.stops and warning.name == "store-not-in-git"
    assert "*.secrets/" in site.shell(re.findall("`(.*?)`", warning.text)[0])
    site.shell("echo ha.id >>.gitignore")
    assert secret_files.warnings(site.open()) == [warning]


def test_only_an_unmodified_sample_may_have_a_store_that_git_ignores(site: Site, monkeypatch) -> None:
    monkeypatch.setattr(samples, "RECIPES", site.root)
    site.shell(f"mkdir clusters; cp {ROOT}/recipes/clusters/single.yaml clusters; echo '*.secrets/' >>.gitignore")
    file = site.root / "clusters/single.yaml"
    build = Host(site.root).record(file)
    assert secret_files.warnings(build) == []
    advice = report.what_to_save(build)
    assert "`git clean` deletes this cluster's keys" in advice and "Commit" not in advice

    site.shell(f"sed -i s/192.168.10/192.168.20/ {file}; {COMMIT}")
    [warning] = secret_files.warnings(Host(site.root).create_build(file))
    assert warning.name == "store-not-in-git" and "doit new" in warning.text


def test_the_digests_of_the_samples_are_current() -> None:
    names = subprocess.check_output(["git", "ls-files"], cwd=ROOT / "recipes/clusters", text=True).split()
    assert {name: samples.digest(ROOT / "recipes/clusters" / name) for name in names} == samples.DIGESTS


def test_sites_with_the_same_name_have_different_keys(site: Site, keys: Path, tmp_path: Path) -> None:
    other = Site(shutil.copytree(site.root, tmp_path / "other"))
    site.build()
    other.build()
    with pytest.raises(BakeError, match="wrong key"):
        encryption.EncryptedFiles(site.store, Key(stores.key_of(other.store)))


@pytest.mark.slow
def test_a_first_build_can_be_killed_at_each_step(site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    host = tmp_path / "host"
    shutil.copytree(site.root, host / "site", ignore=shutil.ignore_patterns(".git"))
    monkeypatch.setenv("HOME", str(host))
    copies = copies_at_each_step(host, Site(host / "site").build)
    for copy in copies:
        monkeypatch.setenv("HOME", str(copy))
        killed = Site(copy / "site")
        assert killed.build().secrets.signing.private_pem == stores.files_in(killed.store)["signing.key"]
        assert killed.plain_files() == {}
    assert len(copies) > 10


def test_a_key_from_the_command_line_takes_the_place_of_the_site_key(site: Site, keys: Path, tmp_path: Path) -> None:
    own = new_identity(tmp_path / "own")
    assert site.build(key=own).secrets == site.build(key=own).secrets
    assert not keys.exists()


def test_a_new_site_is_not_encrypted_for_the_keys_of_other_sites(site: Site, tmp_path: Path) -> None:
    others = new_identity(tmp_path / "others")
    others.write_text(others.read_text() + new_identity(tmp_path / "second").read_text())
    site.build(key=others)
    with pytest.raises(BakeError, match="wrong key"):
        encryption.EncryptedFiles(site.store, Key(others))


def test_an_encrypted_store_keeps_its_recipients(site: Site, keys: Path, tmp_path: Path) -> None:
    site.build()
    site_key_file = stores.key_of(site.store).rename(tmp_path / "site-key")
    team = [new_identity(tmp_path / name) for name in ("alice", "bob")]
    site.encrypt(*map(public, team), key=site_key_file)
    with terminal():
        secrets = site.build(1, key=team[0]).secrets
    assert site.open(team[1]).secrets == secrets and list(keys.iterdir()) == []


def test_a_pipeline_changes_no_file_of_a_store_whose_gitignore_is_committed(site: Site) -> None:
    site.build()
    (site.store / ".gitignore").write_text(f"*\n!/.gitattributes\n!/.gitignore\n!/{ENCRYPTED}\n")
    site.shell(COMMIT)
    clone = site.clone()
    assert "ha.yaml.secrets/.gitignore" in clone.shell("git ls-files")
    with terminal():
        clone.build()
    assert clone.status() == ""


# ---- doit encrypt ---------------------------------------------------------------------------------------------------


def test_the_site_key_stays_when_colleagues_come_and_go(site: Site, tmp_path: Path, capsys) -> None:
    secrets = site.build().secrets
    alice, bob = (new_identity(tmp_path / name) for name in ("alice", "bob"))
    site.encrypt(public(alice), public(bob))
    saved = stores.key_of(site.store).rename(tmp_path / "saved")  # Alice's host does not have it
    capsys.readouterr()
    site.encrypt(key=alice)
    assert public(bob) in capsys.readouterr().out.partition("no longer open")[2]
    assert site.open(saved).secrets == site.open(alice).secrets == secrets
    with pytest.raises(BakeError, match="wrong key"):
        site.build(key=bob)


def test_the_site_key_is_removed_only_on_request(site: Site, tmp_path: Path) -> None:
    site.build()
    site.shell(COMMIT)
    own = new_identity(tmp_path / "own")
    passphrase = new_identity(tmp_path / "passphrase")
    passphrase.write_text("correct horse\n")
    with pytest.raises(BakeError, match="accept=noSiteKey"):
        site.encrypt(key=passphrase)
    with pytest.raises(BakeError, match="accept=lockout"):
        site.encrypt(public(own), accept="noSiteKey")
    assert site.status() == ""
    site.encrypt(key=own, accept="noSiteKey")
    site.encrypt(key=own)
    site.build(key=own)
    assert "wrong key" in str(site.error())


def test_a_key_that_git_tracks_can_be_replaced(site: Site, tmp_path: Path) -> None:
    site.build()
    leaked = shutil.copy(stores.key_of(site.store), site.root / "leaked")
    site.shell(COMMIT)
    [warning] = secret_files.warnings(site.open())
    assert "accept=noSiteKey" in warning.text
    new, joined = (new_identity(tmp_path / name) for name in ("new", "joined"))
    joined.write_text(leaked.read_text() + new.read_text())
    site.encrypt(public(new), key=joined, accept="noSiteKey")
    assert secret_files.warnings(site.build(key=new)) == []


@pytest.mark.slow
@pytest.mark.needs("age")
def test_the_commands_of_the_manual_replace_the_site_key(site: Site) -> None:
    site.build()
    key = stores.key_of(site.store)
    old = pyrage.x25519.Identity.from_str(key.read_text().split()[-1])
    commands = runbook.section("replace-the-site-key").split("```")[1].removeprefix("sh").replace("SITE-KEY", str(key))
    for name in ("dodo.py", "doit.cfg"):
        template = ROOT / f"recipes/nodebake/builder/commands/site_files/{name}.j2"
        (site.root / name).write_text(template.read_text().replace("{{ name }}", "ha"))
    (site.root / ".venv").symlink_to(sys.prefix)
    subprocess.run(["bash", "-ec", commands], cwd=site.root, check=True)
    site.build(1)
    with pytest.raises(pyrage.DecryptError):
        pyrage.decrypt((site.store / ENCRYPTED).read_bytes(), [old])


def test_nobody_locks_themselves_out_by_adding_a_colleague(site: Site, tmp_path: Path) -> None:
    alice, bob = (new_identity(tmp_path / name) for name in ("alice", "bob"))
    secrets = site.build(key=alice).secrets
    with pytest.raises(BakeError, match="accept=lockout"):
        site.encrypt(public(bob), key=alice)
    site.encrypt(public(bob), key=alice, accept="lockout")
    assert site.open(bob).secrets == secrets
    with pytest.raises(BakeError, match="wrong key"):
        site.build(key=alice)


def test_plain_files_are_removed_only_for_a_key_that_works(plain: Site, tmp_path: Path) -> None:
    before = plain.plain_files()
    plain.shell("ssh-keygen -q -t ed25519 -N secret -f ../locked; ssh-keygen -q -t ed25519 -N '' -f ../open")
    for key in (None, tmp_path / "locked", tmp_path / "open"):
        with pytest.raises(BakeError, match=r"accept=lockout|without a passphrase"):
            plain.encrypt(str(tmp_path / "locked.pub"), key=key)
    assert plain.plain_files() == before and plain.status() == ""
    plain.encrypt(str(tmp_path / "open.pub"), key=tmp_path / "open")
    assert plain.plain_files() == {}
    plain.build(key=tmp_path / "open")


def test_a_new_site_can_be_encrypted_for_any_recipient(site: Site, tmp_path: Path) -> None:
    own = new_identity(tmp_path / "own")
    site.encrypt(public(own))
    site.build(key=own)


@pytest.mark.parametrize("mode", [0o600, 0o644])
@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("ssh-ed25519 AAAA alice\n", "a public key .*: doit encrypt /.*/file$"),
        ("# our team\nage1abc\n", "a public key .*: doit encrypt /.*/file$"),
        ("ecdsa-sha2-nistp256 AAAA\n", "a public key .*Ed25519, RSA"),
        ("# the passphrase\ncorrect horse\n", "a comment"),
    ],
)
def test_a_public_line_is_no_passphrase(site: Site, tmp_path: Path, text: str, message: str, mode: int) -> None:
    file = tmp_path / "file"
    file.write_text(text)
    file.chmod(mode)
    with pytest.raises(BakeError, match=f"(?s){message}"):
        site.encrypt(key=file)
    assert not site.store.exists()


@pytest.mark.slow
def test_a_store_whose_passphrase_is_a_public_key_opens_and_can_be_repaired(plain: Site, tmp_path: Path) -> None:
    own, mistaken = (new_identity(tmp_path / name) for name in ("own", "mistaken"))
    mistaken.write_text(public(own))
    encryption.encrypt(plain.store, Key(mistaken), [])
    plain.encrypt(str(mistaken), key=mistaken, accept="lockout")
    plain.build(key=own)


def test_a_build_after_decrypt_keeps_the_recipients(site: Site, keys: Path, tmp_path: Path) -> None:
    secrets = site.build().secrets
    bob = new_identity(tmp_path / "bob")
    site.encrypt(public(bob))
    saved = stores.key_of(site.store).rename(tmp_path / "saved")
    main.decrypt(site.open(bob))
    with terminal():
        site.build(key=bob)
    site.encrypt(key=bob)
    assert site.open(saved).secrets == secrets and list(keys.iterdir()) == []


# ---- places where a key would be lost -------------------------------------------------------------------------------


def test_a_ci_job_generates_no_key_in_its_home(site: Site, keys: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CI", "true")
    assert "lost with this CI job" in str(site.error())
    assert not keys.exists() and not store.has_secrets(site.store)
    monkeypatch.setenv("XDG_DATA_HOME", str(keys.parents[1]))
    site.build()
    monkeypatch.delenv("XDG_DATA_HOME")
    site.build(1)


def test_no_key_is_generated_on_a_temporary_file_system(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as home:
        monkeypatch.setenv("HOME", home)
        assert "lost with this container" in str(site.error())
        assert not list(Path(home).iterdir()) and not store.has_secrets(site.store)


def test_no_key_is_generated_inside_the_site(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(site.root))
    assert "inside the site directory" in str(site.error())


def test_a_key_that_cannot_be_written_creates_no_cluster(site: Site, tmp_path: Path) -> None:
    (tmp_path / "home").touch()
    assert "cannot write the site key" in str(site.error())
    assert not store.has_secrets(site.store)


@pytest.mark.needs("root")
def test_sudo_uses_the_callers_directory(site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    home = tmp_path / "caller"
    monkeypatch.setattr(pwd, "getpwuid", lambda uid: pwd.struct_passwd(("a", "x", uid, 1, "", str(home), "")))
    monkeypatch.setenv("SUDO_UID", "4711")
    monkeypatch.setenv("SUDO_GID", "4712")
    assert site.build().secrets == site.build().secrets
    assert site_key.directory() == home / ".local/share/nodebake/keys"
    assert {(path.stat().st_uid, path.stat().st_gid) for path in home.rglob("*")} == {(4711, 4712)}
    assert not (tmp_path / "home").exists()


def test_git_ignores_the_files_of_the_samples_but_not_those_of_other_clusters() -> None:
    def is_ignored(name: str) -> bool:
        command = ["git", "check-ignore", "--no-index", "--quiet", f"recipes/clusters/{name}"]
        return subprocess.run(command, cwd=ROOT).returncode == 0

    for sample in subprocess.check_output(["git", "ls-files"], cwd=ROOT / "recipes/clusters", text=True).split():
        suffixes = (".id", ".history", ".lock", f".yaml.secrets/{ENCRYPTED}")
        assert all(is_ignored(sample.replace(".yaml", suffix)) for suffix in suffixes) and not is_ignored(sample)
    assert not is_ignored(f"mine.yaml.secrets/{ENCRYPTED}")


# ---- a store that has plain files -----------------------------------------------------------------------------------


def test_a_pipeline_leaves_a_plain_store_as_it_is(plain: Site, keys: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    plain.build()
    monkeypatch.setenv("CI", "true")
    with terminal():
        plain.build()
    assert plain.status() == "" and not keys.exists()


def test_a_plain_store_stays_and_gains_an_encrypted_copy_on_a_terminal(plain: Site) -> None:
    before = plain.plain_files()
    with terminal():
        secrets = plain.build().secrets
    assert plain.plain_files() == before == stores.files_in(plain.store)
    plain.shell(COMMIT)
    assert set(plain.shell("git ls-files").split()) == COMMITTED
    with terminal():
        plain.build()
    assert plain.status() == ""
    plain.shell("git clean -fdx")
    assert plain.build().secrets == secrets


def test_an_earlier_commit_does_not_expose_the_plain_files(both: Site) -> None:
    both.shell("git checkout HEAD~")
    assert both.status() == ""


def test_each_change_reaches_the_copy_and_the_plain_files(both: Site) -> None:
    both.build(1)
    assert both.plain_files() == stores.files_in(both.store)
    main.rekey(both.open(), ["ca"])
    assert both.plain_files() == stores.files_in(both.store)


def test_a_missing_key_is_an_error_even_with_plain_files(both: Site, keys: Path) -> None:
    shutil.rmtree(keys)
    with terminal():
        assert "its key is missing" in str(both.error())
    assert not keys.exists()


def test_plain_files_survive_the_loss_of_the_site_key(both: Site, keys: Path) -> None:
    secrets = both.open().secrets
    shutil.rmtree(keys)
    both.follow()
    with terminal():
        both.build()
    both.shell(f"{COMMIT}; git clean -fdx")
    assert both.build().secrets == secrets


def test_a_pulled_copy_updates_the_plain_files(both: Site) -> None:
    (both.store / "notes").touch(0o600)
    colleague = both.clone()
    (colleague.root / "ha.yaml").write_text(FILE.replace("machineUsers: []", "machineUsers: [], clusterAdmins: [bob]"))
    secrets = colleague.build(1).secrets
    colleague.shell(COMMIT)
    both.shell("git pull ../clone")
    assert both.build().secrets == secrets and both.status() == ""
    assert both.plain_files() == stores.files_in(both.store) | {"notes": b""}


def test_a_colleague_with_plain_files_pulls_the_first_copy(plain: Site) -> None:
    colleague = plain.clone()
    shutil.copytree(plain.store, colleague.store)
    with terminal():
        secrets = plain.build(1).secrets
    plain.shell(COMMIT)
    colleague.shell("git pull")
    assert colleague.build().secrets == secrets and colleague.status() == ""
    assert colleague.plain_files() == plain.plain_files()


def test_an_older_copy_is_brought_up_to_date(both: Site) -> None:
    secrets = both.build(1).secrets
    both.shell("git restore ha.yaml.secrets")
    assert both.build().secrets == secrets
    assert stores.files_in(both.store) == both.plain_files()


@pytest.mark.parametrize("keeps_plain_files", [False, True])
@pytest.mark.slow
def test_a_person_decides_between_different_changes(both: Site, keeps_plain_files: bool) -> None:
    colleague = both.clone()
    theirs = colleague.build(1).secrets
    colleague.shell(COMMIT)
    ours = both.build(2).secrets
    before = both.plain_files()
    both.shell(f"git fetch ../clone; git checkout FETCH_HEAD -- {'ha.yaml.secrets' if keeps_plain_files else '.'}")
    assert "have different changes" in str(both.error()) and both.plain_files() == before
    both.follow(int(keeps_plain_files))
    with terminal():
        assert both.build().secrets == (ours if keeps_plain_files else theirs)
    assert stores.files_in(both.store)
    assert ".key" not in both.status()


def test_a_forged_copy_replaces_no_plain_key(both: Site, tmp_path: Path) -> None:
    before = both.plain_files()
    store.open(tmp_path / "forged", both.open().cluster, now=NOW)
    forged = PlainFiles(tmp_path / "forged").contents() | {"cluster.json": before["cluster.json"]}
    forged["age-recipients"] = (both.store / "age-recipients").read_bytes()
    encryption.EncryptedFiles(both.store, Key(), forged).commit()
    both.error()
    assert both.plain_files() == before


def test_encrypt_removes_the_plain_files(both: Site) -> None:
    main.encrypt(both.open(stores.key_of(both.store)), [])
    both.build(1)
    assert [path.name for path in both.store.glob("[!.]*")] == [ENCRYPTED]


@pytest.mark.slow
def test_gaining_and_changing_the_copy_can_be_killed_at_each_step(plain: Site) -> None:
    signing = plain.open().secrets.signing
    with terminal():
        for copy in copies_at_each_step(plain.root, lambda: plain.build(1)):
            killed = Site(copy)
            assert killed.build().secrets.signing == signing
            assert killed.plain_files() == stores.files_in(killed.store)
