"""Obtain the CustomResourceDefinitions of a component from the same source as its programs."""

import hashlib
import json
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import yaml

from nodebake.builder.model.files import Fetched, Origin
from nodebake.builder.sources import golang
from nodebake.builder.sources.binaries import MODULES, generate_module
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.components import Component
from nodebake.builder.sources.http.download import fetch, fetch_unpinned
from nodebake.builder.sources.lock_entry import LockEntry
from nodebake.builder.util.compact_json import Object, json_list
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import hash_file
from nodebake.builder.util.portable_yaml import LOADER

NAME = "definitions.json"
MAX_MANIFEST_BYTES = 16 << 20
_SECTION = "definitions"  # of the lock file: URL of the manifest -> SHA-256 of the List


def is_missing(component: Component, build_host: BuildHost) -> bool:
    """Return whether a component has definitions for which obtain() needs the network."""
    if component.definitions is None:
        return False
    sha256 = LockEntry(build_host, _SECTION, component.fill(component.definitions.url)).verified()
    return sha256 is None or build_host.cache.find(sha256) is None


def obtain(component: Component, build_host: BuildHost, *, released: bool) -> Fetched:
    """Return a cached file with the definitions, as a Kubernetes List in JSON. Both sources give the same bytes.

    If Nodebake has no digest for the component's version, the first download locks the result.

    Args:
        released: True for upstream's manifest, False for the Go module.

    Raises:
        BakeError: The download fails, or contradicts its digest or the lock file. Also if a Go module needs Go.
    """
    sources = component.definitions
    if sources is None:
        raise ValueError(f"{component.name} has no definitions")
    cache = build_host.cache
    url = component.fill(sources.url)
    entry = LockEntry(build_host, _SECTION, url)
    sha256 = entry.verified()
    if sha256 is None or is_missing(component, build_host):
        build_host.require_network(f"the definitions of {component.name}")
        with cache.temporary_folder() as scratch:
            if not released:
                main = _main_module(component, build_host, scratch)
                folder = golang.module_folder(main, sources.module, scratch, title=component.name) / sources.folder
                manifests = [file.read_bytes() for file in sorted(folder.glob("*.yaml"))]
            elif sources.sha256:
                manifests = [fetch(url, f"sha256:{sources.sha256}", build_host).read_bytes()]
            else:
                manifests = [fetch_unpinned(url, build_host, limit=MAX_MANIFEST_BYTES)]
            (scratch / NAME).write_bytes(_extract(manifests, url))
            sha256 = hash_file(scratch / NAME)
            cache.add(scratch / NAME, sha256)
        entry.confirm(sha256, "upstream's definitions")
    path = cache.path(sha256)
    origin = Origin(component.name, component.version, "release" if released else "modules")
    return Fetched(NAME, path, sha256, path.stat().st_size, origin)


def _main_module(component: Component, build_host: BuildHost, scratch: Path) -> Path:
    """Return the directory with the go.mod of the component's version."""
    if component.is_pinned:
        return MODULES / component.name
    folder = scratch / "module"
    folder.mkdir()
    for name, text in generate_module(component, build_host, lambda: None).items():
        (folder / name).write_text(text, encoding="utf-8")
    return folder


def _extract(manifests: Iterable[bytes], url: str) -> bytes:
    """Return the definitions among the objects of YAML files, as a List in JSON."""
    with suppress(yaml.YAMLError, LookupError, TypeError, AttributeError):
        objects = [item for manifest in manifests for item in yaml.load_all(manifest, Loader=LOADER) if item]
        items = [item for item in objects if item["kind"] == "CustomResourceDefinition"]
        for item in items:
            item.pop("status", None)  # the API server writes it
            item["spec"].pop("conversion", None)  # the add-ons run no webhooks
        if items:
            return json_list(items)
    remedy = "check whether a mirror or proxy changed the file"
    raise BakeError("cannot find CustomResourceDefinitions in this file", where=url, remedy=remedy)


def read(files: Iterable[Fetched]) -> dict[str, list[Object]]:
    """Return the definitions among the files of components: component name -> objects.

    Raises:
        BakeError: A file has changed in the cache.
    """
    by_component = {}
    for file in files:
        if file.name == NAME:
            data = file.path.read_bytes()
            if hashlib.sha256(data).hexdigest() != file.sha256:
                remedy = "remove the file, and run doit again"
                raise BakeError("cannot use this file: it has changed in the cache", where=file.path, remedy=remedy)
            by_component[file.origin.component] = json.loads(data)["items"]
    return by_component
