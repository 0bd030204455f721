"""Run tests on Debian's kernel, for the features that the host's kernel may lack. QEMU shares the host's files."""

import lzma
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from nodebake.builder.lab import host
from tests.lab.harness import rootfs
from tests.lab.harness.virtual import qemu_command

_MODULES = ("virtio_pci", "9pnet_virtio", "9p", "crc32c_generic", "xfs", "loop")
_INIT = """\
#!/busybox sh
for module in {modules}; do /busybox insmod /$module.ko; done
/busybox mkdir /host
/busybox mount -t 9p -o ro,trans=virtio,cache=loose,msize=512000 host /host
for mount in proc:proc sysfs:sys cgroup2:sys/fs/cgroup devtmpfs:dev tmpfs:run; do
  /busybox mount -t ${{mount%:*}} none /host/${{mount#*:}}
done
/busybox chroot /host /bin/sh -c {command}
/busybox poweroff -f
"""


def run_pytest(folder: Path, *arguments: str, drivers: Sequence[str] = (), devices: Sequence[str] = ()) -> str:
    """Boot a machine without a network, run pytest there as root, and return the machine's console.

    Args:
        drivers: Further kernel modules to load.
        devices: Further devices, as QEMU names them.
    """
    kernel = rootfs.obtain(rootfs.KERNEL)
    qemu = rootfs.obtain(rootfs.EMULATOR["amd64"])
    modules = list(dict.fromkeys(name for module in (*_MODULES, *drivers) for name in _unpack(kernel, module, folder)))
    pytest = [sys.executable, "-B", "-m", "pytest", "-n0", "--noconftest", "-pno:cacheprovider", *arguments]
    command = f"cd {shlex.quote(str(Path.cwd()))}; PATH={host.PATH} TMPDIR=/run CI=true {shlex.join(pytest)}"
    (folder / "init").write_text(_INIT.format(modules=" ".join(modules), command=shlex.quote(command)))
    (folder / "init").chmod(0o755)
    busybox = shutil.copy(kernel / "usr/bin/busybox", folder)
    names = "\n".join(path.name for path in folder.iterdir()).encode()
    archive = subprocess.check_output([busybox, "cpio", "-o", "-H", "newc"], input=names, cwd=folder)
    (folder / "initrd").write_bytes(archive)
    options = ["-L", qemu / "usr/share/qemu", "-L", qemu / "usr/share/seabios", "-nodefaults", "-no-reboot"]
    options += ["-cpu", "Westmere,model=54", "-m", "1536", "-display", "none", "-serial", "stdio"]
    options += ["-kernel", next(kernel.glob("boot/vmlinuz-*")), "-initrd", folder / "initrd"]
    options += ["-append", "console=ttyS0 quiet panic=-1"]
    options += [word for device in devices for word in ("-device", device)]
    options += ["-virtfs", "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap"]
    return host.run([*qemu_command(qemu, "qemu-system-x86_64"), *options], stdin="", timeout=1200).stdout


def _unpack(kernel: Path, module: str, folder: Path) -> Iterator[str]:
    """Write a module and its dependencies to a folder, and yield their names in order, unless they are built in."""
    for packed in kernel.glob(f"usr/lib/modules/**/{module}.ko.xz"):
        content = lzma.decompress(packed.read_bytes())
        (folder / f"{module}.ko").write_bytes(content)
        for dependency in filter(None, re.findall(rb"\0depends=([\w,-]*)", content)[0].decode().split(",")):
            yield from _unpack(kernel, dependency, folder)
        yield module
