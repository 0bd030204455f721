"""Find other projects' charts and manifests, and build their Go programs for tests."""

import hashlib
import json
import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from nodebake.builder.sources.components import load_components
from nodebake.builder.sources.golang import COMPILER_FLAGS, find_go
from nodebake.builder.util.installation import PROJECT
from nodebake.builder.util.locks import locked
from tests.support.cache import TEST_CACHE
from tests.support.needs import unavailable
from tests.support.upstream_files import FILES, FOLDER

_ROOT = Path(__file__).parents[2]
_PROGRAMS = TEST_CACHE / "programs"
_KUBERNETES_MODULE = _ROOT / "recipes/nodebake/builder/sources/modules/kubernetes"
_BUILD = ["build", "-ldflags=-s -w"]
# name -> module, and its digest in the format of go.sum. The module's own go.sum pins its dependencies.
_MODULES = {
    "cert-manager": ("github.com/cert-manager/cert-manager@v1.11.5", "K2LurvwIE4hIhODQZnkOW6ljYe3lVMAliS/to+gI05o="),
    "cloudnative-pg-1.30.2": (
        "github.com/cloudnative-pg/cloudnative-pg@v1.30.2",
        "l/7my8Oz98KxP/lXd0RHSfXLhaQH0avJeKiMIK151iM=",
    ),
    "cloudnative-pg-1.31.0": (
        "github.com/cloudnative-pg/cloudnative-pg@v1.31.0",
        "d5aFyYKl+64qkij7MYSU1JyWTGMMjjlQOY3rsaH+Wd4=",
    ),
    "kube-router": ("github.com/cloudnativelabs/kube-router/v2@v2.1.0", "xWsptKtmZ44L+NjwFKoFAFlVdxCz8fka9A/eYJe95Ok="),
    "migrate": ("github.com/golang-migrate/migrate/v4@v4.20.1", "2N/ToVTKrKl58ynBpgeVJ4In7VcLCjWTZtm4eP1LxhU="),
    "multus": ("gopkg.in/k8snetworkplumbingwg/multus-cni.v4@v4.3.0", "kPiUUo48VIwd2oIHydo2kkvHkrnJ+E6Pz+KWziqkpFg="),
    "nvidia-plugin": ("github.com/NVIDIA/k8s-device-plugin@v0.20.2", "SxyzZC1uqGtYB1ndG8/yNSVp4LWV4emVFgmn8q7WYj0="),
    "nvidia-toolkit": (
        "github.com/NVIDIA/nvidia-container-toolkit@v1.20.2",
        "ndvx+2v4c8HmRf8A5aONf1+sE32jNDZ7qnIaBEAN5i8=",
    ),
    "podinfo": (
        "github.com/stefanprodan/podinfo@v1.8.1-0.20250910200901-e86405a8674e",  # release 6.9.2
        "ikpMMm5HbQT/1DehrPM+Lpwk3WAw/1Hg540eR+jsXus=",
    ),
    "flux": ("github.com/fluxcd/source-controller@v1.9.0", "5msg2yyjVYDULZos+2ve8MZzcSqTpusiXmrOeBhc9yY="),
    "flux-api": ("github.com/fluxcd/source-controller/api@v1.9.0", "kO5elmtCk227YKAfpTY+8Q6rgozOYmeyRRskGZBEbbo="),
    "prometheus-operator": (
        "github.com/prometheus-operator/prometheus-operator@v0.93.0",
        "AohlYJT+En8TmNpAcEUJ3GsaJTAqfEBwHmGTVpRm/Io=",
    ),
}
# Nested modules of prometheus-operator -> digest. Its go.mod replaces them with folders that the module lacks.
_NESTED_MODULES = {
    "pkg/apis/monitoring": "ZIouJCjC8R/XHxzGpOw+/czH9pVzg6wteYhLjJ80XGQ=",
    "pkg/client": "PhWdtSu3FcxnFdKs5dDZcP46KMECEakbU84pYyaCfr4=",
}

KUBERNETES_1_34 = PROJECT / "build/tests/kubernetes-1.34/bin"


def file(name: str) -> Path:
    """Return a downloaded chart or manifest. Skip the test if the file is missing."""
    assert name in FILES, f"add the origin of {name} to upstream_files.py"
    path = FOLDER / name
    if not path.is_file():
        pytest.skip(f"cannot find {path}: run .venv/bin/python -m tests.support.upstream_files")
    return path


def helm() -> Path:
    """Return a Helm 4 from PATH. Nodebake's own would have to be compiled first."""
    if (program := shutil.which("helm")) is None:
        unavailable("helm not found: install it, for example as conda-forge's package kubernetes-helm")
    return Path(program)


def rendered(release: str, chart: str, *options: str) -> str:
    """Return the output of `helm template` for a downloaded chart."""
    path = file(chart)
    return subprocess.check_output([helm(), "template", release, path, *options], text=True)


def _sources(name: str) -> Path:
    """Return the read-only folder with a project's sources. The first call downloads them."""
    path, digest = _MODULES[name]
    module = json.loads(_go(_ROOT, "mod", "download", "-json", path))
    assert module["Sum"] == f"h1:{digest}", f"{path} is not as pinned: {module['Sum']}"
    return Path(module["Dir"])


def program(name: str, command: str, *options: str) -> Path:
    """Return the program cmd/COMMAND of a project. The first call builds it, with these options for `go build`."""
    version = _MODULES[name][0].rpartition("@")[2]
    return _build(f"{command}-{version}", _sources(name), f"./cmd/{command}", *_BUILD, *options)


def nvidia_program(name: str, command: str) -> Path:
    """Like program(), but with the C compiler. The program finds the driver's functions only when it calls them."""
    version = _MODULES[name][0].rpartition("@")[2]
    flags = "-ldflags=-s -w -extldflags=-Wl,--export-dynamic,--unresolved-symbols=ignore-in-object-files,-z,lazy"
    return _build(f"{command}-{version}", _sources(name), f"./cmd/{command}", "build", flags, uses_c=True)


def nvidia_chart() -> Path:
    """Return the read-only folder with the chart of NVIDIA's device plugin."""
    return _sources("nvidia-plugin") / "deployments/helm/nvidia-device-plugin"


def source_controller() -> tuple[Path, Path]:
    """Return Flux's source-controller, and the folder with its resource definitions. The first call builds it."""
    sources = _sources("flux")
    with tempfile.TemporaryDirectory() as temporary:
        module = shutil.copytree(sources, Path(temporary) / "module")
        module.chmod(0o755)
        shutil.copytree(_sources("flux-api"), module / "api")  # go.mod expects it here, but it is a module of its own
        return _build(sources.name, module, ".", *_BUILD), sources / "config/crd/bases"


def prometheus_operator() -> tuple[Path, Path]:
    """Return the program of prometheus-operator, and the folder with its manifests. The first call builds it."""
    sources = _sources("prometheus-operator")
    module, version = _MODULES["prometheus-operator"][0].split("@")
    with tempfile.TemporaryDirectory() as folder:
        sums = "".join(f"{module}/{path} {version} h1:{digest}\n" for path, digest in _NESTED_MODULES.items())
        Path(folder, "go.sum").write_text((sources / "go.sum").read_text() + sums)
        Path(folder, "go.mod").write_text(re.sub(r".* => \./.*", "", (sources / "go.mod").read_text()))
        command = [*_BUILD, "-mod=mod", f"-modfile={folder}/go.mod"]
        return _build(f"prometheus-operator-{version}", sources, "./cmd/operator", *command), sources / "example"


def cloudnative_pg(version: str) -> Path:
    """Return the program of CloudNativePG. The first call builds it.

    All versions get the libraries of the newest one, so that Go compiles Kubernetes' client only once.
    """
    libraries = f"-modfile={_sources('cloudnative-pg-1.31.0')}/go.mod"
    name = f"cloudnative-pg-{version}"
    return _build(name, _sources(name), "./cmd/manager", *_BUILD, libraries)


def kubernetes_sources() -> Path:
    """Return the read-only folder with the sources of the pinned Kubernetes."""
    return Path(json.loads(_go(_KUBERNETES_MODULE, "mod", "download", "-json", "k8s.io/kubernetes"))["Dir"])


def kubernetes_program(package: str, *, tests: bool = False) -> Path:
    """Return a program of the pinned Kubernetes or of a module that it requires. The first call builds it.

    Args:
        package: The import path.
        tests: Build the package's test binary.
    """
    component = load_components()["kubernetes"]
    kubernetes = component.modules
    assert kubernetes is not None
    tags = ",".join(kubernetes.tags)  # with other tags, Go cannot reuse the packages that it compiled for Kubernetes
    command = _BUILD
    if tests:  # they choose the rules of Pod Security by their own version
        major, minor, _ = component.version.removeprefix("v").split(".")
        stamp = " ".join(f"-X {name}={value}" for name, value in kubernetes.stamp.items())
        stamp = stamp.format(version=component.version, major=major, minor=minor)
        command = ["test", "-c", "-vet=off", f"-ldflags=-s -w {stamp}"]
    with tempfile.TemporaryDirectory() as temporary:
        module = shutil.copytree(_KUBERNETES_MODULE, Path(temporary) / "module")
        digest = hashlib.sha256((module / "go.sum").read_bytes()).hexdigest()
        return _build(f"{Path(package).name}-{digest[:12]}", module, package, *command, "-mod=mod", f"-tags={tags}")


def _build(name: str, module: Path, package: str, *command: str, uses_c: bool = False) -> Path:
    target = _PROGRAMS / name
    partial = _PROGRAMS / f"{name}.part"
    with locked(_PROGRAMS / f"{name}.lock"):
        if not target.exists():
            _go(module, *command, *COMPILER_FLAGS, "-buildvcs=false", f"-o={partial}", package, uses_c=uses_c)
            partial.rename(target)
    return target


def _go(folder: Path, *arguments: str, uses_c: bool = False) -> bytes:
    environment = {**os.environ, "CGO_ENABLED": str(int(uses_c)), "GOGC": "400"}  # GOGC: more memory, less time
    return subprocess.check_output([find_go().program, *arguments], cwd=folder, env=environment)
