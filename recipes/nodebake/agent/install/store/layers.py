"""Mount layers, now and at every boot, and join their files with links."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.artifacts.manifest import Part
from nodebake.protocol.artifacts.payload import mount_point
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode

from ...host import files
from ...host.system import System, run

UNIT_FOLDER = "/etc/systemd/system"
_WANTS = f"{UNIT_FOLDER}/local-fs.target.wants"
_OPTIONS = "loop,ro,nodev,nosuid,X-mount.mkdir"
_MOUNT_UNIT = """\
[Unit]
Description=Nodebake: {layer.name}

[Mount]
What={blobs}/{layer.digest}
Where={folder}
Type=squashfs
Options={options}
"""


def mount(system: System, layers: Iterable[Part], store: str = paths.BLOBS) -> None:
    """Mount verified layers, or raise InstallError. A mount of another blob with the same ID has the same files."""
    for layer in layers:
        if is_mounted(system, layer):
            continue
        places = (system.path(f"{store}/{layer.digest}"), system.path(mount_point(layer)))
        result = run(["mount", "-t", "squashfs", "-o", _OPTIONS, *map(str, places)], seconds=300, errors=True)
        if result.code != 0:
            raise InstallError(
                ExitCode.UNREADABLE_MEDIA,
                f"cannot mount {layer.name}: {result.error or result.text.strip()}",
                "read the kernel's reason: dmesg | tail. To repair the layer from its node.tar: nodebake apply DIR",
            )


def is_mounted(system: System, layer: Part) -> bool:
    """Return whether a layer's files are available."""
    return system.path(mount_point(layer)).is_mount()


def detach(folder: Path) -> None:
    """Unmount a folder if it is mounted. Running processes keep their open files."""
    run(["umount", "--lazy", str(folder)], seconds=300)


def links(system: System, folders: Sequence[str], prefix: str = "") -> dict[str, str]:
    """Return relative path -> destination, for the fewest links that show the files of all these mounted folders."""
    destinations = defaultdict(list)
    for folder in folders:
        for entry in system.path(folder).iterdir():
            destinations[prefix + entry.name].append(f"{folder}/{entry.name}")
    destinations.pop("files", None)  # these are copied
    merged: dict[str, str] = {}
    for name, candidates in destinations.items():
        if len(candidates) > 1 and system.path(candidates[-1]).is_dir():
            merged |= links(system, candidates, f"{name}/")
        else:
            merged[name] = candidates[-1]
    return merged


def enable(system: System, layers: Iterable[Part]) -> None:
    """Let systemd mount layers at every boot. If two layers have the same ID, the later one counts."""
    for name, layer in {_unit_name(mount_point(layer)): layer for layer in layers}.items():
        text = _MOUNT_UNIT.format(layer=layer, blobs=paths.BLOBS, folder=mount_point(layer), options=_OPTIONS)
        if system.text(f"{UNIT_FOLDER}/{name}") != text:
            files.write_atomic(system.path(f"{UNIT_FOLDER}/{name}"), text)
        files.set_link(system.path(f"{_WANTS}/{name}"), f"../{name}")


def keep_only(system: System, layers: Iterable[Part]) -> None:
    """Remove all other layers. One from which a process still runs, such as a shim, stays until a later call."""
    folders = set(map(mount_point, layers))
    pattern = _unit_name(f"{paths.LAYER_MOUNTS}/*")
    for file in (*system.path(_WANTS).glob(f"*{pattern}*"), *system.path(UNIT_FOLDER).glob(f"*{pattern}*")):
        if file.name not in map(_unit_name, folders):
            file.unlink()
    for folder in set(system.glob(f"{paths.LAYER_MOUNTS}/*")) - folders:
        run(["umount", str(system.path(folder))])
        with suppress(OSError):
            system.path(folder).rmdir()


def _unit_name(folder: str) -> str:
    return f"{folder.lstrip('/').replace('/', '-')}.mount"  # see systemd.mount(5)
