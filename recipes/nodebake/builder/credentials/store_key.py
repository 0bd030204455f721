"""The key that opens an encrypted secret store: the site key, a file from the command line, or a typed passphrase."""

import getpass
import os
import shlex
import stat
from contextlib import suppress
from copy import copy
from pathlib import Path
from typing import Any

import pyrage

from nodebake.builder.credentials import passphrases
from nodebake.builder.credentials.site_key import SiteKey
from nodebake.builder.util import text_files
from nodebake.builder.util.errors import BakeError, os_errors

_RECIPIENT_PREFIXES = ("age1", "ssh-ed25519", "ssh-rsa")
_IDENTITY_PREFIXES = ("AGE-", "-----BEGIN")
_PUBLIC_PREFIXES = ("age1", "ssh-", "ecdsa-", "sk-ssh-", "sk-ecdsa-", "---- BEGIN SSH2 PUBLIC KEY")


class Key:
    """The key of an encrypted store.

    Args:
        file: A file with age identities, an OpenSSH private key, or a passphrase in its first line. If None, the user
            is asked for a passphrase on the terminal, once.

    Attributes:
        site: The site key, which is tried in addition to the file.
    """

    def __init__(self, file: Path | None = None) -> None:
        self.file = file
        self.site: SiteKey | None = None
        self._passphrase: str | None = None
        self._contents: dict[Path, tuple[bytes, int]] = {}  # with the file's mode

    def with_site(self, site: SiteKey) -> Key:
        """Return a key that also tries a site key. Both objects read the file only once, because it may be a pipe."""
        key = copy(self)
        key.site = site
        return key

    @property
    def is_typed(self) -> bool:
        """Return True if the user types the passphrase on the terminal."""
        return self.file is None

    def site_file(self) -> Path | None:
        """Return the site key's file if that key has opened the store, because the user has given no other."""
        if self.site is None or self.file or self._passphrase:
            return None
        return next((file for file in self.site.find() if file in self._contents), None)

    def decrypt(self, data: bytes, where: Path) -> bytes:
        """Decrypt data in the age format.

        Args:
            data: The encrypted bytes.
            where: The file that the data comes from, for prompts and errors.

        Raises:
            BakeError: The key does not match. The error does not reveal the key.
        """
        for_passphrase = passphrases.is_needed_for(data)
        if not for_passphrase:
            with suppress(pyrage.DecryptError):
                return bytes(pyrage.decrypt(data, self._identities(where)))
        elif (plain := self._decrypt_with_passphrase(data, where)) is not None:
            return plain
        remedy = "enter the correct passphrase, or add key=FILE"
        if self.site and not for_passphrase:
            remedy = f"add key=FILE with the right key, or copy that key to {self.site.path()}"
        raise BakeError(
            f"cannot decrypt the secret store: wrong {'passphrase' if for_passphrase else 'key'}, or damaged file",
            where=where,
            remedy=f"{remedy}. If the file is damaged, restore it from version control or from a backup",
        )

    def _decrypt_with_passphrase(self, data: bytes, where: Path) -> bytes | None:
        """Up to 0.4.0, a store was encrypted with the undecoded first line, even with a byte order mark in it."""
        if self.file and self._passphrase is None:
            undecoded = self._content(self.file).split(b"\n")[0].rstrip(b"\r").decode(errors="backslashreplace")
            if undecoded and (plain := passphrases.decrypt(data, undecoded.encode())) is not None:
                self._passphrase = undecoded
                return plain
        return passphrases.decrypt(data, self.passphrase(where).encode())

    def opens(self, data: bytes) -> bool:
        """Return whether the site key or the file decrypts data that is encrypted for recipients."""
        identities = [identity for file in self._identity_files() for identity in self._identities_in(file)]
        try:
            pyrage.decrypt(data, identities)
        except pyrage.DecryptError:
            return False
        return True

    def check_secret(self) -> None:
        """Raise BakeError if the file's first line, which would become the passphrase, is a public key or a comment."""
        if self.file is None:
            return
        content, _ = self._read(self.file)  # whatever its mode, because a public key is readable by everyone
        text = text_files.decode(content, self.file, "the key").lstrip()
        line = _first_entry(text)
        if line.startswith(_IDENTITY_PREFIXES):
            return
        if line.startswith(_PUBLIC_PREFIXES):
            remedy = "name an age key or an SSH public key (Ed25519, RSA) as a recipient: doit encrypt FILE"
            if line.startswith(_RECIPIENT_PREFIXES):
                remedy = f"name it as a recipient, without key=: doit encrypt {shlex.quote(str(self.file))}"
            raise BakeError("cannot use a public key as the passphrase", where=self.file, remedy=remedy)
        if text.startswith("#"):
            raise BakeError(
                "cannot use a comment as the passphrase",
                where=self.file,
                remedy="write a passphrase that does not begin with # on the first line, or use a file from age-keygen",
            )

    def passphrase(self, where: Path, *, new: bool = False) -> str:
        """Return the passphrase, from the key file or from the terminal.

        Args:
            where: The encrypted file, for prompts and errors.
            new: Whether the user must type the passphrase twice.

        Raises:
            BakeError: The passphrase is empty, or cannot be read.
        """
        if self._passphrase is None:
            if self.file is None:
                self._passphrase = _ask_passphrase(where, new)
            else:
                self._passphrase = self._text(self.file).partition("\n")[0]
            if not self._passphrase:
                remedy = "write the passphrase on the first line of this file" if self.file else "type a passphrase"
                raise BakeError("the passphrase is empty", where=self.file or where, remedy=remedy)
        return self._passphrase

    def recipients(self) -> list[str]:
        """Return the recipients of the identities in the file. Return none for a passphrase, or without a file.

        Raises:
            BakeError: The file is an SSH private key, whose recipient is in its .pub file.
        """
        if self.file is None or not self._has_identity(self.file):
            return []
        identities = self._identities_in(self.file)
        if not all(hasattr(identity, "to_public") for identity in identities):
            quoted = shlex.quote(str(self.file))
            raise BakeError(
                "cannot encrypt for an SSH private key",
                where=self.file,
                remedy=f"specify the public key too: doit encrypt {quoted}.pub key={quoted}",
            )
        return [str(identity.to_public()) for identity in identities]

    def only_recipient(self) -> str | None:
        """Return the recipient of the file's age identity, if it has exactly one. Several may belong to other sites."""
        if self.file and self._has_identity(self.file) and self._text(self.file).count("AGE-SECRET-KEY-") == 1:
            return self.recipients()[0]
        return None

    def _has_identity(self, file: Path) -> bool:
        content = self._content(file)
        with suppress(BakeError):  # a store of 0.4.0 may have a passphrase that is not text
            return _first_entry(text_files.decode(content, file, "the key")).startswith(_IDENTITY_PREFIXES)
        return False

    def _identity_files(self) -> list[Path]:
        files = self.site.find() if self.site else []
        # A passphrase beside the site key is the new one for `doit encrypt`, or is meant for another site.
        if self.file and self._has_identity(self.file):
            files.append(self.file)
        return files

    def _identities(self, where: Path) -> list[Any]:
        files = self._identity_files()
        if self.file and not files:
            files = [self.file]  # for the error that says what the file must contain
        if files:
            return [identity for file in files for identity in self._identities_in(file)]
        if self.site:
            raise self.site.missing()
        raise BakeError("cannot decrypt the secret store without its key", where=where, remedy="add key=FILE")

    def _identities_in(self, file: Path) -> list[Any]:
        text = self._text(file)
        identities = list[Any]()
        try:
            if text.startswith("-----BEGIN"):
                return [pyrage.ssh.Identity.from_buffer(text.encode())]
            for line in text.splitlines():
                if line.strip() and not line.startswith("#"):
                    identities.append(pyrage.x25519.Identity.from_str(line.strip()))
        except pyrage.IdentityError:
            identities.clear()
        # Raised outside of the except block, so that no traceback can show a part of the key.
        if not identities:
            raise BakeError(
                "cannot find a usable key in this file",
                where=file,
                remedy="use the saved site key, a file from age-keygen, or an SSH private key (Ed25519, RSA) without "
                "a passphrase",
            )
        return identities

    def _text(self, file: Path) -> str:
        return text_files.decode(self._content(file), file, "the key")

    def _content(self, file: Path) -> bytes:
        content, mode = self._read(file)
        if stat.S_ISREG(mode) and mode & 0o077:
            raise BakeError(
                "other users of this computer can read the key",
                where=file,
                remedy=f"run chmod go= {shlex.quote(str(file))}. If someone copied the key, replace it",
            )
        return content

    def _read(self, file: Path) -> tuple[bytes, int]:
        if file not in self._contents:
            remedy = "correct the file's owner or permissions, or specify another file with key=FILE"
            with os_errors("cannot read the key", where=file, remedy=remedy), file.open("rb") as stream:
                self._contents[file] = (stream.read(text_files.MIB), os.fstat(stream.fileno()).st_mode)
        return self._contents[file]


def _first_entry(text: str) -> str:
    """Return the first line that is neither empty nor a comment."""
    return next((line.strip() for line in text.splitlines() if line.strip() and not line.startswith("#")), "")


def _ask_passphrase(where: Path, new: bool) -> str:
    try:
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY))
    except OSError:
        raise BakeError(
            "cannot ask for the passphrase of the secret store without a terminal",
            where=where,
            remedy="add key=FILE, where the first line of FILE is the passphrase (key=/dev/fd/3 for a pipe)",
        ) from None
    try:
        passphrase = getpass.getpass(f"{'New passphrase' if new else 'Passphrase'} for {where}: ")
        repeated = getpass.getpass("Repeat the passphrase: ") if new else passphrase
    except EOFError, KeyboardInterrupt:
        raise BakeError("no passphrase was typed", where=where, remedy="type it, or add key=FILE") from None
    if repeated != passphrase:
        raise BakeError("the passphrases do not match", where=where, remedy="run the command again")
    return passphrase
