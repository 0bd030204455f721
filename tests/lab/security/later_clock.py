"""A container that can boot on a later day, although it shares the host's clock.

Programs in C and Python get the date from later_clock.c. Go programs ignore preloaded libraries, so the machine runs
copies in which one constant of time.Now() is larger. Pods and the times of files keep the host's clock.
"""

import base64
import subprocess
from pathlib import Path

from nodebake.builder.lab.host import Argument
from nodebake.protocol import paths
from tests.lab.harness.container import Container

_CAP_SYS_TIME = 25
_PATCH = f"""
import subprocess, sys
from pathlib import Path

# `unixToInternal - minWall` in Go's time.go: the seconds from 1885 to 1970
old, new = ((2682288000 + offset).to_bytes(4, "little") for offset in (0, int(sys.argv[1])))
names = ("kube-*", "kubelet", "etcd", "containerd", "containerd-shim-*", "flanneld", "netpol")
for program in {{path.resolve() for name in names for path in Path("{paths.PROGRAMS}").glob(name)}}:
    content = program.read_bytes()
    assert content.count(old) == 1, program
    copy = Path(f"/var/lib/later-{{program.name}}")
    copy.write_bytes(content.replace(old, new))
    copy.chmod(0o755)
    subprocess.run(["mount", "--bind", copy, program], check=True)
"""
_UNIT = """\
[Unit]
DefaultDependencies=no
After=local-fs.target
Before=sysinit.target

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/usr/bin/python3 /usr/local/lib/later-clock.py {offset_s}

[Install]
RequiredBy=sysinit.target
"""


class ShippedContainer(Container):
    """A container without the right to set the clock, so that no time service can pass a later date on to the host."""

    def _nspawn(self, namespace: str) -> list[Argument]:
        return [*super()._nspawn(namespace), "--drop-capability=CAP_SYS_TIME"]

    def cut_power_until(self, day: int) -> None:
        """Cut the power. At the next boot, the machine's clock is this many days ahead of the host's."""
        capabilities = int(self.run("grep CapBnd /proc/1/status").stdout.split()[1], 16)
        assert not capabilities >> _CAP_SYS_TIME & 1
        offset_s = day * 24 * 3600
        library = self._folder / f"later-clock-{day}.so"
        source = Path(__file__).with_suffix(".c")
        subprocess.run(
            ["gcc", "-std=c23", "-shared", "-fPIC", f"-DOFFSET={offset_s}", "-o", library, source], check=True
        )
        self.run(f"base64 -d >/usr/local/lib/{library.name}", stdin=base64.b64encode(library.read_bytes()).decode())
        self.write("/usr/local/lib/later-clock.py", _PATCH)
        self.write("/etc/systemd/system/later-clock.service", _UNIT.format(offset_s=offset_s))
        self.run("systemctl enable --no-reload later-clock.service")
        self.crash()
        self.write("/etc/ld.so.preload", f"/usr/local/lib/{library.name}\n")
