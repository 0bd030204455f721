"""Compile the binaries that upstream's releases link dynamically, with upstream's tags and flags.

Sources: hack/lib/golang.sh and build/build-image of Kubernetes 1.37, and Makefile and Makefile.linux of containerd 2.3.
"""

import hashlib
import tempfile
from dataclasses import dataclass
from pathlib import Path

from nodebake.builder.sources.binaries import MODULES
from nodebake.builder.sources.components import load_components
from nodebake.builder.sources.golang import COMPILER_FLAGS, Build, Toolchain, find_c_compiler, find_go, go_build
from nodebake.builder.util.locks import locked
from tests.support.cache import TEST_CACHE

# Upstream links the kubelet on Debian 11, whose glibc 2.31 still has these as separate libraries.
OLD_LIBRARIES = ("libdl.so.2", "libpthread.so.0", "libresolv.so.2")


@dataclass(frozen=True)
class _DynamicBuild(Build):
    mode: str

    def flags(self, toolchain: Toolchain) -> list[str]:
        return [*COMPILER_FLAGS, f"-buildmode={self.mode}", "-tags", ",".join(self.tags), "-ldflags", self.ldflags]


def obtain() -> dict[str, Path]:
    """Return name -> file for the kubelet, containerd and ctr. The first call compiles them."""
    libraries = ",".join(f"-l:{name}" for name in OLD_LIBRARIES)
    linking = f"-linkmode=external -extldflags=-Wl,--no-as-needed,{libraries}"
    kubelet = _compile("kubernetes", ["kubelet"], ["selinux", "notest", "grpcnotrace"], "default", linking)
    return kubelet | _compile("containerd", ["containerd", "ctr"], ["urfave_cli_no_docs"], "pie")


def _compile(name: str, files: list[str], tags: list[str], mode: str, *ldflags: str) -> dict[str, Path]:
    component = load_components()[name]
    assert component.modules
    packages = [component.modules.packages[file] for file in files]
    stamps = [f"-X {variable}={component.fill(value)}" for variable, value in component.modules.stamp.items()]
    build = _DynamicBuild(MODULES / name, packages, tags, " ".join(["-s", "-w", *ldflags, *stamps]), mode)
    toolchain = Toolchain(find_go(), "amd64", find_c_compiler("amd64"))
    inputs = repr((packages, build.flags(toolchain), (build.module / "go.sum").read_text()))
    folder = TEST_CACHE / "dynamic" / f"{name}-{hashlib.sha256(inputs.encode()).hexdigest()[:12]}"
    folder.parent.mkdir(parents=True, exist_ok=True)
    with locked(folder.with_suffix(".lock")), tempfile.TemporaryDirectory(dir=folder.parent) as scratch:
        if not folder.exists():
            go_build(build, toolchain, Path(scratch), lambda: None, title=name).rename(folder)
    return {file: folder / file for file in files}
