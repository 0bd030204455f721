"""Ask for the passphrase of an ISO, and decrypt the ISO's node tarball into memory."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

from nodebake.installer.console import Console
from nodebake.installer.seed import COPY_AGAIN, Seed
from nodebake.protocol.artifacts.media import ENCRYPTED_TARBALL
from nodebake.protocol.artifacts.payload import VOLUME_ARCHIVE
from nodebake.protocol.errors import AgentError


def unlock(console: Console, seed: Seed, target: Path) -> Seed:
    """Return the seed with a plain tarball. Only a seed with an encrypted tarball needs the console and the target.

    Raises:
        AgentError: The encrypted tarball is damaged.
    """
    encrypted = seed.tarball.with_name(ENCRYPTED_TARBALL)
    if not encrypted.exists():
        return seed
    console.say(f"  This ISO needs its passphrase. On the build host: doit reveal {seed.settings.name}")
    while not _decrypt(encrypted, target, console.ask_secret("Passphrase (not shown): ")):
        console.say("Nodebake: wrong passphrase\n  -> type it again. If it is right, check this ISO: doit verify FILE")
    payload = encrypted.with_name(VOLUME_ARCHIVE)
    return seed._replace(tarball=target, payload=payload if payload.exists() else None)


def _decrypt(encrypted: Path, target: Path, typed: str) -> bool:
    """Return False if the passphrase is wrong. Only its letters count, in either case."""
    passphrase = "-".join(re.findall(".{1,4}", re.sub("[^a-z]", "", typed[:100].lower())))
    if not passphrase:
        return False
    keyboard, terminal = os.openpty()  # age reads a passphrase only from a terminal
    try:
        os.write(keyboard, f"{passphrase}\n".encode())
        command = ["age", "--decrypt", "--output", str(target), str(encrypted)]
        result = subprocess.run(command, stdin=terminal, capture_output=True, start_new_session=True, check=False)
    finally:
        os.close(keyboard)
        os.close(terminal)
    if result.returncode and b"incorrect passphrase" not in result.stderr:
        raise AgentError(f"cannot use the ISO: {encrypted.name} is damaged or cut off", COPY_AGAIN)
    return result.returncode == 0
