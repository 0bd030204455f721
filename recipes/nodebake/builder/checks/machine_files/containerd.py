"""Let the real containerd load its configuration with the operator's drop-ins, without starting the daemon."""

import re
import shutil
import subprocess
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from nodebake.builder.checks.machine_files.objection import Objection
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.warning_kinds import Kind

NAME: Final = "containerd"
CONFIG: Final = "/etc/containerd/config.toml"
DROP_IN: Final = re.compile(r"/etc/containerd/conf\.d/[^/]+\.toml")
_FOLDER: Final = "/etc/containerd/conf.d/"
_TIMEOUT_S: Final = 120  # a run takes less than a second
_UNKNOWN_KEY: Final = re.compile(r'Ignoring unknown key.* key="?(.*?)"?(?: row=(\d+)| plugin=.*)?$', re.MULTILINE)


def objections(source: Path, config: bytes, drop_ins: Mapping[str, bytes], folder: Path) -> Iterator[Objection]:
    """Yield the mistakes in drop-ins, until the first one that keeps containerd from working.

    Args:
        source: The program for the build host's architecture. It need not be executable.
        config: The content of CONFIG.
        drop_ins: Path on the machine -> content.
        folder: An empty directory, from which programs can be started.

    Raises:
        BakeError: The program does not work on this host.
    """
    (folder / "conf.d").mkdir()
    (folder / "config.toml").write_bytes(config.replace(_FOLDER.encode(), b"conf.d/"))
    shutil.copyfile(source, folder / NAME)
    (folder / NAME).chmod(0o700)
    unknown: set[str] = set()
    conflicts: dict[tuple[str, str], str] = {}  # problem and remedy -> the file that has caused it
    # Most messages name no file, so the drop-ins are added one by one, in containerd's order.
    for path in (CONFIG, *sorted(drop_ins)):
        if path != CONFIG:
            (folder / "conf.d" / path.removeprefix(_FOLDER)).write_bytes(drop_ins[path])
        result = _dump(folder)
        if result.returncode:
            message = result.stderr.strip().rpartition("\n")[2]
            row = re.search(r" at row (\d+)", message)
            reason = re.sub(r"^containerd: (failed to \w+ TOML [^:]*: )?(toml: )?", "", message)
            line = int(row[1]) if row else _line_of_field(reason, drop_ins.get(path, b""))
            yield Objection(path, line, f"containerd would not start: {reason}")
            return
        for key, row_number in _UNKNOWN_KEY.findall(result.stderr):
            if key not in unknown and path != CONFIG:
                line = int(row_number) if row_number else _line_of(re.escape(key.rpartition(" ")[2]), drop_ins[path])
                problem = f"containerd ignores the unknown key {key.replace(' ', '.')}"
                yield Objection(path, line, problem, "Correct or remove it.", Kind.IGNORED_FILE)
            unknown.add(key)
        conflicts = {item: conflicts.get(item, path) for item in _conflicts(tomllib.loads(result.stdout))}
    for (key, remedy), path in conflicts.items():
        problem = f"containerd could not run pods with this value of {key}"
        yield Objection(path, _line_of(key, drop_ins.get(path, config)), problem, remedy)


def _dump(folder: Path) -> subprocess.CompletedProcess[str]:
    command = [str(folder / NAME), "--config", str(folder / "config.toml"), "config", "dump"]
    try:
        return subprocess.run(command, capture_output=True, text=True, errors="replace", env={}, timeout=_TIMEOUT_S)
    except (OSError, subprocess.TimeoutExpired) as error:
        remedy = f"check that this host can run programs in {folder.parent}, then run doit again"
        raise BakeError(f"cannot check the drop-ins with containerd: {error}", remedy=remedy) from error


def _conflicts(merged: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield key and remedy for common settings that only the running daemon refuses (internal/cri/config)."""
    plugins = merged.get("plugins", {})
    runtime = plugins.get("io.containerd.cri.v1.runtime", {}).get("containerd", {})
    if runtime and (name := runtime.get("default_runtime_name")) not in runtime.get("runtimes", {}):
        yield "default_runtime_name", f"Add a table for the runtime {name!r}, or correct the name."
    registry = plugins.get("io.containerd.cri.v1.images", {}).get("registry", {})
    if registry.get("mirrors") and registry.get("config_path"):
        yield "mirrors", "Remove it, and list the mirrors under registries in the cluster file."
    if any(re.search(r"\bcri\b", name) for name in merged.get("disabled_plugins", ())):
        yield "disabled_plugins", "Remove the plug-in cri from the list. The kubelet needs it."


def _line_of_field(reason: str, data: bytes) -> int | None:
    """Return the line of the key whose Go name is in a message, such as config.RuntimeConfig.EnableSelinux."""
    field = re.search(r"struct field \S*\.(\w+)", reason)
    return _line_of("_?".join(field[1]), data) if field else None


def _line_of(key_pattern: str, data: bytes) -> int | None:
    pattern = re.compile(rf"(?i)[^#]*\b{key_pattern}\b".encode())
    return next((number for number, line in enumerate(data.splitlines(), 1) if pattern.match(line)), None)
