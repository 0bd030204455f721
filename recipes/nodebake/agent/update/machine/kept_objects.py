"""Keep the Kubernetes objects and Helm releases of the target, the previous target and the newest confirmed build.

Each control plane has a ZIP archive for each of them, without bootstrap tokens and keys. The content store replicates
the archives. Anybody who knows a digest can read a blob, so the blobs are encrypted with the workers' key, which only
control planes have. No rotation replaces that key.

The functions raise AgentError or OSError.
"""

from __future__ import annotations

import hashlib
import io
import os
import shutil
import time
import zipfile
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.target import Build, ClusterTarget

from ...content.client import Client, ContentError, NotFoundError
from ...content.index import parse_entries
from ...controller import inventory
from ...controller.charts import releases
from ...host import crypto, generations
from ...host.files import temporary, write_atomic
from ...host.system import System
from ...kube.backoff import RetryLoop

_ROOT = "/etc/nodebake/"
_KEPT = (paths.INVENTORY, paths.FACTS, f"{_ROOT}objects/", f"{paths.CHARTS}/")
_ARCHIVES = f"{paths.UPDATE_FOLDER}/objects"
_ENTRY = "update/objects/"  # followed by the generation's ID
_GRACE_S = 3600  # the command writes an archive before the target moves
_RESYNC_S = 60


class Keeper:
    """The periodic work of one control plane. Other machines have no objects, and nothing to do."""

    def __init__(self, system: System) -> None:
        self._system = system
        self._retries = RetryLoop("keep the target's Kubernetes objects", maximum=_RESYNC_S)
        self._handled: object = None

    def reconcile(self, connect: Callable[[], Client]) -> None:
        """Save and exchange the archives, and give the controller the target's files. Only log errors."""
        system = self._system
        target = generations.target(system)
        try:
            stamps = inventory.file_stamps(system.path(_ROOT))
            state = target, stamps, time.monotonic() // _RESYNC_S
            if target and stamps and state != self._handled and _maintain(system, connect(), target):
                self._handled = state
            self._retries.succeeded()
        except (AgentError, OSError, ValueError, LookupError) as error:
            self._retries.failed(error)


def read(system: System, content: Client, build: Build) -> dict[str, bytes] | None:
    """Return path -> content of a build's inventory, facts, objects and charts, or None if the cluster lacks them."""
    if files := _installed(system, build) or _saved(system, build):
        return files
    if digest := _entries(content).get(_entry(build)):
        with suppress(NotFoundError):
            return _unzip(crypto.decrypt(content.send("GET", f"/blobs/{digest}"), system.path(paths.WORKERS_KEY)))
    return None


def parse(files: Mapping[str, bytes]) -> inventory.DesiredState:
    """Return the objects in a control plane's node files, or in the result of read()."""
    return inventory.parse_artifact(lambda name: files[f"{_ROOT}{name}"], has_tokens=False)


def keep(system: System, content: Client, target: ClusterTarget, files: Mapping[str, bytes] | None) -> None:
    """Keep the files of a target that is being confirmed. Remove what neither it nor the present target needs."""
    needed = {build.generation.digest for build in (*_builds(target), *_builds(generations.target(system) or target))}
    for name in _entries(content):
        if name.removeprefix(_ENTRY) not in needed:
            content.call("PUT", f"/entries/{name}", [])
    if files:
        _save(system, target.build, files)
        with suppress(ContentError):  # a full store must not stop a rollback
            _share(system, content, target.build)


def _maintain(system: System, content: Client, target: ClusterTarget) -> bool:
    """Return False while a plan waits for files that this machine does not have."""
    installed = inventory.parse(system.path(paths.INVENTORY).read_bytes())
    builds = sorted(_builds(target), key=lambda build: not installed.is_of(build))  # those need no content service
    for build in builds:
        if not _saved(system, build) and (files := read(system, content, build)):
            _save(system, build, files)
    files = _saved(system, target.build)
    is_ahead = installed.generation > target.build.number and not installed.is_of(target.build)
    _unpack(system, files if is_ahead else None)
    for archive in set(system.path(_ARCHIVES).glob("*")) - {_archive(system, build) for build in builds}:
        if time.time() - archive.stat().st_mtime > _GRACE_S:
            archive.unlink()
    for build in builds:
        if _saved(system, build):
            _share(system, content, build)
    return bool(files) or not is_ahead or target.is_finished or target.keeps_objects


def _builds(target: ClusterTarget) -> set[Build]:
    return {build for build in (target.build, target.previous, target.confirmed) if build}


def _installed(system: System, build: Build) -> dict[str, bytes] | None:
    folder = system.path(_ROOT)
    with suppress(FileNotFoundError, ValueError, LookupError, AgentError):  # the files may be half replaced
        sources = {f"{_ROOT}{file.relative_to(folder)}": file for file in folder.rglob("[!.]*")}
        files = {path: file.read_bytes() for path, file in sources.items() if _is_kept(path)}
        if parse(files).inventory.is_of(build):
            if releases.has_helm(files[paths.INVENTORY]):
                releases.read(folder, files[paths.INVENTORY])
            return files
    return None


def _is_kept(path: str) -> bool:
    return path.startswith(_KEPT) and not path.endswith(inventory.TOKENS_FILE)


def _archive(system: System, build: Build) -> Path:
    return system.path(_ARCHIVES) / f"{build.generation.digest}.zip"


def _save(system: System, build: Build, files: Mapping[str, bytes]) -> None:
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        for path in filter(_is_kept, files):
            archive.writestr(zipfile.ZipInfo(path.removeprefix(_ROOT)), files[path])
    write_atomic(_archive(system, build), packed.getvalue(), mode=0o600)


def _saved(system: System, build: Build) -> dict[str, bytes] | None:
    file = _archive(system, build)
    return _unzip(file.read_bytes()) if file.exists() else None


def _unzip(packed: bytes) -> dict[str, bytes] | None:
    with suppress(zipfile.BadZipFile), zipfile.ZipFile(io.BytesIO(packed)) as archive:
        return {f"{_ROOT}{name}": archive.read(name) for name in archive.namelist() if ".." not in name}
    return None


def _entry(build: Build) -> str:
    return f"{_ENTRY}{build.generation.digest}"


def _entries(content: Client) -> dict[str, str]:
    entries = parse_entries(content.send("GET", "/entries"))
    return {name: entry.top for name, entry in entries.items() if name.startswith(_ENTRY) and entry.top}


def _share(system: System, content: Client, build: Build) -> None:
    name = _entry(build)
    if _entries(content).get(name) not in content.stored_blobs():
        blob = crypto.encrypt(_archive(system, build).read_bytes(), system.path(paths.WORKERS_KEY))
        digest = hashlib.sha256(blob).hexdigest()
        content.send("PUT", f"/blobs/{digest}", blob)
        content.call("PUT", f"/entries/{name}", [digest])


def _unpack(system: System, files: Mapping[str, bytes] | None) -> None:
    """Make the controller's folder have exactly these files."""
    folder = system.path(paths.TARGET_OBJECTS)
    marker = folder / "inventory.json"
    if files and marker.exists() and marker.read_bytes() == files[paths.INVENTORY]:
        return
    staging = temporary(folder)
    marker.unlink(missing_ok=True)
    for outdated in (folder, staging):
        shutil.rmtree(outdated, ignore_errors=True)
    if files:
        staging.mkdir(mode=0o700)
        for path in filter(_is_kept, files):
            write_atomic(staging / path.removeprefix(_ROOT), files[path], mode=0o600)
        owner = system.path(paths.INVENTORY).stat()
        for item in (*staging.rglob("*"), staging):
            os.chown(item, owner.st_uid, owner.st_gid)
        staging.rename(folder)
