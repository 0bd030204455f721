"""A machine below a temporary folder, on which the agent installs small artifacts. Programs of the host never run."""

import hashlib
import json
import os
import re
import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from nodebake.agent.cli import main as cli
from nodebake.agent.host import files
from nodebake.agent.host.system import CommandResult, System
from nodebake.agent.install import main
from nodebake.agent.install.artifact import Artifact, Reason
from nodebake.agent.install.checks.preflight import PROGRAMS
from nodebake.agent.install.store import generation_store, layers
from nodebake.agent.status import etcd_disk
from nodebake.protocol import paths
from nodebake.protocol.artifacts.manifest import Part
from nodebake.protocol.artifacts.payload import NODE_FILES, Payload, mount_point
from nodebake.protocol.paths import BLOBS, CURRENT_PAYLOAD, FIRST_BOOT, GENERATIONS, HELD_ARTIFACT, INSTALLED

Files = Mapping[str, str | Path]  # path on the machine -> content, or target of a symbolic link
UNITS = "/etc/systemd/system"
WANTS = f"{UNITS}/multi-user.target.wants"
# The builder would list the node files with these paths as settings.
_SETTINGS = (paths.NODE_JSON, paths.GENERATION, paths.SETTINGS_PART, UNITS, "/etc/kubernetes/kubelet.conf.d")
_HOST = {
    "/proc/meminfo": "MemTotal:        4000000 kB\nMemFree:         3000000 kB\n",
    "/proc/swaps": "Filename\t\t\t\tType\t\tSize\t\tUsed\t\tPriority\n",
    "/proc/cmdline": "root=/dev/vda1 apparmor=0\n",
    "/proc/sys/kernel/osrelease": "6.12\n",
    "/proc/net/fib_trie": "|-- 192.168.10.21\n   /32 host LOCAL\n",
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
        about = {"clusterId": "c", "node": "worker-1", "role": "worker", "release": release}
        settings = f"NODE_NAME=worker-1\nROLE=worker\nSWAP=refuse\nCLUSTER_NAME=demo\nRELEASE={release}\n"
        settings += "NODE_IP=192.168.10.21\n"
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
            "/etc/nodebake/node.json": json.dumps(about),
            "/etc/nodebake/node.env": settings,
            "/etc/kubernetes/pki/node.key": f"key {release}",
            **(node or {}),
        }
        listed = [path for path in node_files if path.startswith(_SETTINGS)]
        node_files = {paths.NODE_SETTINGS: "".join(f"- {path}\n" for path in listed), **node_files}
        role_files = {f"/files{path}": content for path, content in payload_files.items()}
        parts = [
            self.layer("debian", {"/bin/python3": "", "/lib/libc.so": ""}),
            self.layer("role", {**role_files, "/bin/kubelet": release}),
        ]
        stage = "/run/nodebake/stage"
        shutil.rmtree(self.path(stage), ignore_errors=True)
        for path, content in node_files.items():
            self.write(f"{stage}/files{path}", content)
        self.path(f"{stage}/files/etc/kubernetes/pki/node.key").chmod(0o600)
        packed = Part(NODE_FILES, hashlib.sha256(repr((parts, node_files)).encode()).hexdigest(), 1)
        self.write(f"{stage}/manifest", Payload(parts, f"agent-{release}").manifest("c", packed, 1).encode().decode())
        return Artifact.read(self.system, self.path(stage))

    def layer(self, name: str, contents: Files) -> Part:
        """Store and mount a layer. Its blob is JSON, with a list for each link."""
        text = json.dumps(contents, default=lambda link: [str(link)])
        digest = hashlib.sha256(text.encode()).hexdigest()
        self.write(f"{BLOBS}/{digest}", text)
        part = Part(f"layers/{name}-{digest[:16]}.img", digest, len(text))
        layers.mount(self.system, [part])
        return part

    def install(self, artifact: Artifact | None = None, reason: Reason = Reason.APPLY) -> int:
        """Start the agent like first-boot does. Without an artifact, it continues."""
        return cli.main(["install", f"--reason={reason}", str(artifact.folder)] if artifact else ["install"])

    def revert(self) -> int:
        return self.install(generation_store.linked(self.system, HELD_ARTIFACT), Reason.REVERT)

    def follow(self, link: Path) -> Path:
        return self.path(str(link.readlink()))

    @property
    def release(self) -> str:
        """The payload in use, which must be mounted."""
        return self.follow(self.follow(self.path(CURRENT_PAYLOAD)) / "bin/kubelet").read_text()

    @property
    def is_installed(self) -> bool:
        return self.path(INSTALLED).exists()

    def state(self) -> dict[str, tuple[int, str]]:
        """Return mode and content of all files that an installation has left, except its journal and its blobs.

        Generations are numbered without gaps.
        """
        generations = sorted(self.path(GENERATIONS).glob("*"), key=lambda folder: int(folder.name))
        ranks = {folder.name: str(rank) for rank, folder in enumerate(generations)}
        renumbered = partial(re.sub, r"(?<=generations/)\d+", lambda number: ranks[number[0]])
        folders = map(self.path, ("/etc", "/opt", "/var/lib/nodebake", GENERATIONS))
        return {
            renumbered(str(path).removeprefix(str(self.root))): (
                path.lstat().st_mode,
                renumbered(str(path.readlink())) if path.is_symlink() else path.read_text(),
            )
            for folder in folders
            for path in folder.rglob("*")
            if (path.is_symlink() or path.is_file()) and path.name != "journal"
        }


def _mount_or_unmount(command: list[str], **_: object) -> CommandResult:
    """Replace mount and umount. A layer with a file `busy` has a running process."""
    folder = Path(command[-1])
    if command[0] == "umount":
        if "--lazy" in command or not (folder / "busy").exists():
            shutil.rmtree(folder, ignore_errors=True)
        return CommandResult("", 0)
    if not Path(command[-2]).exists():
        return CommandResult("no such file", 32)
    folder.mkdir(parents=True)
    for path, content in json.loads(Path(command[-2]).read_text()).items():
        Machine(folder).write(path, Path(*content) if isinstance(content, list) else content)
    return CommandResult("", 0)


def without_host(patch: pytest.MonkeyPatch) -> Mock:
    """Replace everything in the agent that changes this host. Return the replacement of services.py."""
    services = Mock()
    patch.setattr(main, "services", services)
    patch.setattr(main, "accounts", Mock())
    patch.setattr(layers, "run", _mount_or_unmount)
    patch.setattr(layers, "is_mounted", lambda system, layer: system.exists(mount_point(layer)))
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
        is_futile = real is mkdir if os.path.lexists(arguments[0]) else real is unlink and not options
        if is_futile:  # the disk stays as it is
            return real(*arguments, **options)
        steps += 1
        if steps <= step:
            return real(*arguments, **options)
        if real in (write_text, write_bytes):
            path, content = arguments
            real(path, content[: len(content) // 2])
        raise Killed

    mkdir = os.mkdir
    unlink = os.unlink
    write_text = Path.write_text
    write_bytes = Path.write_bytes
    with pytest.MonkeyPatch.context() as patch:
        for name in ("replace", "rename", "unlink", "rmdir", "symlink", "mkdir", "chmod"):
            patch.setattr(os, name, partial(change, real=getattr(os, name)))
        patch.setattr(Path, "write_text", lambda *arguments: change(*arguments, real=write_text))
        patch.setattr(Path, "write_bytes", lambda *arguments: change(*arguments, real=write_bytes))
        yield
