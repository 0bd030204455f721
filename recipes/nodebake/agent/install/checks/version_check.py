"""Refuse changes of versions that could damage the cluster's data, whoever asks for the change."""

from __future__ import annotations

from nodebake.protocol import paths, versions
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode

from ...etcd import client as etcd
from ...host.identity import identity
from ...host.system import System
from ..artifact import Artifact

EMULATION_PREFIX = "EMULATION=--emulated-version="


def emulated_version(system: System) -> str:
    """Return the older minor version of Kubernetes that this control plane emulates, or ""."""
    return (system.text(paths.EMULATION) or "").strip().removeprefix(EMULATION_PREFIX)


def has_etcd_data(system: System) -> bool:
    """Return whether etcd may have a database or a log here. A waiting member's directory holds only its record."""
    return any(system.exists(f"{paths.ETCD_MEMBER_DATA}/{name}") is not False for name in ("snap", "wal"))


def may_have_upgraded_etcd(system: System, old_version: str, new_version: str) -> bool:
    """Return whether the old version of etcd may be unable to read this machine's data.

    Only a running member can prove that its cluster still has the old version. Silence proves nothing.
    """
    if versions.distance(old_version, new_version) <= 0 or not has_etcd_data(system):
        return False
    return f'cluster_version="{versions.minor(old_version)}"}} 1' not in etcd.metrics()


def check(system: System, artifact: Artifact) -> None:
    """Compare the versions of an artifact with the installed versions.

    Raises:
        InstallError: The artifact's etcd or API server may be unable to read the data, or skips a minor version.
    """
    installed_text = system.text(paths.VERSIONS)
    wanted_file = artifact.files().get(paths.VERSIONS)
    if installed_text is None or wanted_file is None:
        return
    installed = versions.VERSIONS_FILE.parse(installed_text)
    wanted = versions.installed(wanted_file)
    if may_have_upgraded_etcd(system, wanted["etcd"], installed["etcd"]):
        raise _downgrade("etcd", installed["etcd"], wanted["etcd"])
    if has_etcd_data(system) and versions.distance(installed["etcd"], wanted["etcd"]) > 1:
        raise _skipped_version("etcd", installed["etcd"], wanted["etcd"])
    if identity(system).role == "control-plane":
        effective = emulated_version(system) or installed["kubernetes"]
        if versions.distance(effective, wanted["kubernetes"]) < 0:
            raise _downgrade("Kubernetes", effective, wanted["kubernetes"])
        # Before the API server's first start, the change equals an installation from a newer ISO.
        has_served = system.exists(paths.INSTALLED) or not system.exists(paths.NEW_MACHINE)
        if has_served and versions.distance(effective, wanted["kubernetes"]) > 1:
            raise _skipped_version("Kubernetes", effective, wanted["kubernetes"])


def _downgrade(name: str, installed: str, wanted: str) -> InstallError:
    return InstallError(
        ExitCode.UNSAFE_VERSION,
        f"cannot change {name} from {installed} to {wanted}: the older version may not understand the cluster's data",
        f"to restore a backup from before the update, follow {paths.RUNBOOK}/roll-back.md",
    )


def _skipped_version(name: str, installed: str, wanted: str) -> InstallError:
    return InstallError(
        ExitCode.UNSAFE_VERSION,
        f"cannot change {name} from {installed} to {wanted}: an update must not skip a minor version",
        "apply one artifact for each minor version in between, or reinstall this machine from its newest ISO",
    )
