"""Load components.yaml, which defines the version and the sources of each component."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Any, Literal, get_args

import yaml

from nodebake.builder import addons
from nodebake.builder.model.cluster import Arch, Cluster
from nodebake.builder.model.versions import numbers
from nodebake.builder.util import text_files
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.portable_yaml import LOADER

COMPONENTS = Path(__file__).parent / "components.yaml"

Install = Literal["bin", "cni", "image"]


@dataclass(frozen=True, slots=True)
class Release:
    """Upstream's release of a component. Component.fill() replaces the placeholders in url, image and member.

    Attributes:
        sha256: For a URL: architecture -> file name -> digest in hex. The file name "" stands for the downloaded file
            or archive itself. For an image: the digest of its index. The first download locks a digest that is "".
        url: Where to download a file or an archive.
        image: Reference of an image that contains the files.
        member: Path in the archive or image, usually with {file}.
        checksums: URL of upstream's list of digests, for versions that are not pinned.
    """

    sha256: Mapping[Arch, Mapping[str, str]] | str = ""
    url: str | None = None
    image: str | None = None
    member: str | None = None
    checksums: str | None = None


@dataclass(frozen=True, slots=True)
class GoModules:
    """Settings for building a component from upstream's Go modules."""

    packages: Mapping[str, str]  # file -> main package
    tags: tuple[str, ...] = ()
    more_tags: Mapping[str, tuple[str, ...]] = field(default_factory=dict)  # file -> additional tags
    stamp: Mapping[str, str] = field(default_factory=dict)  # Go variable -> value, set by the linker's option -X
    cgo: tuple[Arch, ...] = ()  # architectures that need a C compiler
    headers: str | None = None  # C library that is linked in, such as "libseccomp"
    # file -> arguments that make the program print its version; default: --version
    version_arguments: Mapping[str, tuple[str, ...]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Definitions:
    """Two sources of the same CustomResourceDefinitions. The head of components.yaml explains the fields."""

    url: str
    sha256: str
    module: str
    folder: str
    later: Mapping[str, Mapping[str, str]] = field(default_factory=dict)

    def at(self, version: str) -> Definitions:
        """Return the definitions for another version of the component. An unknown digest is ""."""
        if later := [source for first, source in self.later.items() if numbers(first) <= numbers(version)]:
            return replace(self, url=later[-1]["url"], sha256=later[-1].get("sha256", ""))
        return replace(self, sha256="") if "{version}" in self.url else self


@dataclass(frozen=True, slots=True)
class Component:
    """One entry of components.yaml."""

    name: str
    version: str
    install: Install
    release: Release
    modules: GoModules | None = None
    definitions: Definitions | None = None
    is_pinned: bool = True  # False: modules/ has no go.sum for this version
    cluster_file: Path | None = None  # the file that has chosen a version which is not pinned
    released: Component | None = None  # a later release, which is the default if the component is downloaded

    def at(self, version: str | None, cluster_file: Path | None = None) -> Component:
        """Return the component in another version, with "" for unknown digests. None stands for the same version."""
        if version is None or version == self.version:
            return self
        if self.released and version == self.released.version:
            return self.released
        pinned = self.release.sha256
        unknown = "" if isinstance(pinned, str) else {arch: dict.fromkeys(pinned[arch], "") for arch in pinned}
        return replace(
            self,
            version=version,
            release=replace(self.release, sha256=unknown),
            definitions=self.definitions and self.definitions.at(version),
            is_pinned=False,
            cluster_file=cluster_file,
            released=None,
        )

    @property
    def files(self) -> tuple[str, ...]:
        """Names of the component's files. Empty for a component that is a whole image."""
        return tuple(self.modules.packages) if self.modules else ()

    def fill(self, template: str, **values: str) -> str:
        """Replace the placeholders in a template of components.yaml.

        Args:
            template: Text with the placeholders that the head of components.yaml lists.
            **values: `arch` and `file`, if the template uses them.
        """
        number = self.version.removeprefix("v")
        major, _, rest = number.partition(".")
        minor = rest.partition(".")[0]
        values["part"] = values.get("file", "").removeprefix(f"{self.name}-")
        return template.format(version=self.version, number=number, major=major, minor=minor, **values)


def load_components(path: Path = COMPONENTS) -> dict[str, Component]:
    """Return all components by name, in the order of the file.

    Raises:
        BakeError: The file is malformed.
    """
    try:
        return dict(_parse(text_files.read(path, "the list of components")))
    except (yaml.YAMLError, KeyError, TypeError, AttributeError) as error:
        raise BakeError(f"cannot read the list of components: {type(error).__name__}: {error}", where=path) from error


def components_of(cluster: Cluster) -> dict[str, Component]:
    """Return all components as load_components() does, in the cluster's versions."""
    versions = {"kubernetes": cluster.kubernetes_version, "etcd": cluster.kubernetes.etcd, **dict(cluster.versions)}
    components = {}
    for name, component in load_components().items():
        default = component.released if component.released and name in cluster.released else component
        components[name] = component.at(versions.get(name) or default.version, cluster.file)
    return components


def used_components(cluster: Cluster) -> dict[str, Component]:
    """Return components_of() without the components of features that the cluster does not use."""
    unused = addons.unused_components(cluster)
    return {name: component for name, component in components_of(cluster).items() if name not in unused}


def versions_of(cluster: Cluster) -> dict[str, str]:
    """Return the version of each used component."""
    return {name: component.version for name, component in used_components(cluster).items()}


@cache  # one build asks for the components many times
def _parse(text: str) -> Mapping[str, Component]:
    entries = yaml.load(text, Loader=LOADER)  # noqa: S506 - safe
    return {name: _component(name, entry) for name, entry in entries.items()}


def _component(name: str, entry: Mapping[str, Any]) -> Component:
    release = dict(entry["release"])
    if "url" in release:  # a single digest for an architecture is that of the downloaded file or archive
        release["sha256"] = {
            arch: {"": digests} if isinstance(digests, str) else digests for arch, digests in release["sha256"].items()
        }
    modules = dict(entry["modules"]) if "modules" in entry else None
    if modules is not None:
        for key in ("tags", "cgo"):
            modules[key] = tuple(modules.get(key, ()))
        for key in ("more_tags", "version_arguments"):
            modules[key] = {file: tuple(words) for file, words in modules.get(key, {}).items()}
    if entry["install"] not in get_args(Install):
        raise TypeError(f"{name}: install must be one of {', '.join(get_args(Install))}")
    component = Component(
        name=name,
        version=entry["version"],
        install=entry["install"],
        release=Release(**release),
        modules=GoModules(**modules) if modules is not None else None,
        definitions=Definitions(**entry["definitions"]) if "definitions" in entry else None,
    )
    if "released" not in entry:
        return component
    released = replace(component.at(entry["released"]), release=component.release)  # the digests are for this version
    return replace(component, release=released.at(component.version).release, released=released)
