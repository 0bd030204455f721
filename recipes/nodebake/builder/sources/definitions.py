"""Obtain the CustomResourceDefinitions of a component from its Go modules, so that they match its programs."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable

import yaml

from nodebake.builder.model.files import Fetched, Origin
from nodebake.builder.sources import golang
from nodebake.builder.sources.binaries import MODULES
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.components import Component
from nodebake.builder.sources.lock_entry import LockEntry
from nodebake.builder.util.compact_json import Object, json_list
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import hash_file
from nodebake.builder.util.portable_yaml import LOADER

NAME = "definitions.json"
_SECTION = "definitions"  # of the lock file


def obtain(component: Component, build_host: BuildHost) -> Fetched:
    """Return a cached file with the definitions, as a Kubernetes List in JSON.

    Raises:
        Unreachable: The module cannot be downloaded.
        BakeError: Go is missing, or the module does not match go.sum.
    """
    main = MODULES / component.name
    cache = build_host.cache
    key = " ".join([*component.definitions, hash_file(main / "go.sum")])
    entry = LockEntry(build_host, _SECTION, key)
    sha256 = entry.verified()
    if sha256 is None or cache.find(sha256) is None:
        module, subfolder = component.definitions
        with cache.temporary_folder() as scratch:
            files = sorted(
                (golang.module_folder(main, module, scratch, title=component.name) / subfolder).glob("*.yaml")
            )
            items = [item for file in files for item in yaml.load_all(file.read_bytes(), Loader=LOADER)]
            for item in items:
                item.pop("status", None)  # the API server writes it
            (scratch / NAME).write_bytes(json_list(items))
            sha256 = hash_file(scratch / NAME)
            cache.add(scratch / NAME, sha256)
        entry.confirm(sha256, f"the Go module {module}")
    path = cache.path(sha256)
    return Fetched(NAME, path, sha256, path.stat().st_size, Origin(component.name, component.version, "modules"))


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
