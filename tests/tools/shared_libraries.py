"""Give components the versions of Kubernetes' Go libraries, so that a build compiles each library once."""

import re
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path

from nodebake.builder.model.versions import numbers
from nodebake.builder.sources.binaries import MODULES
from nodebake.builder.sources.golang import find_go

# Component -> the modules that keep the component's own version
SHARING = {
    "coredns": (),
    "cri-tools": ("k8s.io/cri-api", "k8s.io/cri-client"),
    "kube-network-policies": (
        "github.com/opencontainers/runtime-spec",  # it does not compile with a later one
        "github.com/mdlayher/netlink",  # these are small, and handle the packets
        "github.com/mdlayher/socket",
        "github.com/vishvananda/netlink",
    ),
    "local-path-provisioner": (),
    "metrics-server": (),
}
# The only module that is lowered if a component has a newer version. All of client-go depends on this interface.
LOGGING = "github.com/go-logr/logr"


def versions(go_mod: Path) -> dict[str, str]:
    """Return the version of each module of a go.mod, after its replacements."""
    pattern = r"^(?:require |replace |\t)(\S+) (?:=> \S+ )?(v\S+)(?: // indirect)?$"
    return dict(re.findall(pattern, go_mod.read_text(), re.MULTILINE))


def missing_edits(name: str, go_mod: Path) -> list[str]:
    """Return the options of `go mod edit` that make a component's go.mod follow Kubernetes."""
    kubernetes = versions(MODULES / "kubernetes/go.mod")
    edits = []
    for module, version in versions(go_mod).items():
        wanted = kubernetes.get(module, version)
        if numbers(version) < numbers(wanted) and module not in SHARING[name]:
            edits += [f"-dropexclude={module}@{wanted}", f"-require={module}@{wanted}"]
        elif module == LOGGING and version != wanted:
            edits += [f"-exclude={module}@{version}", f"-require={module}@{wanted}"]
    return edits


def aligned_files(name: str) -> Mapping[Path, str]:
    """Return a component's new go.mod and go.sum, or nothing if they need no change."""
    files = [MODULES / name / "go.mod", MODULES / name / "go.sum"]
    if name not in SHARING or not missing_edits(name, files[0]):
        return {}
    kept = [f"-replace={module}={module}@{versions(files[0])[module]}" for module in SHARING[name]]
    with tempfile.TemporaryDirectory() as folder:
        for file in files:
            Path(folder, file.name).write_text(file.read_text())
        while edits := missing_edits(name, Path(folder, "go.mod")):  # a newer library may need further ones
            # `go mod tidy` would download what the libraries' own tests need, which a proxy may lack.
            for arguments in (["mod", "edit", *kept, *edits], ["list", "-mod=mod", "-deps", "tool"]):
                subprocess.run([find_go().program, *arguments], cwd=folder, check=True, stdout=subprocess.DEVNULL)
        return {file: Path(folder, file.name).read_text() for file in files}
