"""Apply the machine's settings from the cluster file, and restore what a removed setting had replaced.

Each function can be repeated after an interruption.
"""

from __future__ import annotations

import json
import logging
import os
from contextlib import suppress
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.machine import restarts
from nodebake.protocol.typed_json import Reader, UnreadableRecord

from ..host import files, slots, trial_settings
from ..host.system import System, run
from .artifact import Artifact, files_below, installed_files

log = logging.getLogger(__name__)

_ORIGINALS = Reader(
    dict[str, str],
    paths.ORIGINAL_SYSCTLS,
    "Restart the machine to reset the kernel parameters that the cluster file no longer sets",
)


def save_originals(system: System, artifact: Artifact) -> None:
    """Keep the operating system's files and kernel parameters that the artifact is about to replace."""
    listed = restarts.listed_files(artifact.node_files.text(paths.MACHINE_SETTINGS) or "")
    for path in listed.keys() - installed_files(system):
        if system.path(path).is_file() or system.path(path).is_symlink():
            _copy_atomically(system.path(path), system.path(f"{paths.ORIGINAL_FILES}{path}"))
    originals = _original_sysctls(system)
    current = slots.running(system)
    for name in _sysctl_names(artifact.node_files) - _sysctl_names(system) - originals.keys():
        with suppress(OSError):  # the parameter's module is not loaded yet
            originals[name] = _parameter(system, name).read_text()
        if name == trial_settings.LOCKUP_SYSCTL and slots.has_trial_settings(system) and current:
            originals[name] = trial_settings.usual_lockup_value(current.kernel_args)
    if originals:
        files.write_atomic(system.path(paths.ORIGINAL_SYSCTLS), json.dumps(originals))


def restore_originals(system: System) -> None:
    """Restore the files and kernel parameters that the installed artifact no longer sets."""
    installed = set(installed_files(system))
    for path, original in files_below(system.path(paths.ORIGINAL_FILES)).items():
        if path not in installed and not original.name.startswith("."):  # a dot begins the name of a partial copy
            _copy_atomically(original, system.path(path))
            original.unlink()
    originals = _original_sysctls(system)
    for name in originals.keys() - _sysctl_names(system):
        try:
            _parameter(system, name).write_text(originals.pop(name))
        except OSError as error:
            log.warning("WARNING: %s keeps its value until the next reboot: %s", name, error.strerror)
        files.write_atomic(system.path(paths.ORIGINAL_SYSCTLS), json.dumps(originals))


def warn_about_unknown_sysctls(system: System) -> None:
    """Log the parameters that this kernel lacks, because systemd-sysctl ignores them."""
    for name in sorted(_sysctl_names(system)):
        if not os.path.lexists(_parameter(system, name)):
            log.warning("WARNING: the kernel has no parameter %s. Check sysctls in the cluster file", name)


def update_trusted_cas(system: System) -> None:
    """Build the system's bundle of CAs again, if the cluster file has ever had trustedCAs for this machine.

    Raises:
        InstallError: update-ca-certificates is missing or has failed.
    """
    folder = system.path(paths.TRUSTED_CAS)
    if not folder.is_dir():
        return
    folders = {
        "--localcertsdir": folder.parent,
        "--etccertsdir": system.path("/etc/ssl/certs"),
        "--hooksdir": system.path("/etc/ca-certificates/update.d"),
    }
    options = [word for option, path in folders.items() for word in (option, str(path))]
    result = run(["update-ca-certificates", *options], seconds=300, errors=True)
    is_needless = result.code is None and not any(folder.iterdir())  # the rollback after this error must succeed
    if result.code != 0 and not is_needless:
        raise InstallError(
            ExitCode.MISSING_PROGRAM,
            f"cannot install trustedCAs: {result.error or result.text.strip()}",
            "install or repair the package ca-certificates on this machine",
        )


def _copy_atomically(source: Path, destination: Path) -> None:
    files.copy(source, files.temporary(destination))
    if not source.is_symlink():
        files.fsync(files.temporary(destination))
    files.temporary(destination).replace(destination)


def _sysctl_names(system: System) -> set[str]:
    return {line.partition(" ")[0] for line in (system.text(paths.SYSCTLS) or "").splitlines()}


def _original_sysctls(system: System) -> dict[str, str]:
    try:
        return dict(system.load(paths.ORIGINAL_SYSCTLS, _ORIGINALS) or {})
    except UnreadableRecord as error:  # a reboot restores the values too, so they must not stop a rollback
        log.warning("WARNING: %s", error)
        return {}


def _parameter(system: System, name: str) -> Path:
    return system.path(f"/proc/sys/{name.replace('.', '/')}")
