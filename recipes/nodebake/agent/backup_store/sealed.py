"""Turn a small document for the backup target into a file and back, with gzip and age."""

from __future__ import annotations

import gzip
import subprocess
import zlib
from collections.abc import Sequence

from nodebake.protocol import linux, paths
from nodebake.protocol.errors import AgentError

from ..host.log import printable
from ..host.system import System


def seal(system: System, key: str, content: bytes) -> bytes:
    """Compress and encrypt, or raise AgentError."""
    return _age(system, "encrypt", [key], gzip.compress(content, 3))


def unseal(system: System, keys: Sequence[str], data: bytes) -> bytes:
    """Return the content that seal() was given with one of these keys, or raise AgentError."""
    try:
        return gzip.decompress(_age(system, "decrypt", keys, data))
    except (EOFError, gzip.BadGzipFile, zlib.error) as error:
        raise AgentError(f"cannot decompress the file: {error}") from error


def _age(system: System, action: str, keys: Sequence[str], data: bytes) -> bytes:
    """Run age. It encrypts for every key in a file, so it gets a file in memory with only these keys."""
    with linux.memory_file("\n".join(keys).encode()) as file:
        command = [str(system.path(f"{paths.PROGRAMS}/age")), f"--{action}", "-i", f"/dev/fd/{file.fileno()}"]
        result = subprocess.run(command, input=data, capture_output=True, pass_fds=[file.fileno()])
    if result.returncode:
        raise AgentError(f"age cannot {action}: {printable(result.stderr.decode(errors='replace'), 200)}")
    return result.stdout
