"""Build stand-ins for the images of Kubernetes' conformance tests, which upstream defines in test/images."""

import shutil
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path

from tests.lab.harness import rootfs
from tests.lab.harness.workload import write_image
from tests.support import upstream

_Files = dict[str, Path]  # path in the image -> path on this host
_StandIns = dict[str, tuple[_Files, dict[str, object]]]
_PATH = "PATH=/usr/local/bin:/usr/sbin:/usr/bin:/bin"


def write_archives(references: Iterable[str], etcd: Path, folder: Path, *, only_agnhost: bool) -> Iterator[Path]:
    """Yield an archive for each image that has a stand-in. Each archive is deleted when the next one is requested.

    Args:
        references: The output of `e2e.test --list-images`. It includes images that no conformance test uses.
        etcd: The etcd binary.
        folder: A directory for temporary files.
        only_agnhost: Do not compile the programs of the other images.
    """
    stand_ins = _stand_ins(etcd, folder, only_agnhost)
    for reference in references:
        name = reference.rpartition("/")[2].partition(":")[0]
        if name in stand_ins:
            files, settings = stand_ins[name]
            archive = write_image(folder / "image.tar", reference, files, Env=[_PATH], **settings)
            yield archive
            archive.unlink()


def _stand_ins(etcd: Path, folder: Path, only_agnhost: bool) -> _StandIns:
    """Return the files and the configuration of each image, by name."""
    sources = upstream.kubernetes_sources() / "test/images"
    agnhost = upstream.kubernetes_program("k8s.io/kubernetes/test/images/agnhost")
    (folder / "agnhost-2").symlink_to("agnhost")
    debian = _contents(rootfs.obtain(rootfs.NETWORK_CLIENTS))
    debian |= {"agnhost": agnhost, "agnhost-2": folder / "agnhost-2"}
    debian |= {name: sources / "agnhost/porter" / name for name in ("localhost.crt", "localhost.key")}
    basic: _StandIns = {"agnhost": (debian, {"Entrypoint": ["/agnhost"], "Cmd": ["pause"]})}
    if only_agnhost:
        return basic

    nonewprivs = upstream.kubernetes_program("k8s.io/kubernetes/test/images/nonewprivs")
    api_server = upstream.kubernetes_program("k8s.io/sample-apiserver")
    static = rootfs.obtain(rootfs.STATIC_TOOLS) / "usr/bin"

    nautilus = {"agnhost": agnhost, **_contents(sources / "nautilus/html")}
    # A spec mounts this image as a volume, and recognizes it by the name of the distribution.
    (folder / "os-release").write_text('NAME="Stand-in for Alpine Linux"\n')
    kitten = {"etc/os-release": folder / "os-release", **_contents(sources / "kitten/html")}
    return {
        **basic,
        "busybox": (_busybox(static, folder), {"Cmd": ["sh"]}),
        "etcd": ({"usr/local/bin/etcd": _copy(etcd, folder, 0o755)}, {}),
        "glibc-dns-testing": (debian, {"Cmd": ["bash"]}),
        "kitten": (kitten, {}),
        "nautilus": (nautilus, {"Entrypoint": ["/agnhost"], "Cmd": ["test-webserver"]}),
        "nginx": (debian, {"Cmd": ["nginx", "-g", "daemon off;"]}),
        "nonewprivs": ({"nnp": _copy(nonewprivs, folder, 0o4755)}, {"Cmd": ["/nnp"]}),
        "pause": ({"pause": static / "catatonit"}, {"Entrypoint": ["/pause", "-P"], "User": "65535:65535"}),
        "sample-apiserver": ({"sample-apiserver": api_server}, {"Entrypoint": ["/sample-apiserver"]}),
    }


def _busybox(static: Path, folder: Path) -> _Files:
    link = folder / "applet"
    link.symlink_to("busybox")
    applets = subprocess.check_output([static / "busybox", "--list"], text=True).split()
    files = {f"bin/{applet}": link for applet in applets}
    files["bin/busybox"] = static / "busybox"
    # Specs expect `sh -c env` to print variables such as data-1, which the shell of Debian's BusyBox drops.
    # /bin/sh stays BusyBox, because another spec compares its error message.
    files["usr/local/bin/sh"] = static / "bash-static"
    return files


def _contents(folder: Path) -> _Files:
    return {path.name: path for path in sorted(folder.iterdir()) if path.name != "dev"}


def _copy(file: Path, folder: Path, mode: int) -> Path:
    copy = Path(shutil.copy(file, folder))
    copy.chmod(mode)
    return copy
