"""Write bills of materials as CycloneDX 1.6 documents.

A document lists every fetched file with its origin, package URL and SHA-256. The modules of Go programs are read from
the build information in the programs. The contents of images that Nodebake did not build are marked as unknown. The
same contents always give the same bytes.

A scanner skips what it does not understand, without an error. tests/integration/dependencies/test_scanners.py shows
what Trivy and Grype need.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from functools import cache, lru_cache
from pathlib import Path, PurePosixPath
from typing import Any
from urllib.parse import quote
from uuid import UUID, uuid5

from debian.debian_support import Version

from nodebake.builder.formats import gobuildinfo
from nodebake.builder.formats.gobuildinfo import Module
from nodebake.builder.model.cluster import Arch
from nodebake.builder.model.files import Fetched, File, Image, Origin
from nodebake.builder.render.overlays import CURRENT
from nodebake.builder.sources import licenses
from nodebake.builder.sources.components import Component, load_components
from nodebake.builder.sources.debian.metadata import Package, SourcePackage
from nodebake.protocol.images.image_names import parse
from nodebake.protocol.versions import NODEBAKE_VERSION

PATH = f"{CURRENT}/payload.cdx.json"
IDENTITY = "/etc/nodebake/node.cdx.json"
_NAMESPACE = UUID("5d3f4c0e-8a1b-4c53-9d0a-736f66747762")
_DEBIAN_RELEASE = "13"
_DISTRIBUTION = f"debian-{_DEBIAN_RELEASE}"

Entry = dict[str, Any]


def payload(
    arch: Arch,
    contents: Iterable[File],
    binaries: Mapping[str, Sequence[Fetched]],
    images: Sequence[Image],
    packages: Iterable[Package],
) -> Document:
    """Return the bill of materials of a payload.

    Args:
        binaries: Component -> its files. They are the contents of images that Nodebake builds.
        packages: The Debian packages from which the payload and its images have programs and libraries.
    """
    document = Document(arch, packages)
    for file in contents:
        if file.source and file.origin and file.sha256:  # fetched, and not written by Nodebake
            document.add_program(PurePosixPath(file.path).name, file.source, file.origin, file.sha256, file.path)
    for image in images:
        programs = binaries.get(image.origin.component, ())
        document.add_image(image, [program for program in programs if program.name == image.name])
    return document


def node_files(title: str, payload_title: str, release: str, created: datetime) -> File:
    """Return the bill of materials of one machine's node files.

    None of them is a fetched file. So the document lists only the payload that the node files belong to.

    Args:
        release: The payload's release.
        created: When the machine's keys were generated.
    """
    # The prefixes are necessary, because a machine and a payload may have the same title.
    machine_ref = f"machine:{title}"
    payload_ref = f"payload:{payload_title}"
    entry = {
        "type": "application",
        "bom-ref": payload_ref,
        "name": payload_title,
        "version": release,
        "externalReferences": [{"type": "bom", "url": f"file://{PATH}"}],
    }
    component = {"type": "application", "bom-ref": machine_ref, "name": title}
    return File(IDENTITY, data=_document_json(component, {payload_ref: entry}, {machine_ref: {payload_ref}}, created))


def system(title: str, release: str, arch: Arch, packages: Iterable[Package], *, mtime: int) -> bytes:
    """Return the bill of materials of a system that consists of these Debian packages.

    Args:
        mtime: Seconds since 1970.
    """
    document = Document(arch, packages)
    return document.as_json(title, release, mtime)


def purl(
    kind: str, name: str, release: str = "", subpath: str = "", qualifiers: Mapping[str, str | None] | None = None
) -> str:
    """Return a package URL (ECMA-427).

    Args:
        name: May begin with a namespace ("debian/bash").
        qualifiers: Those without a value are left out.
    """
    url = f"pkg:{kind}/{quote(name)}"
    if release:
        url += f"@{quote(release, safe=':')}"
    pairs = sorted((key, value) for key, value in (qualifiers or {}).items() if value)
    if pairs:
        url += "?" + "&".join(f"{key}={quote(value, safe=':')}" for key, value in pairs)
    if subpath:
        url += f"#{quote(subpath)}"
    return url


class Document:
    """Collects the components of a document and their dependencies, both by the component's reference (bom-ref)."""

    def __init__(self, arch: Arch, packages: Iterable[Package]) -> None:
        self._arch: Arch = arch
        self._components: dict[str, Entry] = {}
        self._needs: dict[str, set[str]] = {}
        self._unknown: set[str] = set()  # references of components with unknown contents
        self._catalog = load_components()
        self._packages = {package.file.origin: self._add_package(package) for package in packages}
        if self._packages:
            self._add_distribution()

    def _add_distribution(self) -> None:
        """Add Debian itself. Scanners choose their advisories by this component."""
        self._components[_DISTRIBUTION] = {
            "type": "operating-system",
            "bom-ref": _DISTRIBUTION,
            "name": "debian",
            "version": _DEBIAN_RELEASE,
            "properties": _properties({"nodebake:source": "debian"}),
        }
        self._needs[_DISTRIBUTION] = set(self._packages.values())

    def _add_package(self, package: Package) -> str:
        """Add a Debian package and the sources that are linked into it, and return the package's reference."""
        ref = self._add_debian(package.file.origin, package.arch, package.source, package.file.sha256)
        self._components[ref] |= _licenses(package.licenses)
        self._needs[ref] = {
            self._add_debian(Origin(source.name, source.version, "debian"), "source", source, None)
            for source in package.embedded
        }
        return ref

    def _add_debian(self, origin: Origin, arch: str, source: SourcePackage, sha256: str | None) -> str:
        """Add a binary or source package. Grype reads its source from the URL, and Trivy from properties."""
        qualifiers = {"arch": arch, "distro": _DISTRIBUTION, "upstream": f"{source.name}@{source.version}"}
        vendor = "debian" if origin.source == "debian" else "local"
        url = purl("deb", f"{vendor}/{origin.component}", origin.version, qualifiers=qualifiers)
        source_version = Version(source.version)
        properties = {
            "aquasecurity:trivy:SrcName": source.name,
            "aquasecurity:trivy:SrcEpoch": source_version.epoch,
            "aquasecurity:trivy:SrcVersion": source_version.upstream_version,
            "aquasecurity:trivy:SrcRelease": source_version.debian_revision,
        }
        return self._add("library", origin, url, sha256, "", properties=_properties(properties))

    def add_program(self, name: str, program: Path, origin: Origin, sha256: str, path: str = "") -> str:
        """Add a program and the Go modules in it, and return the program's reference.

        The main module is a component of its own, because scanners look up "k8s.io/kubernetes" and not "kubelet".
        """
        url = purl("generic", f"{origin.component}/{name}", origin.version)
        fields = Entry()
        pinned = self._catalog.get(origin.component)
        if origin.source == "release" and pinned is not None:
            url, fields = self._from_release(pinned.at(origin.version), name) or (url, fields)
        if build_info := _build_info(program, sha256):
            # A release that was built from a list of files calls its main package "command-line-arguments".
            main_packages = pinned.modules.packages if pinned and pinned.modules else {}
            main_module = build_info.module_of(main_packages.get(name, build_info.package))
            modules = [_with_version(module, main_module, origin) for module in build_info.modules]
            modules.append(Module("stdlib", build_info.go.removeprefix("go").partition(" ")[0]))
            self._needs.setdefault(url, set()).update(map(self._add_module, modules))
            if main_module is not None:
                fields |= _licenses(licenses.of_go_module(main_module.path))
        return self._add("application", origin, url, sha256, path, name=name, **fields)

    def add_image(self, image: Image, programs: Sequence[Fetched]) -> None:
        """Add an image. If Nodebake built the image, also add what it contains."""
        origin = image.origin
        reference = parse(image.reference)
        url = purl(
            "oci",
            reference.repository.rpartition("/")[2].lower(),
            reference.digest or f"sha256:{image.manifest.sha256}",
            qualifiers={
                "arch": self._arch if self._arch in image.platforms else min(image.platforms, default=""),
                "repository_url": f"{reference.registry}/{reference.repository}".lower(),
                "tag": reference.tag,
            },
        )
        image_origin = replace(origin, version=reference.tag or reference.digest)
        kind = "data" if image.is_artifact else "container"
        ref = self._add(kind, image_origin, url, image.manifest.sha256, "", name=image.reference)
        if origin in self._packages:
            self._needs[ref] = {self._packages[origin]}
        elif programs:
            self._needs[ref] = {
                self.add_program(program.name, program.path, program.origin, program.sha256) for program in programs
            }
        else:
            self._unknown.add(ref)
        for part in sorted(self._needs.get(ref, ())):  # an image that Nodebake builds has one program
            if "licenses" in self._components[part]:
                self._components[ref]["licenses"] = self._components[part]["licenses"]

    def as_json(self, title: str, release: str = "", mtime: int | None = None) -> bytes:
        """Return the document. The copy in a layer has no release, which follows from that layer, and no time.

        Args:
            mtime: Seconds since 1970.
        """
        root_ref = f"{title}@{release}"
        needs = {
            root_ref: set(self._components) - {part for parts in self._needs.values() for part in parts},
            **self._needs,
        }
        component = {"type": "application", "bom-ref": root_ref, "name": title, "version": release}
        created = None if mtime is None else datetime.fromtimestamp(mtime, UTC)
        return _document_json(component, self._components, needs, created, self._unknown)

    def _add(
        self, kind: str, origin: Origin, url: str, sha256: str | None, path: str, *, name: str = "", **fields: Any
    ) -> str:
        entry: Entry = {
            "type": kind,
            "bom-ref": url,
            "name": name or origin.component,
            "version": origin.version,
            "purl": url,
            **fields,
        }
        if sha256 is not None:
            entry["hashes"] = _hashes(sha256)
        entry.setdefault("properties", []).extend(
            _properties({"nodebake:path": path, "nodebake:source": origin.source})
        )
        self._components.setdefault(url, entry)
        return url

    def _add_module(self, module: Module) -> str:
        url = purl("golang", module.path, module.version)
        entry: Entry = {"type": "library", "bom-ref": url, "name": module.path, "version": module.version, "purl": url}
        if module.path == "stdlib":  # Grype finds the advisories of Go itself by this name
            entry["cpe"] = f"cpe:2.3:a:golang:go:{module.version}:-:*:*:*:*:*:*"
        self._components[url] = entry | _licenses(licenses.of_go_module(module.path))
        return url

    def _from_release(self, component: Component, name: str) -> tuple[str, Entry] | None:
        """Return the package URL of a file from an upstream release, and the fields that say where it was downloaded.

        Return None if the component's release is an image without a pinned digest.
        """
        release = component.release
        if release.image is not None and release.sha256 and isinstance(release.sha256, str):
            reference = f"{component.fill(release.image)}@sha256:{release.sha256}"
            package_url = purl("generic", f"{component.name}/{name}", component.version)
            return package_url, _fetched_from(f"oci:{reference}", release.sha256)
        if release.url is None or isinstance(release.sha256, str):
            return None
        digests = release.sha256[self._arch]
        digest = digests.get("") or digests.get(name, "")
        url = component.fill(release.url, arch=self._arch, file=name)
        member = component.fill(release.member, arch=self._arch, file=name) if release.member else ""
        qualifiers = {"checksum": digest and f"sha256:{digest}", "download_url": url}
        return purl("generic", component.name, component.version, member, qualifiers), _fetched_from(url, digest)


@cache  # for each role and site
def _build_info(program: Path, _sha256: str) -> gobuildinfo.BuildInfo | None:
    return gobuildinfo.read(program)


def _with_version(module: Module, main_module: Module | None, origin: Origin) -> Module:
    """Return a module with its published version. Upstream builds releases in a checkout, where modules have none."""
    if module == main_module:
        return Module(module.path, origin.version)
    if not module.version and origin.component == "kubernetes":  # libraries v0.X.Y belong to Kubernetes v1.X.Y
        return Module(module.path, origin.version.replace("v1.", "v0.", 1))
    return module


def _document_json(
    subject: Entry,
    components: Mapping[str, Entry],
    needs: Mapping[str, set[str]],
    created: datetime | None,
    unknown: Iterable[str] = (),
) -> bytes:
    """Return a document.

    Args:
        subject: The component that the document describes.
        components: Reference -> component.
        needs: Reference -> references of the components in it.
        created: The document's time stamp.
        unknown: References of components with unknown contents.
    """
    document: Entry = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "version": 1,
        "metadata": {
            "tools": {"components": [{"type": "application", "name": "nodebake", "version": NODEBAKE_VERSION}]},
            "component": subject,
        },
        "components": [components[ref] for ref in sorted(components)],
        "dependencies": [
            {"ref": ref, **({"dependsOn": sorted(needs[ref])} if needs.get(ref) else {})}
            for ref in sorted({subject["bom-ref"], *components})
        ],
    }
    if created:
        document["metadata"]["timestamp"] = created.strftime("%Y-%m-%dT%H:%M:%SZ")
    if unknown_refs := sorted(unknown):
        document["compositions"] = [{"aggregate": "unknown", "assemblies": unknown_refs}]
    document["serialNumber"] = f"urn:uuid:{uuid5(_NAMESPACE, json.dumps(document, sort_keys=True))}"
    text = json.dumps({**document, "components": [], "dependencies": []}, indent=1, sort_keys=True)
    for key in ("dependencies", "components"):
        value = _indented(json.dumps(document[key], sort_keys=True))
        text = text.replace(f'\n "{key}": []', f'\n "{key}": {value}', 1)
    return text.encode() + b"\n"


@lru_cache(maxsize=64)  # all sites have the same components, and indenting runs in Python
def _indented(compact: str) -> str:
    """Return JSON as the value of a document's key."""
    return json.dumps(json.loads(compact), indent=1).replace("\n", "\n ")


def _licenses(names: Sequence[str]) -> Entry:
    """Return a component's field "licenses", or no field if the licences are unknown."""
    entries = [{"license": {"id" if name in licenses.SPDX_IDS else "name": name}} for name in names]
    return {"licenses": entries} if entries else {}


def _properties(values: Mapping[str, str | None]) -> list[Entry]:
    return [{"name": name, "value": value} for name, value in values.items() if value]


def _hashes(sha256: str) -> list[Entry]:
    return [{"alg": "SHA-256", "content": sha256}]


def _fetched_from(url: str, sha256: str) -> Entry:
    return {"externalReferences": [{"type": "distribution", "url": url, "hashes": _hashes(sha256) if sha256 else []}]}
