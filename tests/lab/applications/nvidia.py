"""NVIDIA's real device plugin and nvidia-ctk, and a stand-in for the driver, whose devices are /dev/zero."""

import re
import shutil
import subprocess
from pathlib import Path

from tests.lab.harness.workload import write_image
from tests.support import upstream

DRIVER = "580.1.2"
# As in the real images. Pods get nvidia-smi in the first directory of the plugin's PATH in which the machine has it.
_PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_DEVICES = ("nvidia0", "nvidiactl", "nvidia-uvm", "nvidia-uvm-tools")


def driver(root: Path) -> Path:
    """Write the files that the driver's packages and nvidia-container-toolkit-base would install. Return `root`."""
    libraries = root / "usr/lib/x86_64-linux-gnu"
    for folder in (libraries, root / "usr/bin", root / "usr/lib/tmpfiles.d"):
        folder.mkdir(parents=True)
    compiler = ["gcc", "-std=c23", f'-DVERSION="{DRIVER}"', str(Path(__file__).with_name("nvml.c"))]
    for name in ("libcuda.so", "libnvidia-ml.so"):
        library = libraries / f"{name}.{DRIVER}"
        subprocess.run([*compiler, "-shared", "-fPIC", f"-Wl,-soname,{name}.1", "-o", library], check=True)
        (libraries / f"{name}.1").symlink_to(library.name)
    subprocess.run([*compiler, "-DSMI", library, "-o", root / "usr/bin/nvidia-smi"], check=True)
    shutil.copy(upstream.nvidia_program("nvidia-toolkit", "nvidia-ctk"), root / "usr/bin/nvidia-ctk")
    devices = "".join(f"c /dev/{name} 0666 - - - 1:5\n" for name in _DEVICES)
    (root / "usr/lib/tmpfiles.d/nvidia.conf").write_text(devices)
    return root


def plugin_image(target: Path) -> None:
    """Write the image that the chart names. Like NVIDIA's, it has a C library, but no part of the driver."""
    program = upstream.nvidia_program("nvidia-plugin", "nvidia-device-plugin")
    files = {"usr/bin/nvidia-device-plugin": program, **_libraries_of(program)}
    name = f"nvcr.io/nvidia/k8s-device-plugin:{program.name.rpartition('-')[2]}"
    write_image(target, name, files, Env=[_PATH])


def workload_image(target: Path, name: str) -> None:
    """Write an image that has only a C library, and the directory for that library's cache."""
    files = {**_libraries_of(Path("/bin/true")), "etc/ld.so.conf": Path("/etc/ld.so.conf")}
    write_image(target, name, files, Env=[_PATH])


def _libraries_of(program: Path) -> dict[str, Path]:
    listing = subprocess.check_output(["ldd", program], text=True)
    return {path.lstrip("/"): Path(path).resolve() for path in re.findall(r"(/\S+) \(0x", listing)}
