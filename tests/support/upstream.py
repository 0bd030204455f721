"""Find other projects' charts and manifests, and build their Go programs for tests."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from nodebake.builder.sources.components import load_components
from nodebake.builder.sources.golang import COMPILER_FLAGS, find_go
from nodebake.builder.util.installation import PROJECT
from nodebake.builder.util.locks import locked
from tests.support.needs import unavailable

_ROOT = Path(__file__).parents[2]
_PROGRAMS = _ROOT / "build" / "tests" / "programs"
# name -> module, and its digest in the format of go.sum. The module's own go.sum pins its dependencies.
_MODULES = {
    "cert-manager": ("github.com/cert-manager/cert-manager@v1.11.5", "K2LurvwIE4hIhODQZnkOW6ljYe3lVMAliS/to+gI05o="),
    "kube-router": ("github.com/cloudnativelabs/kube-router/v2@v2.1.0", "xWsptKtmZ44L+NjwFKoFAFlVdxCz8fka9A/eYJe95Ok="),
    "multus": ("gopkg.in/k8snetworkplumbingwg/multus-cni.v4@v4.3.0", "kPiUUo48VIwd2oIHydo2kkvHkrnJ+E6Pz+KWziqkpFg="),
    "podinfo": (
        "github.com/stefanprodan/podinfo@v1.8.1-0.20250910200901-e86405a8674e",  # release 6.9.2
        "ikpMMm5HbQT/1DehrPM+Lpwk3WAw/1Hg540eR+jsXus=",
    ),
}
# Path below $NODEBAKE_UPSTREAM -> origin on GitHub. The files have their projects' licences, so they are not in Git.
_FILES = {
    "charts/podinfo-6.9.1.tgz": "the chart of stefanprodan/podinfo, release 6.9.1",
    "charts/kube-prometheus-stack-88.5.3.tgz": "that chart of prometheus-community/helm-charts, without Grafana",
    "charts/podinfo-6.9.2.tgz": "the chart of stefanprodan/podinfo, release 6.9.2",
    "charts/cert-manager-v1.11.5.tgz": "the chart of cert-manager/cert-manager, release v1.11.5",
    "charts/gpu-operator-26.7.0.tgz": "the chart of NVIDIA/gpu-operator, release v26.7.0",
    "charts/metallb-0.16.1.tgz": "the chart of metallb/metallb, release v0.16.1",
    "charts/rook-ceph-1.20.6.tgz": "the chart rook-ceph of rook/rook, release v1.20.6",
    "charts/longhorn-1.6.0.tgz": "the chart of longhorn/charts, release 1.6.0",
    "charts/tigera-operator-v3.31.7.tgz": "the chart tigera-operator of projectcalico/calico, release v3.31.7",
    "manifests/calico-v3.31.7.yaml": "manifests/calico.yaml of projectcalico/calico, v3.31.7",
    "manifests/kube-router-v2.1.0-all-features.yaml": (
        "daemonset/generic-kuberouter-all-features.yaml of cloudnativelabs/kube-router, v2.1.0"
    ),
    "manifests/multus-v4.3.0.yaml": "deployments/multus-daemonset.yml of k8snetworkplumbingwg/multus-cni, v4.3.0",
    "manifests/kube-prometheus-v0.18.0.tar.gz": "the folder manifests of prometheus-operator/kube-prometheus, v0.18.0",
}

KUBERNETES_1_34 = PROJECT / "build/tests/kubernetes-1.34/bin"


def file(name: str) -> Path:
    """Return a file of the folder $NODEBAKE_UPSTREAM. Skip the test if the file is missing."""
    assert name in _FILES, f"add the origin of {name} to _FILES"
    folder = os.environ.get("NODEBAKE_UPSTREAM")
    if not folder or not Path(folder, name).is_file():
        origins = "; ".join(f"{path} ({origin})" for path, origin in _FILES.items())
        pytest.skip(f"cannot find {name}: set NODEBAKE_UPSTREAM to a folder with these files from GitHub: {origins}")
    return Path(folder, name)


def helm() -> Path:
    """Return a Helm 4 from PATH. Nodebake's own would have to be compiled first."""
    if (program := shutil.which("helm")) is None:
        unavailable("helm not found: install it, for example as conda-forge's package kubernetes-helm")
    return Path(program)


def rendered(release: str, chart: str, *options: str) -> str:
    """Return the output of `helm template` for a chart of the folder $NODEBAKE_UPSTREAM."""
    path = file(chart)
    return subprocess.check_output([helm(), "template", release, path, *options], text=True)


def _sources(name: str) -> Path:
    """Return the read-only folder with a project's sources. The first call downloads them."""
    path, digest = _MODULES[name]
    module = json.loads(_go(_ROOT, "mod", "download", "-json", path))
    assert module["Sum"] == f"h1:{digest}", f"{path} is not as pinned: {module['Sum']}"
    return Path(module["Dir"])


def program(name: str, command: str) -> Path:
    """Return the program cmd/COMMAND of a project. The first call builds it."""
    return _build(f"{command}-{_MODULES[name][0].rpartition('@')[2]}", _sources(name), f"./cmd/{command}")


def kubernetes_program(main: Path) -> Path:
    """Return the program of one Go file that imports packages of the pinned Kubernetes. The first call builds it."""
    kubernetes = load_components()["kubernetes"].modules
    assert kubernetes is not None
    tags = ",".join(kubernetes.tags)  # with other tags, Go cannot reuse the packages that it compiled for Kubernetes
    with tempfile.TemporaryDirectory() as temporary:
        module = shutil.copytree(
            _ROOT / "recipes/nodebake/builder/sources/modules/kubernetes", Path(temporary) / "module"
        )
        shutil.copy(main, module)
        digest = hashlib.sha256(main.read_bytes() + (module / "go.sum").read_bytes()).hexdigest()
        return _build(f"{main.stem}-{digest[:12]}", module, "-mod=mod", f"-tags={tags}", ".")


def _build(name: str, module: Path, *arguments: str) -> Path:
    target = _PROGRAMS / name
    partial = _PROGRAMS / f"{name}.part"
    with locked(_PROGRAMS / f"{name}.lock"):
        if not target.exists():
            _go(module, "build", *COMPILER_FLAGS, "-buildvcs=false", "-ldflags=-s -w", f"-o={partial}", *arguments)
            partial.rename(target)
    return target


def _go(folder: Path, *arguments: str) -> bytes:
    environment = {**os.environ, "CGO_ENABLED": "0", "GOGC": "400"}  # GOGC: more memory, less time
    return subprocess.check_output([find_go().program, *arguments], cwd=folder, env=environment)
