"""Trivy and Grype find planted advisories in the bills of materials of a real build."""

import json
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
from packageurl import PackageURL

from nodebake.builder.artifacts import sbom
from nodebake.builder.model.files import File, Origin
from nodebake.builder.sources.records import read_fetched
from tests.conftest import Project
from tests.support.dependencies import scanners
from tests.support.dependencies.scanners import Advisory, Findings
from tests.support.needs import unavailable
from tests.support.upstream import KUBERNETES_1_34

Scanner = Callable[[Path, Sequence[Advisory], Path], Findings]
pytestmark = [pytest.mark.long, pytest.mark.parametrize("scan", [scanners.trivy, scanners.grype])]


def test_advisories_for_the_kernel_and_libraries_are_found_until_fixed(
    scan: Scanner, baked: Project, tmp_path: Path
) -> None:
    folder = baked.root / "build/ha/os"
    debs = {deb.origin.component: deb for deb in read_fetched(folder / "amd64.json")}
    kernel = max((name for name in debs if name.startswith("linux-image-")), key=len)
    # zlib has an epoch. bsdutils has an epoch that its source lacks.
    sources = {kernel: "linux", "libssl3t64": "openssl", "libc6": "glibc", "zlib1g": "zlib", "bsdutils": "util-linux"}
    expected = set()
    fixed = set()
    for name, source in sources.items():
        field = "${Version}" if name == kernel else "${source:Version}"
        version = subprocess.check_output(["dpkg-deb", "--show", "--showformat", field, debs[name].path], text=True)
        expected.add((Advisory("deb", source, f"{version}+security1"), name))
        fixed.add((Advisory("deb", source, version), name))
    expected.add((Advisory("deb", "grub2", "99"), "grub-efi-amd64-signed"))
    expected.add((Advisory("deb", "golang-go.crypto", "1:99"), "golang-go.crypto"))  # is linked into age
    findings = scan(folder / "amd64.cdx.json", [advisory for advisory, _ in sorted(expected | fixed)], tmp_path)
    assert findings & (expected | fixed) == expected


def test_no_package_and_no_module_is_skipped(scan: Scanner, baked: Project, tmp_path: Path) -> None:
    documents = sorted(baked.root.glob("build/ha/*/*.cdx.json"))
    assert len(documents) == 3
    for document in documents:
        expected = {(Advisory("deb", "openssl", "99:0"), "libssl3t64")}
        if document.parent.name == "payloads":
            expected.add((Advisory("deb", "busybox", "99:0"), "busybox-static"))  # is in an image
            expected.add((Advisory("go-module", "k8s.io/kubernetes", "999.0.0"), "k8s.io/kubernetes"))
        for component in json.loads(document.read_text())["components"]:
            if component["type"] != "library":
                continue
            url = PackageURL.from_string(component["purl"]).to_dict()
            if url["type"] == "deb":
                advisory = Advisory("deb", url["qualifiers"]["upstream"].partition("@")[0], "99:0")
            else:
                advisory = Advisory("go-module", component["name"], "999.0.0")
            expected.add((advisory, component["name"]))
        home = tmp_path / document.name
        home.mkdir()
        assert scan(document, sorted({advisory for advisory, _ in expected}), home) == expected


def test_a_release_without_module_versions_is_scanned(scan: Scanner, tmp_path: Path) -> None:
    """conda-forge builds Kubernetes in a checkout, as upstream does. Its own modules have no version there."""
    program = KUBERNETES_1_34 / "kubelet"
    if not program.exists():
        unavailable(f"{program} not found: install conda-forge's package kubernetes-server=1.34 there")
    file = File("/bin/kubelet", source=program, sha256="0" * 64, origin=Origin("kubernetes", "v1.34.1", "release"))
    document = tmp_path / "release.cdx.json"
    document.write_bytes(sbom.payload("amd64", [file], {}, [], []).as_json("release"))
    affected = [Advisory("go-module", "k8s.io/kubernetes", "1.34.2"), Advisory("go-module", "k8s.io/api", "0.34.2")]
    fixed = [Advisory("go-module", "k8s.io/kubernetes", "1.34.1"), Advisory("go-module", "k8s.io/api", "0.34.1")]
    assert scan(document, affected + fixed, tmp_path) == {(advisory, advisory.package) for advisory in affected}
    licenses = {entry["name"]: entry.get("licenses") for entry in json.loads(document.read_text())["components"]}
    assert licenses["kubelet"] == [{"license": {"id": "Apache-2.0"}}]
    assert licenses["golang.org/x/net"] == [{"license": {"id": "BSD-3-Clause"}}]
