"""Implement `doit reveal`: print a secret that somebody types at a machine's console. Explanations go to stderr."""

import os
from dataclasses import replace
from pathlib import Path

from nodebake.builder.credentials import recovery
from nodebake.builder.site import stored_files
from nodebake.builder.site.context import Build
from nodebake.builder.util.errors import BakeError

_CONSOLE = ".console"


def reveal(build: Build, name: str) -> None:
    """Print a machine's console password, the passphrase of its ISO, or a recovery key, or restore a secret file."""
    build = replace(build, generates=False)
    secrets = build.secrets
    # A machine that has left the cluster file may still need a login.
    machines = {node.name for node in build.cluster.nodes}.union(secrets.tokens, secrets.update_keys)
    files = {str(file.path): file for file in build.cluster.named_files}
    if name in secrets.iso_passphrases:
        build.host.progress.note(f"The passphrase of the ISO. For root's password: doit reveal {name}{_CONSOLE}")
        print(secrets.iso_passphrases[name].decode())
    elif name in machines:
        _print_console_passwords(build, name)
    elif name.endswith(_CONSOLE):
        machine = name.removesuffix(_CONSOLE)
        _print_console_passwords(build, machine if machine in machines else build.cluster.node(machine).name)
    elif file := files.get(os.path.abspath(name)):  # noqa: PTH100 (as the cluster file resolves it)
        stored_files.restore(build, file)
    else:
        print(recovery.read_key(Path(name), secrets.recovery_identity))


def _print_console_passwords(build: Build, machine: str) -> None:
    cluster = build.cluster
    if not cluster.generates_console_passwords:
        reason = "sets access.consolePassword" if cluster.has_os_image else "has operatingSystem.type: none"
        raise BakeError(
            f"cannot reveal a console password of {machine}: none is generated, because the cluster file {reason}",
            where=cluster.file,
            remedy="log in with your own password, or with an account of access.machineUsers",
        )
    newest, *earlier = build.secrets.console_passwords(machine)
    build.host.progress.note(f"Log in as root at the console of {machine}, with this password:")
    print(newest, flush=True)
    if earlier:
        build.host.progress.note("Before its next update, or from an older ISO, it has one of these, the newest first:")
        print("\n".join(earlier))
