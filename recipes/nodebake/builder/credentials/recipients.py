"""The recipients of an encrypted store: read them from the command line, and refuse a change that could lose keys."""

import os
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import NamedTuple

import pyrage

from nodebake.builder.clusterfile import ssh_keys
from nodebake.builder.clusterfile.fields import Malformed
from nodebake.builder.credentials.store_key import Key
from nodebake.builder.util.errors import BakeError

NO_SITE_KEY = "noSiteKey"  # for accept=
LOCKOUT = "lockout"  # for accept=
_REMEDY = "specify age1..., or a file with one recipient per line: age1... or an SSH public key (Ed25519, RSA)"


class Recipients(NamedTuple):
    """The public keys for which a store is encrypted.

    Attributes:
        lines: One public key each. A store with a passphrase has none.
        site: The line of the site key, if that key is a recipient.
    """

    lines: Sequence[str]
    site: str | None


def choose(current: Recipients, arguments: Sequence[str], key: Key, accepted: Collection[str]) -> Recipients:
    """Return the recipients after `doit encrypt`: the named ones, or else those of key=FILE, and the site key.

    Raises:
        BakeError: A recipient is invalid, or a passphrase would replace the site key without the operator's approval.
    """
    lines = read(arguments) or key.recipients()
    if current.site is None or (NO_SITE_KEY in accepted and current.site not in lines):
        return Recipients(lines, None)
    if not lines:
        raise BakeError(
            "cannot encrypt with a passphrase: the site key would no longer open the secret store",
            remedy=f"keep the site key, which encrypts the store. To replace it with a passphrase, add "
            f"accept={NO_SITE_KEY}, and save the passphrase",
        )
    return Recipients(list(dict.fromkeys([current.site, *lines])), current.site)


def check_access(recipients: Recipients, key: Key, accepted: Collection[str]) -> None:
    """Raise BakeError unless one of the operator's keys opens a store with these recipients."""
    if not recipients.lines or LOCKOUT in accepted or key.opens(encrypt(b"", recipients.lines, "recipients")):
        return
    raise BakeError(
        "cannot encrypt for these recipients: you have given no key that would open the result",
        remedy="name your own public key too, and add key=FILE with its private key\n"
        f"  -> If you are sure that a recipient can decrypt, add accept={LOCKOUT}. If none can, the cluster's keys "
        "are lost. An SSH key with a passphrase cannot",
    )


def encrypt(data: bytes, lines: Sequence[str], where: str) -> bytes:
    """Encrypt data for recipients. Raise BakeError about `where` if one is invalid."""
    return bytes(pyrage.encrypt(data, [_parse(line, where) for line in lines]))


def read(arguments: Sequence[str]) -> list[str]:
    """Return the recipients in command-line arguments. Each is a recipient, or a file with one per line.

    Raises:
        BakeError: A file cannot be read, has no recipient, or has an invalid one.
    """
    return [line for argument in arguments for line in _read_argument(argument)]


def _read_argument(argument: str) -> list[str]:
    if argument.startswith(("age1", "ssh-ed25519 ", "ssh-rsa ")):
        _parse(argument, argument)
        return [argument]
    try:
        recipients = {_plain(entry): where for where, entry in ssh_keys.entries(Path(argument), "the recipients")}
    except BakeError as error:
        if not os.access(argument, os.R_OK):  # the argument may be a mistyped recipient
            error.remedy = _REMEDY
        raise
    if not recipients:
        raise BakeError("the file contains no recipient", where=argument, remedy=_REMEDY)
    for line, where in recipients.items():
        _parse(line, str(where))
    return list(recipients)


def _plain(entry: str) -> str:
    """Return an SSH key from PuTTY or authorized_keys in the form that age reads, and any other entry unchanged."""
    try:
        return ssh_keys.without_options(ssh_keys.parse(entry))
    except Malformed:
        return entry


def _parse(line: str, where: str) -> object:
    try:
        return (pyrage.ssh if line.startswith("ssh-") else pyrage.x25519).Recipient.from_str(line)
    except pyrage.RecipientError:  # the message omits the line, which may be a private key
        raise BakeError("this is not a valid recipient", where=where, remedy=_REMEDY) from None
