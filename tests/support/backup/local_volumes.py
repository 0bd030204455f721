"""Volumes on real file systems, and processes that write to them as containers do. Needs root."""

import json
import os
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

from nodebake.agent.volume_service import containers
from tests.support.needs import require, unavailable


@contextmanager
def disk(mount_point, kind, megabytes=320):
    """Mount a new file system. XFS needs 300 MB."""
    require("root", f"mkfs.{kind}")
    image = mount_point.with_name(f"{mount_point.name}.image")
    mount_point.mkdir(parents=True)
    image.touch()
    os.truncate(image, megabytes << 20)
    subprocess.run([f"mkfs.{kind}", "-q", image], check=True)
    subprocess.run(["mount", "--make-private", "-o", "loop", image, mount_point], check=True)
    try:
        yield mount_point
    finally:
        subprocess.run(["umount", "--lazy", mount_point], check=True)
        image.unlink()


def cgroups():
    """Return the mount point of cgroup v2."""
    found = subprocess.run(["findmnt", "-nft", "cgroup2", "-o", "TARGET"], capture_output=True, text=True).stdout
    if not found:
        unavailable("cgroup v2 is not mounted")
    return Path(found.strip())


def wait(condition, seconds=20):
    """Wait until a function returns something true."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def is_frozen(cgroup):
    return "frozen 1" in (cgroup / "cgroup.events").read_text()


@contextmanager
def container(system, directory, program, options="rw"):
    """Run Python code in a control group, with `directory` mounted at its working directory. Yield the group.

    The code prints a line when it is ready.
    """
    name = os.urandom(32).hex()
    group = cgroups() / f"nodebake-test-{name}.scope"
    group.mkdir()
    link = system.path("/sys/fs/cgroup")
    if not link.exists():
        link.parent.mkdir(parents=True)
        link.symlink_to(cgroups())
    bundle = system.path(containers.BUNDLES) / name
    (bundle / "data").mkdir(parents=True)
    annotations = {"io.kubernetes.cri.sandbox-namespace": "shop", "io.kubernetes.cri.sandbox-name": "db-0"}
    (bundle / "config.json").write_text(json.dumps({"annotations": annotations}))
    # A container does not see the machine's own mount of the disk.
    script = f'echo 0 >{group}/cgroup.procs; mount --bind -o {options} "$1" data; umount -l "$(stat -c %m "$1")"'
    command = ["unshare", "--mount", "sh", "-ec", f'{script}; cd data; exec "$2" -Sc "$3"', "sh"]
    process = subprocess.Popen([*command, directory, sys.executable, program], cwd=bundle, stdout=subprocess.PIPE)
    try:
        (bundle / "init.pid").write_text(str(process.pid))
        assert process.stdout.readline()
        yield group
    finally:
        process.kill()
        process.communicate()
        group.rmdir()
