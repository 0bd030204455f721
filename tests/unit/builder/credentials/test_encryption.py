"""The encrypted secret store: who can decrypt it, and what happens to files when a process is killed."""

import io
import os
import pty
import shutil
import signal
import subprocess
import sys
import tarfile
import traceback
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import pyrage
import pytest

from nodebake.builder.credentials import encryption, passphrases, store
from nodebake.builder.credentials.encryption import ENCRYPTED, LOCAL_COPY
from nodebake.builder.credentials.store_key import Key
from nodebake.builder.util.errors import BakeError
from tests.support import samples
from tests.support.samples import with_new_machines
from tests.support.sites.kills import copies_at_each_step

NOW = datetime(2026, 11, 23, 12, 0, tzinfo=UTC)
CLUSTER = samples.single()
LARGER = with_new_machines(CLUSTER)
ROOT = Path(__file__).parents[4]
PLAIN = {".gitignore"}  # never encrypted


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A store with secrets, and with the files that are never encrypted. Tests must not change it."""
    where = tmp_path_factory.mktemp("original") / "single.yaml.secrets"
    store.open(where, CLUSTER, now=NOW)
    return where


@pytest.fixture
def directory(original: Path, tmp_path: Path) -> Path:
    """A copy of the original store."""
    return shutil.copytree(original, tmp_path / original.name)


@pytest.fixture
def identity(tmp_path: Path) -> Path:
    return key_file(
        tmp_path / "identity", f"# created: today\n# public key: age1\n{pyrage.x25519.Identity.generate()}\n"
    )


def key_file(path: Path, text: str) -> Path:
    path.write_text(text)
    path.chmod(0o600)
    return path


def identity_in(path: Path) -> pyrage.x25519.Identity:
    return pyrage.x25519.Identity.from_str(path.read_text().splitlines()[-1])


def files(directory: Path) -> dict[str, bytes]:
    paths = {path.relative_to(directory).as_posix(): path for path in directory.rglob("*") if path.is_file()}
    return {name: path.read_bytes() for name, path in paths.items() if name != ".lock"}


def refused(action: Callable[[], object], *parts: str) -> str:
    """Check that the action raises a BakeError with these parts of the message. Return the whole traceback."""
    with pytest.raises(BakeError) as caught:
        action()
    assert all(part in str(caught.value) for part in parts), str(caught.value)
    return "".join(traceback.format_exception(caught.value))


def test_only_the_key_opens_the_encrypted_store(directory: Path, identity: Path) -> None:
    before = files(directory)
    secrets = store.open(directory, CLUSTER, now=NOW)
    encryption.encrypt(directory, Key(identity), [])
    assert set(files(directory)) == {*PLAIN, ".gitattributes", ENCRYPTED, LOCAL_COPY}
    assert (directory / ENCRYPTED).stat().st_mode & 0o777 == 0o600
    assert store.open(directory, CLUSTER, now=NOW, key=Key(identity)) == secrets
    assert store.has_secrets(directory)
    stranger = key_file(directory.with_name("stranger"), f"{pyrage.x25519.Identity.generate()}\n")
    refused(
        lambda: store.open(directory, CLUSTER, now=NOW, key=Key(stranger)), "cannot decrypt the secret store: wrong key"
    )
    refused(
        lambda: store.open(directory, CLUSTER, now=NOW), "cannot decrypt the secret store without its key", "key=FILE"
    )
    refused(lambda: encryption.decrypt(directory, Key(stranger)), "cannot decrypt the secret store: wrong key")
    encryption.decrypt(directory, Key(identity))
    assert files(directory) == before | {"age-recipients": f"{identity_in(identity).to_public()}\n".encode()}
    refused(lambda: encryption.decrypt(directory, Key(identity)), "not encrypted")


def test_the_encrypted_file_contains_no_plain_secret(directory: Path, identity: Path) -> None:
    before = files(directory)
    encryption.encrypt(directory, Key(identity), [])
    data = (directory / ENCRYPTED).read_bytes()
    for name, content in before.items():
        if name not in PLAIN:
            assert not any(line in data for line in content.splitlines() if len(line) > 20), name
    assert data.startswith(b"age-encryption.org/v1\n-> X25519 ")


def test_a_new_machine_gets_secrets_in_the_encrypted_store(directory: Path, identity: Path) -> None:
    first = store.open(directory, CLUSTER, now=NOW)
    encryption.encrypt(directory, Key(identity), [])
    before = (directory / ENCRYPTED).read_bytes()
    assert store.open(directory, CLUSTER, now=NOW, key=Key(identity)) == first
    opened = store.open(directory, LARGER, now=NOW, generate=False, key=Key(identity))
    assert opened.tokens == first.tokens
    assert (directory / ENCRYPTED).read_bytes() == before, "nothing was generated"
    second = store.open(directory, LARGER, now=NOW, key=Key(identity))
    assert second.tokens.items() > first.tokens.items()
    assert second.update_keys.items() > first.update_keys.items()
    assert (
        replace(
            second,
            revision=first.revision,
            tokens=first.tokens,
            update_keys=first.update_keys,
            leaf_keys=first.leaf_keys,
        )
        == first
    )
    assert store.open(directory, LARGER, now=NOW, key=Key(identity)) == second
    assert set(files(directory)) == {*PLAIN, ".gitattributes", ENCRYPTED, LOCAL_COPY}


def git(folder: Path, *words: str) -> str:
    """Run git with the most open umask, as some runners of pipelines do. Return its output."""
    command = ["git", "-C", str(folder), "-c", "user.name=a", "-c", "user.email=a@example.invalid", *words]
    return subprocess.run(command, check=True, capture_output=True, text=True, umask=0).stdout


def test_git_takes_only_the_encrypted_store_and_a_clone_opens_it(
    original: Path, tmp_path: Path, identity: Path
) -> None:
    site = tmp_path / "site"
    directory = shutil.copytree(original, site / "store")
    secrets = store.open(directory, CLUSTER, now=NOW)
    git(site, "init")
    assert git(site, "status", "--porcelain") == ""
    encryption.encrypt(directory, Key(identity), [])
    (site / ".gitattributes").write_text("* text eol=crlf\n")
    git(site, "add", "--all")
    git(site, "commit", "--message=store")
    assert set(git(directory, "ls-files").split()) == {".gitattributes", ENCRYPTED}
    git(tmp_path, "clone", "site", "clone")
    cloned = tmp_path / "clone/store"
    assert store.open(cloned, CLUSTER, now=NOW, key=Key(identity)) == secrets
    assert cloned.stat().st_mode & 0o777 == 0o700
    encryption.decrypt(cloned, Key(identity))
    assert git(cloned, "ls-files", "--others", "--exclude-standard") == "", "git must not offer a plain key"


def test_an_empty_store_can_be_encrypted(tmp_path: Path, identity: Path) -> None:
    directory = tmp_path / "new"
    encryption.encrypt(directory, Key(identity), [])
    secrets = store.open(directory, CLUSTER, now=NOW, key=Key(identity))
    assert store.open(directory, CLUSTER, now=NOW, key=Key(identity)) == secrets
    assert set(files(directory)) == {*PLAIN, ".gitattributes", ENCRYPTED, LOCAL_COPY}


@pytest.fixture
def fast_passphrases(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the work factor, with which each encryption takes about a second."""
    monkeypatch.setattr(passphrases, "FOR_CHOSEN", 4)


@pytest.mark.slow
def test_a_file_can_contain_the_passphrase(directory: Path, tmp_path: Path) -> None:
    """This test uses age's real encryption, which takes seconds."""
    secrets = store.open(directory, CLUSTER, now=NOW)
    right = key_file(tmp_path / "right", "correct horse\r\nanother line\n")
    encryption.encrypt(directory, Key(right), [])
    assert (directory / ENCRYPTED).read_bytes().startswith(b"age-encryption.org/v1\n-> scrypt ")
    assert store.open(directory, CLUSTER, now=NOW, key=Key(right)) == secrets
    wrong = key_file(tmp_path / "wrong", "battery staple\n")
    error = refused(lambda: store.open(directory, CLUSTER, now=NOW, key=Key(wrong)), "wrong passphrase")
    assert "battery" not in error


@pytest.mark.usefixtures("fast_passphrases")
def test_encrypting_again_changes_who_can_decrypt(directory: Path, identity: Path, tmp_path: Path) -> None:
    """First with a passphrase, then for an SSH key and two age identities."""
    secrets = store.open(directory, CLUSTER, now=NOW)
    passphrase = key_file(tmp_path / "passphrase", "correct horse\n")
    encryption.encrypt(directory, Key(passphrase), [])
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", tmp_path / "ssh"], check=True)
    key = pyrage.x25519.Identity.generate()
    recipients = tmp_path / "recipients"
    recipients.write_text(f"# us\n{key.to_public()}\n\n{(tmp_path / 'ssh.pub').read_text()}")
    other = identity_in(identity).to_public()
    encryption.encrypt(directory, Key(passphrase), [str(recipients), str(other)])
    for path in (tmp_path / "ssh", key_file(tmp_path / "identity-2", str(key)), identity):
        assert store.open(directory, CLUSTER, now=NOW, key=Key(path)) == secrets
    store.open(directory, LARGER, now=NOW, key=Key(tmp_path / "ssh"))
    assert store.open(directory, LARGER, now=NOW, key=Key(identity)).tokens.items() > secrets.tokens.items()
    refused(lambda: store.open(directory, CLUSTER, now=NOW, key=Key(passphrase)), "cannot find a usable key")
    encryption.decrypt(directory, Key(identity))
    refused(lambda: encryption.encrypt(directory, Key(tmp_path / "ssh"), []), "doit encrypt", "ssh.pub")


@pytest.mark.usefixtures("fast_passphrases")
def test_encrypting_again_with_a_key_file_keeps_that_key(directory: Path, identity: Path, tmp_path: Path) -> None:
    secrets = store.open(directory, CLUSTER, now=NOW)
    colleague = pyrage.x25519.Identity.generate()
    recipients = [str(key.to_public()) for key in (colleague, identity_in(identity))]
    encryption.encrypt(directory, Key(), recipients)
    encryption.encrypt(directory, Key(identity), [])
    assert store.open(directory, CLUSTER, now=NOW, key=Key(identity)) == secrets
    removed = key_file(tmp_path / "colleague", str(colleague))
    refused(
        lambda: store.open(directory, CLUSTER, now=NOW, key=Key(removed)), "cannot decrypt the secret store: wrong key"
    )
    encryption.decrypt(directory, Key(identity))
    passphrase = key_file(tmp_path / "passphrase", "correct horse\n")
    for _ in range(2):
        encryption.encrypt(directory, Key(passphrase), [])
        assert store.open(directory, CLUSTER, now=NOW, key=Key(passphrase)) == secrets


@pytest.mark.parametrize(
    "text", ["", "# only a remark\n", "age1nonsense\n", "ssh-ed25519 AAAA\n", "AGE-SECRET-KEY-1ABC\n"]
)
def test_an_invalid_recipient_is_an_error_that_does_not_show_it(directory: Path, tmp_path: Path, text: str) -> None:
    before = files(directory)
    recipients = tmp_path / "recipients"
    recipients.write_text(text)
    error = refused(lambda: encryption.encrypt(directory, Key(), [str(recipients)]), str(recipients), "recipient")
    assert "SECRET-KEY-1ABC" not in error
    assert files(directory) == before
    refused(lambda: encryption.encrypt(directory, Key(), [str(tmp_path / "gone")]), "No such file")
    refused(lambda: encryption.encrypt(directory, Key(), ["age1nonsense"]), "age1nonsense", "not a valid recipient")


def test_an_unusable_key_is_an_error(directory: Path, identity: Path, tmp_path: Path) -> None:
    encryption.encrypt(directory, Key(identity), [])
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "secret", "-f", tmp_path / "ssh"], check=True)
    broken = key_file(tmp_path / "broken", "AGE-SECRET-KEY-1ABCDEF\n")
    for path in (tmp_path / "ssh", broken):
        error = refused(partial(encryption.decrypt, directory, Key(path)), str(path), "cannot find a usable key")
        assert "SECRET-KEY-1ABC" not in error
    refused(lambda: encryption.decrypt(directory, Key(tmp_path / "gone")), "cannot read the key: No such file")
    identity.chmod(0o640)
    refused(
        lambda: encryption.decrypt(directory, Key(identity)),
        "other users of this computer can read the key",
        "chmod go=",
    )


def test_a_damaged_encrypted_file_is_refused(directory: Path, identity: Path) -> None:
    encryption.encrypt(directory, Key(identity), [])
    path = directory / ENCRYPTED
    whole = path.read_bytes()
    for place in (30, 100, len(whole) // 2, len(whole) - 1):
        path.write_bytes(whole[:place] + bytes([whole[place] ^ 1]) + whole[place + 1 :])
        refused(lambda: store.open(directory, CLUSTER, now=NOW, key=Key(identity)), "or damaged file")
    for cut in (0, 10, len(whole) // 2, len(whole) - 1):
        path.write_bytes(whole[:cut])
        refused(lambda: store.open(directory, CLUSTER, now=NOW, key=Key(identity)), "or damaged file")


def test_other_plain_files_beside_the_encrypted_file_are_kept(directory: Path, identity: Path) -> None:
    """For example if somebody unpacked a backup into the folder: neither copy may be lost."""
    store.open(directory, LARGER, now=NOW)
    newer = (directory / "tokens.json").read_bytes()
    encryption.encrypt(directory, Key(identity), [])
    (directory / "tokens.json").write_bytes(newer.replace(b"only", b"onlx"))
    (directory / "tokens.json").chmod(0o600)
    before = files(directory)
    for action in (
        lambda: store.open(directory, CLUSTER, now=NOW, key=Key(identity)),
        lambda: encryption.encrypt(directory, Key(identity), []),
        lambda: encryption.decrypt(directory, Key(identity)),
    ):
        refused(action, "this unencrypted file differs from the tokens.json in secrets.tar.age")
    assert files(directory) == before


@pytest.mark.slow
@pytest.mark.parametrize("command", ["encrypt", "decrypt", "generate"])
def test_a_killed_process_loses_no_secret(
    directory: Path, identity: Path, command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    key = Key(identity)
    actions: dict[str, Callable[[], object]] = {
        "encrypt": lambda: encryption.encrypt(directory, key, []),
        "decrypt": lambda: encryption.decrypt(directory, key),
        "generate": lambda: store.open(directory, LARGER, now=NOW, key=key),
    }
    first = store.open(directory, CLUSTER, now=NOW)
    if command != "encrypt":
        encryption.encrypt(directory, key, [])
    copies = copies_at_each_step(directory, actions[command])
    for copy in copies:
        assert store.open(copy, CLUSTER, now=NOW, key=key).tokens.items() >= first.tokens.items()
        names = {name for name in files(copy) if not name.startswith(".")} - PLAIN
        assert names == {ENCRYPTED} or {"cluster.json", "signing.key", "tokens.json"} <= names, "all or none are plain"
    assert len(copies) > 4


def test_age_and_tar_are_enough_to_unpack_the_store(directory: Path, identity: Path) -> None:
    before = files(directory)
    encryption.encrypt(directory, Key(identity), [])
    key = identity_in(identity)
    with tarfile.open(fileobj=io.BytesIO(pyrage.decrypt((directory / ENCRYPTED).read_bytes(), [key]))) as tar:
        contents = {info.name: stream.read() for info in tar if (stream := tar.extractfile(info)) is not None}
    recipient = contents.pop("age-recipients")
    assert recipient.decode().strip() == str(key.to_public())
    assert contents == {name: data for name, data in before.items() if name not in PLAIN}


# ---- the terminal ---------------------------------------------------------------------------------------------------

PROGRAM = """\
import sys; from pathlib import Path; from datetime import datetime
from nodebake.builder.credentials import encryption, store; from nodebake.builder.util.errors import BakeError
from tests.support import samples
encryption.passphrases.FOR_CHOSEN = 4
directory, key = Path(sys.argv[1]), encryption.Key()
try:
    if sys.argv[2] == "encrypt":
        encryption.encrypt(directory, key, [])
    for _ in range(3):
        store.open(directory, samples.single(), now=datetime.fromisoformat("2026-11-23T12:00:00+00:00"), key=key)
    print("opened")
except BakeError as error:
    print(error)
"""


def run_in_terminal(directory: Path, command: str, *lines: str) -> str:
    """Run PROGRAM, answer each question with the next line, and return what the terminal shows."""
    child, terminal = pty.fork()
    if child == 0:
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # pytest may ignore SIGINT
        os.chdir(ROOT)
        os.execv(sys.executable, [sys.executable, "-c", PROGRAM, str(directory), command])  # noqa: S606
    output = b""
    answers = list(lines)
    while True:
        try:
            output += os.read(terminal, 4096)
        except OSError:  # the program has ended
            break
        if answers and output.count(b": ") > len(lines) - len(answers):
            os.write(terminal, answers.pop(0).encode() + b"\n")
    os.waitpid(child, 0)
    os.close(terminal)
    return output.decode()


def test_the_passphrase_is_asked_for_once_and_not_shown(directory: Path) -> None:
    output = run_in_terminal(directory, "encrypt", "correct horse", "correct horse")
    assert output.count("New passphrase for") == output.count("Repeat the passphrase") == 1 and "opened" in output
    assert "horse" not in output
    output = run_in_terminal(directory, "open", "correct horse")
    assert output.count("Passphrase for") == 1 and "opened" in output and "horse" not in output


def test_a_wrong_repetition_of_the_passphrase_changes_nothing(directory: Path) -> None:
    before = files(directory)
    assert "do not match" in run_in_terminal(directory, "encrypt", "correct horse", "battery staple")
    assert "empty" in run_in_terminal(directory, "encrypt", "", "")
    assert "no passphrase was typed" in run_in_terminal(directory, "encrypt", "\x04")
    assert "no passphrase was typed" in run_in_terminal(directory, "encrypt", "correct horse", "\x03")
    assert files(directory) == before


def test_without_a_terminal_the_error_suggests_a_key_file(directory: Path) -> None:
    command = ["setsid", sys.executable, "-c", PROGRAM, str(directory), "encrypt"]
    done = subprocess.run(command, cwd=ROOT, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    assert "without a terminal" in done.stdout and "key=FILE" in done.stdout, done.stdout + done.stderr
