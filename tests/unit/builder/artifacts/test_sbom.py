"""The bill of materials satisfies CycloneDX's schema, and describes each fetched file."""

import json
import re
import subprocess
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator
from packageurl import PackageURL

from nodebake.builder.artifacts import node as nodes
from nodebake.builder.artifacts import sbom
from nodebake.builder.artifacts.payload import NOT_BUILT, read_record
from nodebake.builder.formats import gobuildinfo
from nodebake.builder.model.files import Fetched, File, Origin
from nodebake.builder.sources.components import load_components
from nodebake.builder.sources.debian.metadata import Package, SourcePackage
from nodebake.builder.sources.golang import find_go
from tests.conftest import Project
from tests.support import samples
from tests.support.builder import artifacts
from tests.support.images.image_archives import oci

BUILT = "modules (go1.26.8)"
RELEASED = "release"
DEB = Package(
    Fetched("a_1%3a2.0-1+deb13u5_all.deb", Path("x"), "0" * 64, 1, Origin("a", "1:2.0-1+deb13u5", "debian")),
    arch="all",
    source=SourcePackage("b", "2.0-1"),
    embedded=(),
    licenses=("MIT", "public-domain"),
)
DEB_URL = "pkg:deb/debian/a@1:2.0-1%2Bdeb13u5?arch=all&distro=debian-13&upstream=b%402.0-1"
URL = re.compile(r"([!#$&-;=?-Z\[\]_a-z~]|%[0-9A-Fa-f]{2})+")  # the characters that RFC 3986 allows


def parsed(document: bytes) -> dict[str, Any]:
    """Parse a document, and check it with CycloneDX's schema and with the library for package URLs."""
    errors = JsonStrictValidator(SchemaVersion.V1_6).validate_str(document.decode())
    assert errors is None, errors
    content: dict[str, Any] = json.loads(document)
    refs = [component["bom-ref"] for component in content["components"]]
    assert len(set(refs)) == len(refs)
    assert {entry["ref"] for entry in content["dependencies"]} == {*refs, content["metadata"]["component"]["bom-ref"]}
    for component in content["components"]:
        url = component.get("purl", "pkg:generic/nodebake")
        assert PackageURL.from_string(url).to_string() == url
        assert all(URL.fullmatch(reference["url"]) for reference in component.get("externalReferences", []))
    return content


def by_name(document: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    return {component["name"]: component for component in document["components"]}


def properties(component: Mapping[str, Any]) -> dict[str, str]:
    return {entry["name"]: entry["value"] for entry in component.get("properties", ())}


def payload(parts: artifacts.Parts, *, mtime: int = artifacts.MTIME) -> tuple[list[File], bytes]:
    cluster = samples.ha()
    contents = parts.payload(cluster, cluster.control_planes[0])
    document = sbom.payload("amd64", contents, parts.binaries, parts.images, [DEB])
    return contents, document.as_json("ha/x", "0123", mtime)


def test_all_fetched_files_are_listed_with_their_digests(tmp_path: Path) -> None:
    contents, text = payload(artifacts.Parts(tmp_path))
    fetched = {file.path: file.sha256 for file in contents if file.sha256 is not None}
    assert len(fetched) > 15
    document = parsed(text)
    hashes = {
        properties(component)["nodebake:path"]: component["hashes"]
        for component in document["components"]
        if "nodebake:path" in properties(component)
    }
    assert "a" in by_name(document), "the Debian package from which programs were taken"
    assert hashes == {path: [{"alg": "SHA-256", "content": sha256}] for path, sha256 in fetched.items()}
    assert document["metadata"]["timestamp"] == "2026-09-21T14:13:20Z"


def test_documents_are_reproducible_and_have_unique_serial_numbers(tmp_path: Path) -> None:
    parts = artifacts.Parts(tmp_path)
    (_, first) = payload(parts)
    (_, second) = payload(parts)
    (_, later) = payload(parts, mtime=artifacts.MTIME + 1)
    assert first == second
    assert json.loads(first)["serialNumber"] != json.loads(later)["serialNumber"]


def test_the_document_of_node_files_names_the_payload(tmp_path: Path) -> None:
    cluster = samples.ha()
    secrets = artifacts.secrets(tmp_path, cluster)
    built = NOT_BUILT
    files = nodes.own_files(cluster, cluster.workers[0], secrets, built)
    document = parsed(next(file.data for file in files if file.path == sbom.IDENTITY) or b"")
    assert document["metadata"]["component"]["name"] == "ha/worker-1"
    [part] = document["components"]
    assert (part["name"], part["version"]) == ("worker-amd64", built.release)
    assert part["externalReferences"] == [{"type": "bom", "url": "file:///opt/nodebake/current/payload.cdx.json"}]


def test_a_machine_and_its_payload_may_have_the_same_title() -> None:
    document = parsed(sbom.node_files("ha/worker-amd64", "ha/worker-amd64", "ab" * 32, artifacts.NOW).data or b"")
    [part] = document["components"]
    assert document["metadata"]["component"]["name"] == part["name"]
    assert document["metadata"]["component"]["bom-ref"] != part["bom-ref"]


@pytest.mark.parametrize("version", [None, "v1.9.99"])
def test_a_file_of_a_release_has_its_download_url(tmp_path: Path, version: str | None) -> None:
    component = load_components()["cni-plugins"].at(version)
    program = artifacts.Parts(tmp_path).binary("etcd", "etcd")
    origin = Origin(component.name, component.version, RELEASED)
    file = File("/opt/nodebake/current/cni/bridge", source=program.path, sha256=program.sha256, origin=origin)
    document = parsed(sbom.payload("arm64", [file], {}, [], []).as_json("ha/x"))
    [entry] = document["components"]
    url = PackageURL.from_string(entry["purl"])
    digests = [] if version else [component.release.sha256["arm64"][""]]
    folder = f"https://github.com/containernetworking/plugins/releases/download/{component.version}"
    download_url = f"{folder}/cni-plugins-linux-arm64-{component.version}.tgz"
    assert (url.type, url.name, url.version, url.subpath) == ("generic", component.name, component.version, "bridge")
    checksum = {"checksum": f"sha256:{digests[0]}"} if digests else {}
    assert url.qualifiers == {"download_url": download_url, **checksum}
    [reference] = entry["externalReferences"]
    assert (reference["url"], [item["content"] for item in reference["hashes"]]) == (download_url, digests)


def test_a_debian_package_has_its_distribution_source_and_licences() -> None:
    document = parsed(sbom.system("debian", "1", "amd64", [DEB], mtime=0))
    system, package = document["components"]
    assert (system["type"], system["name"], system["version"]) == ("operating-system", "debian", "13")
    assert package["purl"] == DEB_URL
    assert properties(package)["aquasecurity:trivy:SrcName"] == "b"
    assert package["licenses"] == [{"license": {"id": "MIT"}}, {"license": {"name": "public-domain"}}]
    assert package["version"] == "1:2.0-1+deb13u5"


def test_contents_are_listed_for_built_images_and_unknown_for_others(tmp_path: Path) -> None:
    parts = artifacts.Parts(tmp_path / "parts")
    coredns = replace(parts.binary("coredns", "coredns"), origin=Origin("coredns", "v1", BUILT))
    app_reference = "q.invalid:5000/team/app:2"
    origins = {
        "nodebake.local/coredns:v1": Origin("coredns", "v1", BUILT),
        "nodebake.local/pause:3": DEB.file.origin,
        app_reference: Origin(app_reference, "", "operator"),
    }
    images = [parts.image(Path(name).name.partition(":")[0], name, origin) for name, origin in origins.items()]
    document = parsed(sbom.payload("amd64", [], {"coredns": [coredns]}, images, [DEB]).as_json("t"))
    components = by_name(document)
    needs = {entry["ref"]: entry.get("dependsOn") for entry in document["dependencies"]}
    built, pause, app = (components[image.reference] for image in images)
    assert needs[built["bom-ref"]] == [components["coredns"]["bom-ref"]]
    assert components["coredns"]["hashes"][0]["content"] == coredns.sha256
    assert app["hashes"][0]["content"] == images[2].manifest.sha256
    assert needs[pause["bom-ref"]] == [DEB_URL]
    assert pause["licenses"] == components["a"]["licenses"] and "licenses" not in app
    assert document["compositions"] == [{"aggregate": "unknown", "assemblies": [app["bom-ref"]]}]
    url = PackageURL.from_string(app["purl"])
    assert isinstance(url.qualifiers, dict)
    assert url.qualifiers["repository_url"] == "q.invalid:5000/team/app"
    assert (url.name, url.qualifiers["tag"], built["version"]) == ("app", "2", "v1")
    [manifest] = json.loads(oci("nodebake.local/coredns:v1")["index.json"])["manifests"]
    assert url.version == manifest["digest"]  # the digest of the manifest identifies the image in registries


# ---- build information in Go programs -------------------------------------------------------------------------------


def test_modules_agree_with_go_version(binaries: Path) -> None:
    """Compare with the output of `go version -m`, for one program of each component."""
    for name in ("kubelet", "etcd", "runc", "flanneld", "coredns"):
        build_info = gobuildinfo.read(binaries / name)
        done = subprocess.run(
            [find_go().program, "version", "-m", binaries / name], capture_output=True, text=True, check=True
        )
        expected = [
            (new_path or path, new_release or release)  # a line that begins with => replaces the previous line
            for path, release, new_path, new_release in re.findall(
                r"^\t(?:mod|dep)\t(\S+)\t(v\S+).*(?:\n\t=>\t(\S+)\t(v\S+).*)?$", done.stdout, re.MULTILINE
            )
        ]
        assert build_info is not None and len(expected) > 5
        assert build_info.go == done.stdout.partition(": ")[2].partition("\n")[0]
        assert [(module.path, module.version) for module in build_info.modules] == expected


def test_a_module_that_a_folder_replaces_keeps_its_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """etcd builds its releases with such replacements."""
    modules = bytes(16) + b"mod\te/server\t(devel)\t\ndep\te/api\tv3.7.2\n=>\t../api\t(devel)\t\n" + bytes(16)
    section = b"\xff Go buildinf:\x08\x02" + bytes(16) + b"\x03go1" + bytes([len(modules)]) + modules
    monkeypatch.setattr(gobuildinfo, "_section", Path.read_bytes)
    (tmp_path / "etcd").write_bytes(section)
    expected = (gobuildinfo.Module("e/server", ""), gobuildinfo.Module("e/api", "v3.7.2"))
    assert gobuildinfo.read(tmp_path / "etcd") == gobuildinfo.BuildInfo("go1", "", expected)


def test_other_files_have_no_go_modules(tmp_path: Path) -> None:
    path = tmp_path / "program"
    for data in (b"", b"\x7fELF", b"\x7fELF\x02\x01" + bytes(60), b"\x7fELF\x02\x01" + b"\xff" * 600, b"#!/bin/sh\n"):
        path.write_bytes(data)
        assert gobuildinfo.read(path) is None


def test_programs_modules_and_packages_have_licences(baked: Project) -> None:
    for name in ("os/amd64", "payloads/control-plane-amd64"):
        components = parsed((baked.root / f"build/ha/{name}.cdx.json").read_bytes())["components"]
        unknown = [entry["bom-ref"] for entry in components if "licenses" not in entry and entry["type"] != "container"]
        assert [ref for ref in unknown if "arch=source" not in ref] == ["debian-13"]


def test_the_documents_of_built_payloads_are_complete(baked: Project) -> None:
    folder = baked.root / "build" / "ha" / "payloads"
    for role in ("control-plane", "worker"):
        text = (folder / f"{role}-amd64.cdx.json").read_bytes()
        document = parsed(text)
        kinds = {PackageURL.from_string(entry["purl"]).type for entry in document["components"] if "purl" in entry}
        assert {"golang", "deb", "oci"} <= kinds
        components = by_name(document)
        assert components["kubelet"]["version"] == load_components()["kubernetes"].version
        assert [document["metadata"]["component"]["version"]] == read_record(folder / f"{role}-amd64.json", "release")
        needs = {entry["ref"]: entry.get("dependsOn", []) for entry in document["dependencies"]}
        assert any(ref.startswith("pkg:golang/k8s.io/cri-api@") for ref in needs[components["kubelet"]["bom-ref"]])
