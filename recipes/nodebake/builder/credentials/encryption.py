"""The storage of the secret store: one encrypted file in a directory, or plain files in the same directory.

The encrypted file, `secrets.tar.age`, is a tar archive in the age format (https://age-encryption.org/v1), encrypted
with a passphrase or for recipients. Nodebake decrypts it only in memory. To unpack the encrypted file without
Nodebake: `age --decrypt secrets.tar.age | tar -x`.

A plain store that gains an encrypted file keeps its plain files. Both then have the same content: git may replace the
encrypted file at any time, so whichever is older takes the content of the other.

The .gitignore in the directory admits only the encrypted file and its .gitattributes. It does not admit itself:
checking out an earlier commit would remove it, and git would then offer the plain files.
"""

import io
import json
import os
import shlex
import stat
import tarfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from nodebake.builder.credentials import passphrases, recipients
from nodebake.builder.credentials.store_key import Key
from nodebake.builder.util.atomic import fsync
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.locks import locked

ENCRYPTED = "secrets.tar.age"
LOCAL_COPY = f".{ENCRYPTED}"  # as this host last wrote it; `git restore` would otherwise destroy uncommitted keys
RECORD = "cluster.json"
JOURNAL = "journal"
SIGNING_KEY = "signing.key"
# The lines that Nodebake writes into the store's files for git. An unencrypted store has only the line "*".
_GIT_LINES = {
    ".gitignore": ("*", "!/.gitattributes", f"!/{ENCRYPTED}"),
    ".gitattributes": (f"{ENCRYPTED} binary",),  # a conversion of line endings would destroy the keys
}
_COMMITTED_GITIGNORE = "!/.gitignore"  # a line in stores that Nodebake 0.4 has encrypted
_RECIPIENTS = "age-recipients"  # one of the encrypted files; has the recipients of the next encryption, one per line
_SITE_RECIPIENT = "site-recipient"  # has the one among them that belongs to the site key
_RECIPIENT_FILES = (_RECIPIENTS, _SITE_RECIPIENT)
TEMPORARY_SUFFIX = ".new"  # suffix of a file's name while the file is being written


class PlainFiles:
    """The store as plain files (mode 0600) in directories (0700). Only the process with the store's lock may write."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def read(self, name: str) -> bytes:
        """Return the content of a file of the store.

        Raises:
            FileNotFoundError: The file does not exist.
            BakeError: Other users may read the file.
        """
        path = self.directory / name
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
        with os.fdopen(descriptor, "rb") as stream:
            _check_private(os.fstat(descriptor), path, self.directory)
            return stream.read()

    def write(self, name: str, data: bytes) -> None:
        """Write a file atomically."""
        path = self._inside(name)
        for folder in reversed([*path.relative_to(self.directory).parents][:-1]):
            (self.directory / folder).mkdir(mode=0o700, exist_ok=True)
            (self.directory / folder).chmod(0o700)
        temporary = path.with_name(path.name + TEMPORARY_SUFFIX)
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC | os.O_NOFOLLOW
        descriptor = os.open(temporary, flags, 0o600)
        with os.fdopen(descriptor, "wb") as stream:
            os.fchmod(descriptor, 0o600)
            stream.write(data)
            stream.flush()
            os.fsync(descriptor)
        temporary.rename(path)

    def exists(self, name: str) -> bool:
        return (self.directory / name).exists()

    def remove(self, name: str) -> None:
        self._inside(name).unlink(missing_ok=True)

    def _inside(self, name: str) -> Path:
        """Return the path of a file. The name may come from a forged journal."""
        path = self.directory / name
        if not path.resolve().is_relative_to(self.directory.resolve()):
            raise _forged(self.directory)
        return path

    def sync(self, names: Iterable[str]) -> None:
        """Sync the directories of these files, so that the files survive a power failure."""
        for folder in sorted({(self.directory / name).parent for name in names}):
            fsync(folder)

    def names(self) -> list[str]:
        """Return the names of all secret files, including incomplete ones that an interrupted process left behind."""
        paths = (path for path in self.directory.rglob("*") if not path.is_dir())
        names = (path.relative_to(self.directory).as_posix() for path in paths)
        return sorted(name for name in names if not name.startswith(".") and name not in (ENCRYPTED, *_RECIPIENT_FILES))

    def contents(self) -> dict[str, bytes]:
        """Return name -> content of all complete secret files."""
        return {name: self.read(name) for name in self.names() if not name.endswith(TEMPORARY_SUFFIX)}

    def recipient_files(self) -> dict[str, bytes]:
        """Return name -> content of the files that name the recipients. contents() leaves them out."""
        return {name: self.read(name) for name in _RECIPIENT_FILES if self.exists(name)}

    def commit(self) -> None:
        """Do nothing: write() has already written each file."""


class EncryptedFiles(PlainFiles):
    """The store as one encrypted file. Changes stay in memory until commit() writes them, all at once."""

    def __init__(self, directory: Path, key: Key, files: dict[str, bytes] | None = None) -> None:
        """Decrypt the existing file, or prepare a new one.

        Args:
            directory: The store's directory.
            key: Decrypts the existing file, and provides the passphrase for encrypting.
            files: Name -> content, for a new encrypted file. If None, the existing file is read.
        """
        super().__init__(directory)
        self._key = key
        self._path = directory / ENCRYPTED
        self._changed = files is not None
        self.files = _unpack(key.decrypt(self._path.read_bytes(), self._path), self._path) if files is None else files

    def read(self, name: str) -> bytes:
        if name not in self.files:
            raise FileNotFoundError(name)
        return self.files[name]

    def write(self, name: str, data: bytes) -> None:
        self.files[name] = data
        self._changed = True

    def exists(self, name: str) -> bool:
        return any(other == name or other.startswith(f"{name}/") for other in self.files)

    def remove(self, name: str) -> None:
        self._changed |= self.files.pop(name, None) is not None

    def sync(self, names: Iterable[str]) -> None:
        pass

    def names(self) -> list[str]:
        return sorted(name for name in self.files if name not in _RECIPIENT_FILES)

    def commit(self) -> None:
        if not self._changed:
            return
        data = _pack(self.files)
        if lines := _recipients_in(self).lines:
            data = recipients.encrypt(data, lines, str(self._path))
        else:
            passphrase = self._key.passphrase(self._path).encode()
            data = passphrases.encrypt(data, passphrase, os.urandom(32), passphrases.FOR_CHOSEN)
        super().write(ENCRYPTED, data)
        super().write(LOCAL_COPY, data)
        super().sync([ENCRYPTED])
        self._changed = False


def prepare(directory: Path) -> None:
    """Create the store's directory if it does not exist.

    git does not keep permissions. So the directory of an encrypted store is not refused, but closed to other users:
    they could read no secret in it.

    Raises:
        BakeError: The path is not a directory, or another user owns the directory, or another user has any permission
            for the directory of a store that is not encrypted, or the directory has the operator's own files for git.
    """
    if not directory.exists():
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        directory.chmod(0o700)  # the umask may have removed permissions
    status = directory.stat()
    if not stat.S_ISDIR(status.st_mode):
        raise BakeError(
            "the secret store must be a directory", where=directory, remedy="specify a directory with secrets=DIR"
        )
    _check_owner(status, directory, directory)
    _check_git_files(directory)
    if status.st_mode & 0o077 and (directory / ENCRYPTED).exists():
        directory.chmod(0o700)
    _check_private(directory.stat(), directory, directory)


def _check_git_files(directory: Path) -> None:
    """Raise BakeError if write_git_files() would destroy lines that Nodebake has not written."""
    for name, lines in _GIT_LINES.items():
        path = directory / name
        if not _lines(path) <= {*lines, _COMMITTED_GITIGNORE}:
            raise BakeError(
                f"cannot use this directory as the secret store: its {name} has lines that Nodebake did not write",
                where=path,
                remedy=f"use a separate directory with secrets=DIR. If this directory is the store, remove its {name}",
            )


def _lines(path: Path) -> set[str]:
    return set(path.read_text(encoding="utf-8", errors="replace").splitlines()) if path.exists() else set()


def write_git_files(directory: Path) -> None:
    """Write .gitignore and .gitattributes for the present form of the store. The store must be locked."""
    files = PlainFiles(directory)
    texts = {".gitignore": "*\n"}
    if files.exists(ENCRYPTED):
        texts = {name: "\n".join(lines) + "\n" for name, lines in _GIT_LINES.items()}
        if _lines(directory / ".gitignore") >= set(_GIT_LINES[".gitignore"]):  # git may track it
            del texts[".gitignore"]
    else:
        files.remove(".gitattributes")
    for name, text in texts.items():
        if not files.exists(name) or (directory / name).read_bytes() != text.encode():
            files.write(name, text.encode())


@contextmanager
def opened(directory: Path, key: Key) -> Iterator[PlainFiles]:
    """Lock the store for this process, and yield its files.

    Only a block that ends without an error updates the older of the plain files and the encrypted file. So a forged
    encrypted file, which the block refuses, never replaces plain keys.

    Raises:
        BakeError: The store cannot be used, or the key does not match.
    """
    prepare(directory)
    with locked(directory / ".lock"):
        write_git_files(directory)
        files = _open_files(directory, key)
        yield files
        files.commit()
        if isinstance(files, EncryptedFiles) and (directory / RECORD).exists():
            _update_plain_files(files)
        write_git_files(directory)


def add_encrypted_file(plain: PlainFiles, key: Key, recipient: Callable[[], str]) -> EncryptedFiles:
    """Give a locked plain store an encrypted file. The plain files stay. For an empty store, commit() writes the file.

    Args:
        recipient: Returns the recipient. It is not called if the plain files still name earlier recipients.
    """
    recipient_files = plain.recipient_files()
    if _RECIPIENTS not in recipient_files:
        line = recipient()
        is_site_key = line != key.only_recipient()  # a personal key must be as easy to remove as any other
        recipient_files = _recipient_files([line], line if is_site_key else None)
    encrypted = EncryptedFiles(plain.directory, key, plain.contents() | recipient_files)
    if plain.exists(RECORD):
        encrypted.commit()
        _update_plain_files(encrypted)
    return encrypted


def read_recipients(directory: Path, key: Key) -> recipients.Recipients:
    """Return the recipients of the store. Those of a decrypted store are the ones that it had before.

    Raises:
        BakeError: The store cannot be used, or the key does not match.
    """
    prepare(directory)
    with locked(directory / ".lock"):
        return _recipients_in(_open_files(directory, key))


def _recipients_in(files: PlainFiles) -> recipients.Recipients:
    contents = files.recipient_files()
    lines = contents.get(_RECIPIENTS, b"").decode(errors="replace").splitlines()
    site = contents.get(_SITE_RECIPIENT, b"").decode(errors="replace").strip()
    return recipients.Recipients(lines, site if site in lines else None)


def _recipient_files(lines: Sequence[str], site: str | None) -> dict[str, bytes]:
    files = {_RECIPIENTS: "".join(f"{line}\n" for line in lines).encode()} if lines else {}
    if site in lines:
        files[_SITE_RECIPIENT] = f"{site}\n".encode()
    return files


def _open_files(directory: Path, key: Key) -> PlainFiles:
    """Return the store's newest files. Remove plain files that an interrupted encrypt() or decrypt() left behind.

    Raises:
        BakeError: The plain files and the encrypted file contradict each other.
    """
    plain = PlainFiles(directory)
    if not plain.exists(ENCRYPTED):
        return plain
    if plain.exists(RECORD):
        return _newer(plain, _open_copy(directory, key), key)
    encrypted = EncryptedFiles(directory, key)
    leftovers = plain.names()
    for name in leftovers:
        if not name.endswith(TEMPORARY_SUFFIX) and encrypted.files.get(name) != plain.read(name):
            raise BakeError(
                f"this unencrypted file differs from the {name} in {ENCRYPTED}",
                where=directory / name,
                remedy="find out which of the two belongs to the cluster, and move the other file to another directory",
            )
    _remove(plain, [*leftovers, *_RECIPIENT_FILES])
    return encrypted


def _open_copy(directory: Path, key: Key) -> EncryptedFiles:
    """Open the encrypted file of a store that also has plain files. Those survive the loss of the key."""
    try:
        return EncryptedFiles(directory, key)
    except BakeError as error:
        command = shlex.join(["rm", "-f", *(str(directory / name) for name in (ENCRYPTED, *_RECIPIENT_FILES))])
        remedy = (
            f"{error.remedy}\n  -> If nobody has the key any more, continue with this host's plain files: "
            f"run `{command}`, and build in a terminal"
        )
        raise BakeError(error.problem, where=error.where, remedy=remedy) from error


def _newer(plain: PlainFiles, encrypted: EncryptedFiles, key: Key) -> EncryptedFiles:
    """Return the content that has all revisions of both. Raise BakeError if neither has."""
    plain_revisions = _recorded(plain, "revisions")
    encrypted_revisions = _recorded(encrypted, "revisions")
    if plain.exists(SIGNING_KEY) and plain.read(SIGNING_KEY) == encrypted.files.get(SIGNING_KEY):
        if plain_revisions and plain_revisions <= encrypted_revisions:
            return encrypted
        # The older file's own recipients are not used: they may include one that was removed since.
        if encrypted_revisions < plain_revisions and plain.exists(_RECIPIENTS):
            return EncryptedFiles(plain.directory, key, plain.contents() | plain.recipient_files())
    directory = plain.directory
    aside = directory.with_name(f"old-{directory.name}")
    commands = (["mv", directory, aside], ["mkdir", directory], ["mv", aside / ENCRYPTED, directory])
    script = " && ".join(shlex.join(map(str, command)) for command in commands)
    raise BakeError(
        f"cannot use this secret store: its plain files and {ENCRYPTED} have different changes",
        where=directory,
        remedy=f"keep the one whose keys the cluster has. For {ENCRYPTED}, run `{script}`\n"
        f"  -> For the plain files, run `rm {shlex.quote(str(directory / ENCRYPTED))}`, and build in a terminal",
    )


def _recorded(files: PlainFiles, field: str) -> set[str]:
    """Return the revisions or the file names in cluster.json, or none if it is damaged. store.py verifies the file."""
    try:
        return set(json.loads(files.read(RECORD))["content"][field])
    except FileNotFoundError, ValueError, TypeError, KeyError:
        return set()


def _update_plain_files(encrypted: EncryptedFiles) -> None:
    """Give the plain files the content of the encrypted file. cluster.json is last, so an interruption is noticed."""
    plain = PlainFiles(encrypted.directory)
    changed = {name for name, data in encrypted.files.items() if not plain.exists(name) or plain.read(name) != data}
    if not changed:
        return
    _remove(plain, sorted({*_recorded(plain, "files"), JOURNAL, *_RECIPIENT_FILES} - encrypted.files.keys()))
    for names in (changed - {RECORD}, changed & {RECORD}):
        for name in names:
            plain.write(name, encrypted.files[name])
        plain.sync([*names, *(str(folder) for name in names for folder in Path(name).parents[:-1])])


def encrypt(directory: Path, key: Key, arguments: Sequence[str]) -> None:
    """Encrypt the store. An empty store can be encrypted, and an encrypted store can be encrypted again.

    The plain files are removed after the encrypted file has been synced to disk. The caller checks that somebody can
    open the result (recipients.py).

    Args:
        directory: The store's directory.
        key: Decrypts the store if it is encrypted. If there are no recipients, the key's identities or passphrase
            encrypt the store. The user is then asked for a new passphrase, unless the key is a file.
        arguments: The new recipients, as recipients.read() takes them.

    Raises:
        BakeError: The store, the key or a recipient cannot be used.
    """
    prepare(directory)
    with locked(directory / ".lock"):
        files = _open_files(directory, key)
        plain = PlainFiles(directory)
        contents = plain.contents() | files.contents()
        lines = recipients.read(arguments)
        if isinstance(files, EncryptedFiles) and key.is_typed:
            key = Key()  # forget the old passphrase, so that the user is asked for a new one
        if not lines:
            lines = key.recipients()
        if not lines:
            key.passphrase(directory / ENCRYPTED, new=True)
        EncryptedFiles(directory, key, contents | _recipient_files(lines, _recipients_in(files).site)).commit()
        _remove(plain, [*_RECIPIENT_FILES, RECORD])  # from now on, the other plain files count as leftovers
        _remove(plain, plain.names())
        write_git_files(directory)


def decrypt(directory: Path, key: Key) -> None:
    """Replace the encrypted file with plain files. The recipients stay, so that a later build locks nobody out.

    Raises:
        BakeError: The store is not encrypted, or the key does not match.
    """
    prepare(directory)
    with locked(directory / ".lock"):
        files = _open_files(directory, key)
        plain = PlainFiles(directory)
        if not isinstance(files, EncryptedFiles):
            raise BakeError("the secret store is not encrypted: there is nothing to do", where=directory)
        _update_plain_files(files)
        _remove(plain, [LOCAL_COPY, ENCRYPTED])
        write_git_files(directory)


def _check_owner(status: os.stat_result, path: Path, directory: Path) -> None:
    """Raise BakeError if another user owns the file. Under sudo, files of the user who called sudo are accepted too."""
    caller = os.environ.get("SUDO_UID") if os.geteuid() == 0 else None
    if str(status.st_uid) not in (str(os.geteuid()), caller):
        raise BakeError(
            f"the secret store belongs to user {status.st_uid}, but you are user {os.geteuid()}",
            where=path,
            remedy=f"run doit as its owner, or change the owner: chown -R {os.geteuid()} {shlex.quote(str(directory))}",
        )


def _check_private(status: os.stat_result, path: Path, directory: Path) -> None:
    """Raise BakeError if another user owns the file or has any permission for it."""
    _check_owner(status, path, directory)
    if status.st_mode & 0o077:
        raise BakeError(
            "other users of this computer can read the secret store",
            where=path,
            remedy=f"run chmod -R go= {shlex.quote(str(directory))}, and find out whether someone copied the secrets",
        )


def _remove(files: PlainFiles, names: Sequence[str]) -> None:
    for name in names:
        files.remove(name)
        parent = (files.directory / name).parent
        with suppress(OSError):  # the directory is not empty
            while parent != files.directory:
                parent.rmdir()
                parent = parent.parent
    files.sync([ENCRYPTED])


def _pack(files: dict[str, bytes]) -> bytes:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for name, data in sorted(files.items()):
            info = tarfile.TarInfo(name)
            info.size = len(data)
            info.mode = 0o600
            tar.addfile(info, io.BytesIO(data))
    return out.getvalue()


def _unpack(data: bytes, where: Path) -> dict[str, bytes]:
    with suppress(tarfile.TarError), tarfile.open(fileobj=io.BytesIO(data), mode="r:") as tar:
        return {info.name: stream.read() for info in tar if info.isfile() and (stream := tar.extractfile(info))}
    raise _forged(where)


def _forged(where: Path) -> BakeError:
    return BakeError(
        "cannot read the secret store: it is forged, because Nodebake writes no such content",
        where=where,
        remedy="find out who changed the store, and restore it from version control or from a backup",
    )
