"""A control plane with a backup target, for the tests of restores. This needs root."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.builder.model.cluster import BackupTarget
from nodebake.protocol import paths
from tests.support import samples
from tests.support.backup import backup_programs
from tests.support.kubernetes.plane import Stand, begun, is_ready
from tests.support.machines.layout import on_loopback


@contextmanager
def started(folder: Path, binaries: Path) -> Iterator[tuple[Stand, System, dict[str, str]]]:
    """Yield the running API server, the control plane's disk, and the result of backup_programs.unpack()."""
    system = System(folder / "m")  # the paths of sockets must be short
    subprocess.run(["mount", "--mkdir", "-t", "tmpfs", "--make-private", "machine", system.root], check=True)
    try:
        identity = {"cluster": "site", "node": "control-1", "role": "control-plane"}
        write_atomic(system.path(paths.NODE_JSON), json.dumps(identity))
        for key in (paths.ETCD_BACKUP_KEY, paths.OBJECTS_KEY):
            write_atomic(system.path(key), subprocess.check_output(["age-keygen"]).split()[-1] + b"\n")
        programs = backup_programs.unpack(folder)
        backup_programs.configure(system, BackupTarget(str(system.root)), programs)
        with begun(folder, binaries, on_loopback(samples.single())) as (stand, server):
            server.until_true(lambda: is_ready(stand.admin), "ready")
            yield stand, system, programs
    finally:
        subprocess.run(["umount", "--lazy", system.root], check=True)
