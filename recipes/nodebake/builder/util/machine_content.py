"""Prepare the content of a file for the machines, whichever editor has saved the file."""

import re
import shlex
from pathlib import Path
from typing import Final

from nodebake.builder.util import text_files
from nodebake.builder.util.errors import BakeError, Location

# Linux programs misread these files if they have a byte order mark, UTF-16 or CRLF. Any other file may be signed.
_CONFIGURATION: Final = re.compile(
    r"""
    .*\.(automount|cfg|conf|env|ini|mount|nft|path|rules|service|sh|slice|socket|target|timer|toml)
    | /(etc|var/lib/kubelet/seccomp)/.*\.(conflist|crt|json|pem|yaml|yml)
    | (/etc|/usr/lib)/(.*\.d|apparmor|cron\..*|default|iscsi|nvme|security|ssh|sysconfig|systemd|udev)/.*
    | /etc/(aliases|auto\..*|crontab|crypttab|environment|exports|hosts.*|issue.*|login\.defs|motd|profile|shells)
    | /etc/(bash\.bashrc|subgid|subuid|timezone)
    """,
    re.VERBOSE,
)
_COMMENT: Final = re.compile(rb"(?m)^[ \t]*[#;].*")
_ELF: Final = b"\x7fELF"
_SCRIPT: Final = b"#!"
_SHELL: Final = re.compile(rb"#![ \t]*\S*/(env +)?(ba|da)?sh\b")


def is_program(data: bytes) -> bool:
    """Return whether the kernel can start a file with this content."""
    return data.startswith((_SCRIPT, _ELF))


def mode_of(data: bytes, default: int = 0o644) -> int:
    """Return the permissions for a file. The executable bit of its source is often lost, as on Windows."""
    return 0o755 if is_program(data) else default


def is_shell_script(data: bytes) -> bool:
    """Return whether the data is a script for sh or Bash, without an appended archive."""
    return bool(_SHELL.match(data)) and b"\0" not in data


def read(source: Path, target: str) -> bytes:
    """Return what the machines get at the path `target`. Configuration files become UTF-8 with LF.

    Raises:
        BakeError: A script could not start, or a configuration file is neither readable text nor usable as it is.
    """
    data = source.read_bytes()
    if data.startswith(_SCRIPT):
        _check_line_ends(data, source)
        return data
    is_configuration = _CONFIGURATION.fullmatch(target)
    try:
        text = text_files.decode(data, source, "the file")
    except BakeError:
        if is_configuration and b"\r\n" in data and b"\0" not in data:  # text in a code page of Windows
            text_files.decode(_COMMENT.sub(b"", data), source, "the file")  # the code page does not matter in comments
            return data.replace(b"\r\n", b"\n")
        return data
    if text.startswith(_SCRIPT.decode()):
        problem = "cannot start this script on Linux: it begins with a byte order mark"
        remedy = "Save it as UTF-8 without a byte order mark, and with LF line ends."
        raise BakeError(problem, where=Location(source, 1), remedy=remedy)
    return text.encode() if is_configuration else data


def _check_line_ends(script: bytes, source: Path) -> None:
    """Refuse CRLF. A script is never converted, because it may contain data or a signature."""
    checked = script if is_shell_script(script) else b"".join(script.partition(b"\n")[:2])
    if (offset := checked.find(b"\r\n")) < 0 and b"\r" not in script.partition(b"\n")[0]:
        return
    problem = f"cannot run this script on Linux: its line ends are {'CR' if offset < 0 else 'CRLF'}, and not LF"
    command = shlex.join(["sed", "-i", r"s/\r$//; s/\r/\n/g", str(source)])
    where = Location(source, script.count(b"\n", 0, max(offset, 0)) + 1)
    raise BakeError(problem, where=where, remedy=f"Save it with LF line ends, or run: {command}")
