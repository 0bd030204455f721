"""Put the files of an artifact in place, in such a way that the machine works after any interruption.

Each file is replaced atomically, and only if it differs. The previous payload stays, with the configuration that
belongs to it, so that `nodebake rollback` can return to it.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections import Counter
from collections.abc import Callable, Iterable
from fnmatch import fnmatchcase
from pathlib import Path

from ..host import files
from ..host.system import System
from ..protocol import paths
from ..protocol.errors import InstallError
from ..protocol.exit_codes import ExitCode
from ..protocol.paths import (
    CURRENT_PAYLOAD,
    FIRST_BOOT_RUNTIME,
    INSTALLED,
    PAYLOAD_IMAGES,
    PAYLOAD_MOUNTS,
    PENDING_ARTIFACT,
    PREVIOUS_ARTIFACT,
)
from .artifact import Artifact, files_below, payload_files

_OVERHEAD = 8192  # bytes that a file may need beyond its size: the rest of its last block, and a folder
# Node files that go back with the payload, except for the lines that begin so.
_NEWEST_LINES = {
    paths.NODE_ENV: ("APISERVER_AUTHORIZATION=",),  # denies machines
    "/etc/kubernetes/bootstrap-kubelet.conf": ("    token:", "    certificate-authority-data:"),
}
# All node files that go back with the payload. Certificates, keys, tokens and denials stay the newest.
CONFIGURATION = (
    *_NEWEST_LINES,
    paths.NODE_JSON,
    "/etc/nodebake/node.cdx.json",
    "/etc/nodebake/fetch-payload",
    "/etc/nodebake/keepalived.conf",
    "/etc/nodebake/chrony.conf",
    "/etc/systemd/system/*",
    "/etc/kubernetes/kubelet.conf.d/*",
    "/etc/tmpfiles.d/*",
)
_MOUNT = """\
[Unit]
Description=Nodebake: payload {release}

[Mount]
What={images}/{release}.img
Where={payloads}/{release}
Type=squashfs
Options=loop,ro,nodev,nosuid
"""


def differences(system: System, artifact: Artifact) -> list[str]:
    """Return the paths on the machine that are not as the artifact has them, sorted."""
    wanted = artifact.files()
    changed = {path for path, source in wanted.items() if not files.is_same(source, system.path(path))}
    changed |= {*_placed(system)} ^ wanted.keys()
    if not files.links_to(system.path(CURRENT_PAYLOAD), artifact.release):
        changed.add(CURRENT_PAYLOAD)
    unit, link, text = _mount_unit(artifact.release)
    if system.text(unit) != text or not files.links_to(system.path(link), f"../{Path(unit).name}"):
        changed.add(unit)
    return sorted(changed)


def check_room(system: System, artifact: Artifact) -> None:
    """Raise InstallError if a file system has no room for the artifact's files beside the present ones."""
    needed: Counter[int] = Counter()
    folders: dict[int, Path] = {}
    for path, source in artifact.files().items():
        for target in (system.path(path), system.path(PENDING_ARTIFACT)):
            folder = next(parent for parent in target.parents if parent.is_dir())
            device = folder.stat().st_dev
            folders.setdefault(device, folder)
            needed[device] += source.lstat().st_size + _OVERHEAD
    for device, folder in folders.items():
        if (free := shutil.disk_usage(folder).free) < needed[device]:
            raise InstallError(
                ExitCode.LOW_DISK_SPACE,
                f"not enough space for {folder}: {free >> 10} KiB free, {needed[device] >> 10} KiB needed",
                f"free some space, or use a larger disk: df -h {folder}",
            )


def put_in_place(system: System, artifact: Artifact, stop: Callable[[list[str]], None]) -> None:
    """Write the artifact's files, switch to its payload, and remove what only earlier artifacts had.

    stop: called with the services and timers that are about to be removed, sorted

    Raises InstallError if a folder of others is in the way.
    """
    wanted = artifact.files()
    before = _placed(system)
    _write_list(
        system.path(paths.INSTALLED_FILES), [*before, *wanted]
    )  # an interrupted run leaves files of two artifacts
    removed = sorted({*before} - wanted.keys())
    folders = {str(folder) for path in wanted for folder in Path(path).parents}
    for path in folders.intersection(removed):
        files.remove(system.path(path))
    # Links come last, because they enable units.
    names = sorted(wanted, key=lambda path: (wanted[path].is_symlink(), path))
    changed = [path for path in names if not files.is_same(wanted[path], system.path(path))]
    # Write all files before the first one is replaced. Otherwise a full disk could separate a certificate from its key.
    for path in names:
        files.temporary(system.path(path)).unlink(missing_ok=True)  # of an interrupted run
    for path in changed:
        target = system.path(path)
        if target.is_dir() and not target.is_symlink():
            _remove_folder(target, removed, system)
        files.copy(wanted[path], files.temporary(target))
    _mount_at_boot(system, artifact.release)
    files.sync(system)
    for path in changed:
        files.temporary(system.path(path)).replace(system.path(path))
    files.set_link(system.path(CURRENT_PAYLOAD), artifact.release)
    stop([name for path in removed if (name := _unit_of(path))])
    for path in removed:
        files.remove(system.path(path))
    _write_list(system.path(paths.INSTALLED_FILES), wanted)
    files.sync(system)


def keep_previous(system: System, artifact: Artifact) -> None:
    """Store with an artifact which payload and configuration it replaces. store_previous() puts them in place later.

    Nothing is stored if the payload stays the same, as with renewed certificates. Neither if the machine is not
    completely installed, or if its configuration lacks a file.
    """
    digest = system.text(INSTALLED)
    release = _current(system)
    if digest is None or release is None or release == artifact.release:
        return
    configuration = [path for path in _node_files(system, release) if _is_configuration(path)]
    if not {paths.NODE_ENV, paths.NODE_JSON} <= {*configuration} or not all(
        os.path.lexists(system.path(path)) for path in configuration
    ):
        return
    folder = artifact.folder / "previous"
    for path in configuration:
        files.copy(system.path(path), folder / "files" / path.lstrip("/"))
    (folder / "release").write_text(f"{release}\n")
    (folder / "digest").write_text(digest)


def store_previous(system: System, artifact: Artifact) -> None:
    """Make what keep_previous() has stored the version that rollback() returns to."""
    if (artifact.folder / "previous").exists():
        files.replace_folder(system.path(PREVIOUS_ARTIFACT), artifact.folder / "previous")


def rollback(system: System) -> Artifact:
    """Return an artifact with the previous payload and configuration, and the newest credentials of this machine.

    Raises InstallError if there is no previous payload.
    """
    unfinished = Artifact(
        system, system.path(PENDING_ARTIFACT)
    )  # if it exists, only a part of its files may be in place
    store_previous(system, unfinished)
    previous = Artifact(system, system.path(PREVIOUS_ARTIFACT))
    release = _current(system)
    if release is None or not previous.folder.exists():
        raise InstallError(
            ExitCode.NO_MEDIA,
            "cannot go back: this machine has no previous payload",
            "apply an artifact: nodebake apply DIR",
        )
    if not system.path(f"{PAYLOAD_MOUNTS}/{previous.release}/files").exists():
        unit = f"opt-nodebake-{previous.release}.mount"
        raise InstallError(
            ExitCode.UNREADABLE_MEDIA, "cannot go back: the previous payload is not mounted", f"systemctl start {unit}"
        )
    folder = system.path(f"{FIRST_BOOT_RUNTIME}/stage.rollback")
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(mode=0o700)  # it gets copies of keys
    for name in ("release", "digest"):
        files.copy(previous.folder / name, folder / name)
    for path, source in files_below(previous.folder / "files").items():
        files.copy(source, folder / "files" / path.lstrip("/"))
    installed = {path: system.path(path) for path in _node_files(system, release)}
    newest = files_below(unfinished.folder / "files") or installed
    for path, source in newest.items():
        target = folder / "files" / path.lstrip("/")
        if not _is_configuration(path) and os.path.lexists(source):
            files.copy(source, target)
        elif path in _NEWEST_LINES and source.exists() and target.exists():
            target.write_text(_with_lines(target.read_text(), source.read_text(), _NEWEST_LINES[path]))
    # As for `nodebake apply`: if this is interrupted, first boot continues, even if an ISO is attached.
    (folder / "media").write_text(f"{PREVIOUS_ARTIFACT}\n")
    return Artifact(system, folder)


def save(system: System, folder: Path) -> None:
    """Copy what is installed into a folder, as an artifact that restores it exactly."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(mode=0o700)
    release = system.path(CURRENT_PAYLOAD).readlink().name
    for path in _node_files(system, release):
        if os.path.lexists(system.path(path)):
            files.copy(system.path(path), folder / "files" / path.lstrip("/"))
    files.copy(system.path(INSTALLED), folder / "digest")
    (folder / "release").write_text(f"{release}\n")
    (folder / "media").write_text(f"{folder}\n")  # see rollback()
    files.sync(system)


def staged_copy(system: System, saved: Path) -> Artifact:
    """Return a copy of a folder from save(), which an installation may consume."""
    folder = system.path(f"{FIRST_BOOT_RUNTIME}/stage.saved")
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(mode=0o700)
    for path, source in files_below(saved).items():
        files.copy(source, folder / path.lstrip("/"))
    return Artifact(system, folder)


def _with_lines(text: str, other: str, beginnings: Iterable[str]) -> str:
    """Return the text with those lines of the other text that have one of these beginnings."""
    lines = text.splitlines(keepends=True)
    for beginning in beginnings:
        for new in (line for line in other.splitlines(keepends=True) if line.startswith(beginning)):
            lines = [new if line.startswith(beginning) else line for line in lines]
    return "".join(lines)


def remove_old_payloads(system: System) -> None:
    """Remove all payloads except the current one, the previous one, and that of an unfinished installation.

    Containers may still run from a removed payload. Its disk space is free when the last of them has ended.
    """
    kept = {
        _current(system),
        *((system.text(f"{folder}/release") or "").strip() for folder in (PREVIOUS_ARTIFACT, PENDING_ARTIFACT)),
    }
    for image in system.glob(f"{PAYLOAD_IMAGES}/*.img"):
        release = Path(image).stem
        if release in kept:
            continue
        unit, link, _ = _mount_unit(release)
        files.remove(system.path(link))
        files.remove(system.path(unit))
        if system.live:
            subprocess.run(["umount", "--lazy", f"{PAYLOAD_MOUNTS}/{release}"], check=False, capture_output=True)
        system.path(image).unlink()
        folder = system.path(f"{PAYLOAD_MOUNTS}/{release}")
        if folder.is_dir() and not any(folder.iterdir()):
            folder.rmdir()


def _current(system: System) -> str | None:
    link = system.path(CURRENT_PAYLOAD)
    return link.readlink().name if link.is_symlink() else None


def _placed(system: System) -> list[str]:
    """Return the installed files. Ignore damaged lines, so that the artifact can repair the list too."""
    return [
        line for line in (system.text(paths.INSTALLED_FILES) or "").splitlines() if re.fullmatch(r"(/[ -.0-~]+)+", line)
    ]


def _node_files(system: System, release: str) -> list[str]:
    """Return the installed files that do not come from the payload."""
    return sorted({*_placed(system)} - payload_files(system, release).keys())


def _is_configuration(path: str) -> bool:
    return any(fnmatchcase(path, pattern) for pattern in CONFIGURATION)


def _write_list(target: Path, names: Iterable[str]) -> None:
    files.write_atomic(target, "".join(f"{path}\n" for path in sorted({*names})))


def _remove_folder(folder: Path, old: Iterable[str], system: System) -> None:
    """Remove a folder that contains only files of earlier artifacts. Raises InstallError if it contains others."""
    for name in old:
        if system.path(name).is_relative_to(folder):
            system.path(name).unlink(missing_ok=True)
    for path in sorted(folder.rglob("*"), reverse=True):
        if path.is_dir() and not path.is_symlink() and not any(path.iterdir()):
            path.rmdir()
    if any(folder.iterdir()):
        raise InstallError(
            ExitCode.DISK_ERROR,
            f"cannot write the file {folder}: a folder with this name contains files of others",
            "move that folder to another place",
        )
    folder.rmdir()


def _mount_at_boot(system: System, release: str) -> None:
    """Let systemd mount a payload at every boot, before the services start."""
    unit, link, text = _mount_unit(release)
    files.write_atomic(system.path(unit), text)
    files.set_link(system.path(link), f"../{Path(unit).name}")


def _mount_unit(release: str) -> tuple[str, str, str]:
    """Return the path of the unit that mounts a payload, the path of the link that enables it, and its text."""
    name = f"opt-nodebake-{release}.mount"  # systemd requires this name for the folder, see systemd.mount(5)
    folder = "/etc/systemd/system"
    text = _MOUNT.format(release=release, images=PAYLOAD_IMAGES, payloads=PAYLOAD_MOUNTS)
    return f"{folder}/{name}", f"{folder}/local-fs.target.wants/{name}", text


def _unit_of(path: str) -> str | None:
    """Return the name of a service or timer from the path of its file, or None for other files."""
    folder, _, name = path.rpartition("/")
    return name if folder == "/etc/systemd/system" and name.endswith((".service", ".timer")) else None
