"""A machine below a temporary folder, on which the agent installs small artifacts. Programs of the host never run."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from nodebake.agent.cli import main as cli
from nodebake.agent.host import files
from nodebake.agent.host.system import System
from nodebake.agent.install import main
from nodebake.agent.install.artifact import Artifact
from nodebake.agent.install.preflight import PROGRAMS
from nodebake.agent.status import etcd_disk
from nodebake.protocol.paths import CURRENT_PAYLOAD, FIRST_BOOT, INSTALLED, PAYLOAD_MOUNTS

Files = Mapping[str, str | Path]  # path on the machine -> content, or target of a symbolic link
UNITS = "/etc/systemd/system"
WANTS = f"{UNITS}/multi-user.target.wants"
_HOST = {
    "/proc/meminfo": "MemTotal:        4000000 kB\nMemFree:         3000000 kB\n",
    "/proc/swaps": "Filename\t\t\t\tType\t\tSize\t\tUsed\t\tPriority\n",
    "/proc/cmdline": "root=/dev/vda1 apparmor=0\n",
    "/proc/sys/kernel/osrelease": "6.12\n",
    "/proc/net/tcp": "  sl  local_address rem_address   st\n   0: 00000000:0016 00000000:0000 0A\n",
    "/sys/fs/cgroup/cgroup.controllers": "cpuset cpu io memory hugetlb pids rdma misc\n",
    "/sys/module/apparmor/parameters/enabled": "Y\n",
    "/sys/module/vxlan/refcnt": "0\n",
    "/lib/modules/6.12/modules.dep": "kernel/fs/overlayfs/overlay.ko.xz:\n",
    "/run/systemd/system/x": "",
    "/run/dbus/system_bus_socket": "",
    "/etc/mine": "kept",
}


class Machine:
    """A machine that meets all requirements. root: the folder for its files, which may exist."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.system = System(root)
        if root.exists():
            return
        for name, text in _HOST.items():
            self.write(name, text)
        for name in PROGRAMS:
            self.write(f"/usr/sbin/{name}", "")
            self.path(f"/usr/sbin/{name}").chmod(0o755)

    def path(self, name: str) -> Path:
        return self.system.path(name)

    def write(self, name: str, content: str | Path) -> None:
        path = self.path(name)
        path.parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, Path):
            path.unlink(missing_ok=True)
            path.symlink_to(content)
        else:
            path.write_text(content)

    def artifact(self, release: str, node: Files | None = None, payload: Files | None = None) -> Artifact:
        """Create an artifact as first-boot leaves it: mounted and unpacked.

        release: one character. Most files change with it.
        node, payload: more files
        """
        name = release * 16
        about = json.dumps({"clusterId": "c", "node": "worker-1"})
        settings = f"NODE_NAME=worker-1\nROLE=worker\nSWAP=refuse\nCLUSTER_NAME=demo\nRELEASE={release}\n"
        payload_files: Files = {
            "/etc/sysusers.d/nodebake.conf": "u etcd 801:801\n",
            "/etc/modules-load.d/nodebake.conf": "overlay\nvxlan\n",
            "/etc/containerd/config.toml": release,
            FIRST_BOOT: release,
            f"{UNITS}/kubelet.service": release,
            f"{WANTS}/kubelet.service": Path("../kubelet.service"),
            f"{UNITS}/only-{release}.service": release,
            **(payload or {}),
        }
        node_files: Files = {
            "/etc/nodebake/node.json": about,
            "/etc/nodebake/node.env": settings,
            "/etc/kubernetes/pki/node.key": f"key {release}",
            **(node or {}),
        }
        stage = f"/run/nodebake/stage.{release}"
        if not self.path(f"{PAYLOAD_MOUNTS}/{name}").exists():
            for path, content in payload_files.items():
                self.write(f"{PAYLOAD_MOUNTS}/{name}/files{path}", content)
            self.write(f"/var/lib/nodebake/payloads/{name}.img", "")
        for path, content in node_files.items():
            self.write(f"{stage}/files{path}", content)
        self.path(f"{stage}/files/etc/kubernetes/pki/node.key").chmod(0o600)
        self.write(f"{stage}/release", f"{name}\n")
        self.write(f"{stage}/digest", f"digest of {release}\n")
        return Artifact(self.system, self.path(stage))

    def install(self, artifact: Artifact | None = None) -> int:
        """Start the agent like first-boot does. Without an artifact, it continues."""
        return cli.main(["install", str(artifact.folder)] if artifact else ["install"])

    @property
    def release(self) -> str:
        """The payload in use, which must be complete."""
        assert self.path(f"{CURRENT_PAYLOAD}/files{UNITS}/kubelet.service").exists()
        return self.path(CURRENT_PAYLOAD).readlink().name[0]

    @property
    def is_installed(self) -> bool:
        return self.path(INSTALLED).exists()

    def state(self) -> dict[str, tuple[int, str]]:
        """Return mode and content of all files that an installation has left, except its journal."""
        folders = (self.path(name) for name in ("/etc", "/var/lib/nodebake"))
        paths = [self.path(CURRENT_PAYLOAD), *(path for folder in folders for path in folder.rglob("*"))]
        return {
            str(path.relative_to(self.root)): (
                path.lstat().st_mode,
                str(path.readlink()) if path.is_symlink() else path.read_text(),
            )
            for path in paths
            if (path.is_symlink() or path.is_file()) and path.name != "journal" and "/stage." not in str(path)
        }


def without_host(patch: pytest.MonkeyPatch) -> Mock:
    """Replace everything in the agent that changes this host. Return the replacement of services.py."""
    services = Mock()
    patch.setattr(main, "services", services)
    patch.setattr(etcd_disk, "measure_latency", Mock())
    patch.setattr(files, "sync", Mock())
    patch.setattr(os, "fsync", lambda descriptor: None)
    return services


class Killed(BaseException):
    """The power fails."""


@contextmanager
def power_failure(step: int) -> Iterator[None]:
    """Raise Killed at this change of the disk, the first is 0. A file is then half written."""
    steps = 0

    def change(*arguments: Any, real: Callable[..., object], **options: Any) -> object:
        nonlocal steps
        steps += 1
        if steps <= step:
            return real(*arguments, **options)
        if real in (write_text, write_bytes):
            path, content = arguments
            real(path, content[: len(content) // 2])
        raise Killed

    write_text = Path.write_text
    write_bytes = Path.write_bytes
    with pytest.MonkeyPatch.context() as patch:
        for name in ("replace", "rename", "unlink", "rmdir", "symlink", "mkdir", "chmod"):
            patch.setattr(os, name, partial(change, real=getattr(os, name)))
        patch.setattr(Path, "write_text", lambda *arguments: change(*arguments, real=write_text))
        patch.setattr(Path, "write_bytes", lambda *arguments: change(*arguments, real=write_bytes))
        yield
