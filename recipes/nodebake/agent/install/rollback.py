"""Decide what a rollback restores: payload and configuration from before the last change of payload or settings.

Certificates, keys, tokens, accounts, denials, members and the network stay the newest.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
from collections.abc import Collection, Iterable
from fnmatch import fnmatchcase
from pathlib import Path

from nodebake.protocol import paths, restarts
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode

from ..host import files, generations, identity
from ..host.system import System
from .artifact import Artifact, files_below

# Node files that are rolled back, except for the lines with these prefixes.
_PRESERVED_LINES = {
    paths.NODE_ENV: ("APISERVER_AUTHORIZATION=",),  # denies machines
    paths.BOOTSTRAP_KUBECONFIG: ("    token:", "    certificate-authority-data:"),
}
# Node files that are rolled back, except for the list of machines that matches the pattern.
_MEMBER_LISTS = {
    paths.API_SERVERS: r"(.*\n)+",
    paths.NODE_ENV: r"APISERVER_ETCD_SERVERS=.*",
    "/etc/nodebake/chrony.conf": r"(server .*\n)*local ",
    "/etc/nodebake/haproxy.cfg": r"(    server .*\n)+",
    "/etc/nodebake/keepalived.conf": r"unicast_peer {[^}]*",
    "/etc/systemd/timesyncd.conf.d/10-nodebake.conf": r"nodebake-time.*\nNTP=.*",
    "/usr/local/lib/nodebake/bypass-proxy": r"(direct=\$direct,[\d.]+\n)+",
}
_LISTINGS = (paths.SETTINGS, paths.MACHINE_SETTINGS)
# Patterns of the node files that are rolled back, besides those that the listings name.
CONFIGURATION = (
    *_LISTINGS,
    *_PRESERVED_LINES,
    paths.NODE_JSON,
    paths.GENERATION,
    "/etc/nodebake/node.cdx.json",
    "/etc/nodebake/fetch-payload",
    "/etc/nodebake/keepalived.conf",
    "/etc/nodebake/chrony.conf",
    "/etc/systemd/system/*",
    "/etc/kubernetes/kubelet.conf.d/*",
    "/etc/tmpfiles.d/*",
)


def installed_version(system: System) -> str:
    """Return a text that changes with the payload and with the settings, but not with credentials or objects."""
    listings = b"".join(system.read(listing) or b"" for listing in _LISTINGS)
    return f"{identity.release(system)} {hashlib.sha256(listings).hexdigest()[:16]}"


def can_return(old: Artifact, new: Artifact) -> bool:
    """Return whether a generation can be the target of a rollback. It cannot after a mere renewal or repair."""
    needed = (paths.NODE_ENV, paths.NODE_JSON, *_listed_settings(old))
    is_complete = all(os.path.lexists(old.node_files.path(path)) for path in needed)
    has_changed = installed_version(old.node_files) != installed_version(new.node_files)
    return is_complete and has_changed and old.digest != new.digest


def remove_credentials(generation: Artifact) -> None:
    """Delete everything from a generation's node files that a rollback does not restore."""
    settings = _listed_settings(generation)
    for path, file in files_below(generation.node_files.root).items():
        if not _is_configuration(path, settings):
            file.unlink()
        elif prefixes := _PRESERVED_LINES.get(path):
            text = _replace_lines(file.read_text(), "\n".join(prefixes) + "\n", prefixes)
            if text != file.read_text():
                files.write_atomic(file, text, mode=file.stat().st_mode & 0o777)


def check_public_certificate(previous: Artifact, newest: Artifact) -> None:
    """Raise InstallError if the previous API server needs the operator's key, and an update has removed that key."""
    key = f"{paths.API_SNI}.key"
    unit = previous.node_files.text("/etc/systemd/system/kube-apiserver.service") or ""
    if key in unit and not newest.node_files.exists(key):
        raise InstallError(
            ExitCode.NO_MEDIA,
            "cannot roll back: the previous API server needs the key of publicCertificate, which an update has removed",
            "restore the previous settings in the cluster file, and update the cluster",
        )


def stage(previous: Artifact, newest: Artifact, folder: Path) -> Artifact:
    """Fill a folder with the previous manifest and configuration, and with the rest of the newest node files."""
    shutil.rmtree(folder, ignore_errors=True)
    artifact = previous.copy_to(folder)
    remove_credentials(artifact)  # they are still there if the newest generation is not confirmed
    settings = _listed_settings(previous) | _listed_settings(newest)
    for path, source in files_below(newest.node_files.root).items():
        target = artifact.node_files.path(path)
        if not _is_configuration(path, settings):
            files.copy(source, target)
        elif path in _PRESERVED_LINES and target.exists():
            target.write_text(_replace_lines(target.read_text(), source.read_text(), _PRESERVED_LINES[path]))
    _copy_member_lists(newest.node_files, artifact.node_files)
    if head := generations.of_node_files(newest.node_files):
        origin = head.lineage.document() | {"digest": credentials_digest(newest.node_files) or newest.digest}
        files.write_atomic(artifact.node_files.path(paths.CREDENTIALS_SOURCE), json.dumps(origin), mode=0o644)
    return artifact


def credentials_digest(node_files: System) -> str:
    """Return the digest of the node files from which stage() has taken the credentials, or "" for a plain build."""
    try:
        return str(json.loads(node_files.text(paths.CREDENTIALS_SOURCE) or "")["digest"])
    except (ValueError, LookupError, TypeError):
        return ""


def _copy_member_lists(source: System, target: System) -> None:
    for path, pattern in _MEMBER_LISTS.items():
        old, new = (re.search(pattern, node_files.text(path) or "") for node_files in (target, source))
        if old and new:
            target.path(path).write_text(old.string[: old.start()] + new[0] + old.string[old.end() :])


def _replace_lines(old_text: str, new_text: str, prefixes: Iterable[str]) -> str:
    """Return the old text, in which each line with one of the prefixes is replaced by that line of the new text."""
    lines = old_text.splitlines(keepends=True)
    for prefix in prefixes:
        for new_line in new_text.splitlines(keepends=True):
            if new_line.startswith(prefix):
                lines = [new_line if line.startswith(prefix) else line for line in lines]
    return "".join(lines)


def _listed_settings(artifact: Artifact) -> set[str]:
    return set(restarts.listed_files("\n".join(artifact.node_files.text(listing) or "" for listing in _LISTINGS)))


def _is_configuration(path: str, settings: Collection[str]) -> bool:
    return path in settings or any(fnmatchcase(path, pattern) for pattern in CONFIGURATION)
