"""Download the charts and manifests of other projects that tests read: python -m tests.support.upstream_files

The files have their projects' licences, so they are not in Git. Existing files are kept.
"""

import gzip
import hashlib
import io
import os
import sys
import tarfile
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import requests

from nodebake.builder.util import atomic

FOLDER = Path(os.environ.get("NODEBAKE_UPSTREAM") or Path(__file__).parents[2] / "build/tests/upstream").resolve()


class Source(NamedTuple):
    """The origin of a file.

    Attributes:
        sha256: For a chart, the digest in its repository's index.yaml. None if no digest has been recorded yet.
        directory: The only directory to keep from a source archive. `sha256` then covers the result of repack().
    """

    url: str
    sha256: str | None
    directory: str = ""


FILES = {
    "charts/cert-manager-v1.11.5.tgz": Source("https://charts.jetstack.io/charts/cert-manager-v1.11.5.tgz", None),
    "charts/cloudnative-pg-0.29.2.tgz": Source(
        "https://github.com/cloudnative-pg/charts/releases/download/cloudnative-pg-v0.29.2/cloudnative-pg-0.29.2.tgz",
        None,
    ),
    "charts/cloudnative-pg-0.30.0.tgz": Source(
        "https://github.com/cloudnative-pg/charts/releases/download/cloudnative-pg-v0.30.0/cloudnative-pg-0.30.0.tgz",
        None,
    ),
    "charts/gpu-operator-26.7.0.tgz": Source(
        "https://nvidia.github.io/gpu-operator/stable/gpu-operator-v26.7.0.tgz",
        "bf6b04c16ff7cbc05720ea4b94187217316f9d869d445cfbde4fe0dffabe2557",
    ),
    "charts/kube-prometheus-stack-88.5.3.tgz": Source(
        "https://github.com/prometheus-community/helm-charts/releases/download/"
        "kube-prometheus-stack-88.5.3/kube-prometheus-stack-88.5.3.tgz",
        None,
    ),
    "charts/longhorn-1.6.0.tgz": Source(
        "https://github.com/longhorn/charts/releases/download/longhorn-1.6.0/longhorn-1.6.0.tgz",
        "1662862eadf419d27ef27de4d2cd2fbf53e7f06b7f4f9d953816073448f44c33",
    ),
    "charts/metallb-0.16.1.tgz": Source(
        "https://github.com/metallb/metallb/releases/download/metallb-chart-0.16.1/metallb-0.16.1.tgz",
        "fb06bb584fcb7856f15733b2a6a2aff5b61b5c350687e341c163ae24a5938adc",
    ),
    "charts/podinfo-6.9.1.tgz": Source(
        "https://stefanprodan.github.io/podinfo/podinfo-6.9.1.tgz",
        "6d082dc0d4e90fbb525c0c1fc8a52d5279581750b8888688b07ce00f96d947e8",
    ),
    "charts/podinfo-6.9.2.tgz": Source(
        "https://stefanprodan.github.io/podinfo/podinfo-6.9.2.tgz",
        "a25decb773b5c2854113cc69111d3afa3850319c4c67b9728e7b767aca0a0d51",
    ),
    "charts/rook-ceph-1.20.6.tgz": Source("https://charts.rook.io/release/rook-ceph-v1.20.6.tgz", None),
    "charts/tigera-operator-v3.31.7.tgz": Source(
        "https://github.com/projectcalico/calico/releases/download/v3.31.7/tigera-operator-v3.31.7.tgz", None
    ),
    "manifests/calico-v3.31.7.yaml": Source(
        "https://raw.githubusercontent.com/projectcalico/calico/v3.31.7/manifests/calico.yaml",
        "d6d8a489a4ed8e5b8efd8b339047b496ca657b55ee2e3618e791507b0a853e8d",
    ),
    "manifests/kube-prometheus-v0.18.0.tar.gz": Source(
        "https://github.com/prometheus-operator/kube-prometheus/archive/refs/tags/v0.18.0.tar.gz",
        "5c152f92fed204648dfb3852b20643a357506d0281f1fbbca24fb118a0529b54",
        directory="manifests",
    ),
    "manifests/kube-router-v2.1.0-all-features.yaml": Source(
        "https://raw.githubusercontent.com/cloudnativelabs/kube-router/v2.1.0/"
        "daemonset/generic-kuberouter-all-features.yaml",
        "0de44076918aa575a722dc91fc78c9367d850b3f3e2599ff3d1c8bf8b0ca6640",
    ),
    "manifests/multus-v4.3.0.yaml": Source(
        "https://raw.githubusercontent.com/k8snetworkplumbingwg/multus-cni/v4.3.0/deployments/multus-daemonset.yml",
        "290c502f3923864392f0bd7dd5f03e23262565853100c0ebfd7b35cc79ec565a",
    ),
}


def download_missing(files: Mapping[str, Source], folder: Path) -> int:
    """Download the files that a folder lacks, and return the exit code. One failure does not stop the other files."""
    exit_code = 0
    for name, source in files.items():
        target = folder / name
        if target.exists():
            continue
        try:
            target.parent.mkdir(parents=True, exist_ok=True)
            atomic.write(target, _download(source), mode=0o644)
            print(f"downloaded {target}")
        except (OSError, ValueError, tarfile.TarError) as error:
            print(f"cannot download {source.url}: {error}\n  -> check the network, and try again", file=sys.stderr)
            exit_code = 1
    return exit_code


def _download(source: Source) -> bytes:
    response = requests.get(source.url, timeout=60)
    response.raise_for_status()
    content = repack(response.content, source.directory) if source.directory else response.content
    digest = hashlib.sha256(content).hexdigest()
    if source.sha256 is None:
        print(f"warning: {source.url} is not pinned. Record {digest} in {__file__}", file=sys.stderr)
    elif digest != source.sha256:
        raise ValueError(f"its SHA-256 is {digest}, not {source.sha256}")
    return gzip.compress(content) if source.directory else content


def repack(archive: bytes, directory: str) -> bytes:
    """Return one directory of a source archive as a reproducible tar file. GitHub's own bytes may change."""
    result = io.BytesIO()
    with tarfile.open(fileobj=io.BytesIO(archive)) as source, tarfile.open(fileobj=result, mode="w") as target:
        for member in sorted(source, key=lambda member: member.name):
            entry = tarfile.TarInfo(member.name.partition("/")[2])
            entry.size = member.size
            if member.isfile() and entry.name.startswith(f"{directory}/"):
                target.addfile(entry, source.extractfile(member))
    return result.getvalue()


if __name__ == "__main__":
    sys.exit(download_missing(FILES, FOLDER))
