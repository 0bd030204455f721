"""The payload's age, rclone and restic, on a folder that stands for a control plane's disk."""

import shlex
from collections.abc import Mapping
from pathlib import Path

from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.builder.model.cluster import BackupTarget
from nodebake.builder.render import overlays
from nodebake.builder.render.backup_target import configuration
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.debian import runtime
from nodebake.builder.sources.golang import native_arch
from nodebake.builder.util.progress import Lines
from nodebake.builder.util.statefile import StateFile
from nodebake.protocol import paths
from tests.support import samples
from tests.support.cache import TEST_CACHE
from tests.support.security.certificates import data


def unpack(folder: Path) -> dict[str, str]:
    """Take the programs from Debian's packages, as the build does. Return name -> path."""
    cluster = samples.ha(backup_target=BackupTarget("/mnt/backups"))
    host = BuildHost(build=TEST_CACHE, progress=Lines(), choices=StateFile(folder / "lock"))
    arch = native_arch() or "amd64"
    archive, *_ = runtime.obtain(overlays.packages(cluster, "control-plane"), arch, cluster, host)
    files = runtime.extract(archive, folder)
    runtime.relocate(files, str(folder), arch)
    return {name: str(files[f"bin/{name}"]) for name in ("age", "rclone", "restic")}


def configure(system: System, target: BackupTarget, programs: Mapping[str, str], *prefix: str) -> None:
    """Give a machine a target and the programs. `prefix` is a command that runs each program."""
    write_atomic(system.path(paths.BACKUP_TARGET), data(configuration(target)))
    for name, program in programs.items():
        script = f'#!/bin/sh\nexec {shlex.join([*prefix, program])} "$@"\n'
        write_atomic(system.path(f"{paths.PROGRAMS}/{name}"), script, mode=0o755)
