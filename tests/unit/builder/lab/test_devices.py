"""The kernel enforces the device filter of a rehearsal."""

import os
import secrets
import stat
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from nodebake.builder.lab import cgroups, devices, host
from nodebake.builder.lab.host import LabError


@pytest.mark.slow
@pytest.mark.needs("root", "losetup")
def test_only_harmless_devices_can_be_opened(tmp_path: Path) -> None:
    run = secrets.token_hex(4)
    (tmp_path / "disk").write_bytes(bytes(1 << 20))
    with ExitStack() as stack:

        def attach(*options: str) -> str:
            device = host.run(["losetup", "--find", "--show", *options, tmp_path / "disk"]).stdout.strip()
            stack.callback(host.run, ["losetup", "--detach", device])
            return device

        def refused(script: str) -> bool:
            return "not permitted" in host.run(["sh", "-c", f"{enter}{script}"], check=False).stderr

        folder = stack.enter_context(tempfile.TemporaryDirectory(dir="/dev"))  # /tmp may be mounted with nodev
        os.mknod(f"{folder}/scsi-disk", stat.S_IFBLK, os.makedev(8, 255))
        os.mknod(f"{folder}/scsi-generic", stat.S_IFCHR, os.makedev(21, 255))
        disk = attach()
        layer = attach("--read-only")
        stack.callback(cgroups.remove, run)
        enter = "".join(f"echo 0 >{group}/cgroup.procs; " for group in cgroups.create(run, "machine"))
        harmful = [f": <{disk}", f": >>{disk}", f": <{folder}/scsi-disk", f": <{folder}/scsi-generic"]
        harmless = [f": <>{layer}", ": <>/dev/null", ": </dev/urandom", ": <>/dev/ptmx", f"mknod {folder}/new b 8 0"]
        assert not any(map(refused, harmful))
        devices.restrict(run)
        assert list(filter(refused, harmful + harmless)) == harmful


def test_a_kernel_without_the_filter_is_an_error(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(devices, "_SYS_BPF", -1)
    monkeypatch.setattr(cgroups, "folders", lambda _: [tmp_path])
    with pytest.raises(LabError, match="cannot protect this host's disks"):
        devices.restrict("run")
