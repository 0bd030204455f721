"""Parse public SSH keys, and return them as lines of authorized_keys: see sshd(8)."""

import base64
import difflib
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import load_ssh_public_key

from nodebake.builder.clusterfile.fields import Malformed
from nodebake.builder.util import certificate_files, text_files
from nodebake.builder.util.errors import BakeError, Location

_TYPES: Final = (
    "ssh-ed25519",
    "ssh-rsa",
    "ecdsa-sha2-nistp256",
    "ecdsa-sha2-nistp384",
    "ecdsa-sha2-nistp521",
    "sk-ssh-ed25519@openssh.com",
    "sk-ecdsa-sha2-nistp256@openssh.com",
)
_OPTION_NAMES: Final = """
agent-forwarding cert-authority command= environment= expiry-time= from= no-agent-forwarding no-port-forwarding no-pty
no-touch-required no-user-rc no-verify-required no-x11-forwarding permitlisten= permitopen= port-forwarding principals=
pty restrict touch-required tunnel= user-rc verify-required x11-forwarding
"""
_MAX_LENGTH: Final = 16_384  # the largest RSA key has less than 3,000 characters
_MIN_RSA_BITS: Final = 1024  # sshd's RequiredRSASize
_QUOTED: Final = r'"(?:\\"|[^"])*+"'
_LINE: Final = re.compile(
    rf'(?:(?P<options>(?:{_QUOTED}|[^\s"])+)\s+)??(?P<type>(?:ssh|ecdsa|sk)-\S+)\s+(?P<key>\S+)(?P<comment>\s.*)?'
)
# RFC 4716, which PuTTY writes. YAML may have joined the lines.
_SSH2_BEGIN: Final = "---- BEGIN SSH2 PUBLIC KEY ----"
_SSH2_END: Final = "---- END SSH2 PUBLIC KEY ----"
_SSH2_BODY: Final = re.compile(r"(?<!\S)AAAA[A-Za-z0-9+/=\s]*+\Z")
_SSH2_COMMENT: Final = re.compile(r'(?i)\bComment: *"?([^"\n]*)')
_REMEDY: Final = f"Copy the whole line of a .pub file, whose type is {', '.join(_TYPES[:-1])} or {_TYPES[-1]}."


def parse(text: str) -> str:
    """Parse one key in the format of OpenSSH or PuTTY. No error quotes the key, which may be a secret by mistake."""
    _refuse_private_key(text)
    line = text.strip()
    if len(line) > _MAX_LENGTH:
        raise Malformed(f"this SSH public key is longer than {_MAX_LENGTH:,} characters", _REMEDY)
    if line.startswith(_SSH2_BEGIN) and line.endswith(_SSH2_END):
        line = _from_ssh2(line.removeprefix(_SSH2_BEGIN).removesuffix(_SSH2_END))
    match = _LINE.fullmatch(line)
    if not match or "\n" in line:
        raise Malformed("this is not one SSH public key", _REMEDY)
    if match["type"] not in _TYPES:
        raise Malformed(f"cannot use an SSH public key of the type {match['type'][:50]}", _REMEDY)
    try:
        base64.b64decode(match["key"], validate=True)  # cryptography skips characters that are not base64
        key = load_ssh_public_key(f"{match['type']} {match['key']}".encode())
    except ValueError, UnsupportedAlgorithm, NotImplementedError:
        raise Malformed("this SSH public key is incomplete or damaged", _REMEDY) from None
    if isinstance(key, rsa.RSAPublicKey) and key.key_size < _MIN_RSA_BITS:
        problem = f"sshd refuses this key: RSA needs at least {_MIN_RSA_BITS} bits, got {key.key_size}"
        raise Malformed(problem, "Generate another key: ssh-keygen -t ed25519")
    if match["options"]:
        _check_options(match["options"])
    return line


def read(file: Path) -> list[str]:
    """Return the keys of a .pub file or of an authorized_keys file, at least one. Raise BakeError otherwise."""
    keys = []
    for where, entry in entries(file, "the SSH keys"):
        try:
            keys.append(parse(entry))
        except Malformed as error:
            raise BakeError(error.problem, where=where, remedy=error.remedy) from None
    if not keys:
        raise BakeError("the file has no SSH public key", where=Location(file), remedy=_REMEDY)
    return keys


def entries(file: Path, what: str) -> Iterator[tuple[Location, str]]:
    """Yield the lines of a file like text_files.entries(). The lines of a key from PuTTY are one entry."""
    lines = text_files.entries(file, what)
    for where, entry in lines:
        while entry.startswith(_SSH2_BEGIN) and not entry.endswith(_SSH2_END) and (following := next(lines, None)):
            entry += f"\n{following[1]}"
        yield where, entry


def without_options(line: str) -> str:
    """Return a result of parse() without the options of authorized_keys."""
    match = _LINE.fullmatch(line)
    return line[match.start("type") :] if match else line


def _refuse_private_key(text: str) -> None:
    if "PRIVATE KEY" in text or certificate_files.has_private_key(text.encode()):
        remedy = 'Specify the public key: the .pub file, or the file from "Save public key" in PuTTYgen.'
        raise Malformed("this is a private key", f"{remedy} If others have seen the private key, replace the pair.")


def _from_ssh2(block: str) -> str:
    """Convert the text between the BEGIN and END lines. A key begins with the length and the name of its type."""
    block = block.replace("\\\n", "")
    body = _SSH2_BODY.search(block)
    if not body:
        return ""
    key = "".join(body[0].split())
    start = base64.b64decode(key.replace("=", "A").ljust(64, "A")[:64])
    kind = start[4 : 4 + start[3]].decode("ascii", "replace")
    comment = _SSH2_COMMENT.search(block, 0, body.start())
    return f"{kind} {key} {comment[1] if comment else ''}".strip()


def _check_options(options: str) -> None:
    """Refuse options with which sshd would ignore the key."""
    names = _OPTION_NAMES.split()
    for option in re.sub(_QUOTED, '"', options).lower().split(","):
        name = option.removesuffix('"')
        if name in names and name.endswith("=") == option.endswith('"'):
            continue
        name = option.partition("=")[0][:30]
        remedy = "Remove the text before the key's type, or correct it. The manual page sshd(8) lists the options."
        if similar := difflib.get_close_matches(name, names, n=1):
            remedy = f'Write {similar[0]}"VALUE".' if similar[0].endswith("=") else f"Did you mean {similar[0]}?"
        raise Malformed(f"sshd would ignore this key: its option {name!r} is not valid", remedy)
