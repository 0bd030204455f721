"""Implement `doit diff`: show what an update would change. Nothing is downloaded, generated or written."""

from __future__ import annotations

import io
import json
import tarfile
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from recipes.agent.protocol import paths as agent_paths
from recipes.agent.protocol import restarts, versions
from recipes.artifacts import node as node_recipe
from recipes.artifacts import payload
from recipes.credentials import store
from recipes.formats import signed_tarball
from recipes.model import distribution
from recipes.model.cluster import Cluster
from recipes.model.files import File
from recipes.sources import definitions, records
from recipes.tasks.context import Build
from recipes.tasks.outline import OBJECT, Listing, installed_files, listing_of, outline
from recipes.util.errors import BakeError
from recipes.util.progress import abbreviate

_PLACEHOLDER = "example.invalid/not-built:0"


class Machine(NamedTuple):
    role: str
    payload: Listing
    node_files: Listing


def describe(build: Build, other: Cluster | None) -> Iterator[str]:
    """Yield the differences between the last build, or another cluster file, and the cluster file.

    Raises:
        BakeError: If the cluster has not been built, or if its artifacts are damaged.
    """
    if not any(build.paths.nodes.glob("*.tar")):
        raise BakeError("cannot compare: this cluster has not been built here", remedy="run doit, then change the file")
    old = _planned(build, other) if other else _built(build)
    new = _planned(build, build.cluster)
    groups: dict[tuple[str, ...], list[str]] = {}
    for name in {**new, **old}:
        groups.setdefault(tuple(_changes(old.get(name), new.get(name))), []).append(name)
    unchanged = groups.pop((), [])
    for lines, names in groups.items():
        yield f"{abbreviate(names)}:"
        yield from (f"  {line}" for line in lines)
    if unchanged:
        yield f"Unchanged: {abbreviate(unchanged)}" if groups else "No machine changes."


def _changes(old: Machine | None, new: Machine | None) -> Iterator[str]:
    if old is None or new is None:
        yield "new: install it from its ISO" if new else "not in the cluster file: updates leave it alone"
        return
    if old == new:
        return
    before = old.payload | old.node_files
    after = new.payload | new.node_files
    for name in sorted({name for name, _ in before.items() ^ after.items()} - {agent_paths.SETTINGS}):
        if name not in before or name not in after:
            yield f"{'+' if name in after else '-'} {name}"
        else:
            yield f"~ {name}" if name.startswith(("/", OBJECT)) else f"~ {name}: {before[name]} -> {after[name]}"
    if any(name.startswith(OBJECT) for name in before.keys() - after.keys()):
        yield "removed objects stay in the cluster until you delete them, except those of add-ons"
    old_versions, new_versions = (json.loads(files[agent_paths.VERSIONS]) for files in (before, after))
    impact = restarts.impact(
        installed_files(old.payload, old.node_files),
        installed_files(new.payload, new.node_files),
        needs_drain=versions.needs_drain(new.role, old_versions, new_versions),
    )
    yield f"payload: {'the same' if old.payload == new.payload else 'new'}"
    yield impact.describe()
    yield "drain: yes, its pods move" if impact.needs_drain else "drain: no"


def _built(build: Build) -> dict[str, Machine]:
    machines = {}
    outlines = {}
    for record in build.paths.volume.parent.glob("*.img"):
        release, listing = payload.read_record(record, "release", "outline")
        outlines[release] = listing
    for tarball in sorted(build.paths.nodes.glob("*.tar")):
        block, thin = signed_tarball.without_payload(tarball)
        with tarfile.open(fileobj=io.BytesIO(thin[tarfile.BLOCKSIZE :][: block.node.size]), mode="r:gz") as tar:
            files = listing_of(_file(tar, member) for member in tar)
        if block.payload.release in outlines:
            role = json.loads(files[node_recipe.ABOUT])["role"]
            machines[tarball.stem] = Machine(role, outlines[block.payload.release], files)
        elif any(node.name == tarball.stem for node in build.cluster.nodes):
            raise BakeError(
                f"cannot compare: the last build left out {tarball.stem}",
                remedy="name the earlier cluster file: doit diff FILE",
            )
    return machines


def _file(tar: tarfile.TarFile, member: tarfile.TarInfo) -> File:
    content = None if member.issym() else tar.extractfile(member)
    return File(f"/{member.name}", data=content.read()) if content else File(f"/{member.name}", link=member.linkname)


def _planned(build: Build, cluster: Cluster) -> dict[str, Machine]:
    """Render all machines, with the last build's payloads and generation, so that only real changes show."""
    secrets = store.preview(build.store_dir, cluster, now=build.now, key=build.key)
    generation = build.ownership.last()
    images: dict[str, str] = defaultdict(lambda: _PLACEHOLDER)
    images |= {
        image.name: image.reference
        for path in build.paths.folder.glob("images/*.json")
        for image in records.read_images(path)
    }
    custom = definitions.read(
        file for path in build.paths.folder.glob("binaries/*.json") for file in records.read_fetched(path)
    )
    outlines = {role: outline(cluster, role) for role, _ in cluster.payloads}
    payloads = {kind: _last_payload(build.paths.payload(*kind)) for kind in cluster.payloads}
    settings = {kind: listing_of(node_recipe.settings(cluster, *kind, images)) for kind in cluster.payloads}
    machines = {}
    for node in cluster.nodes:
        image = payloads[node.role, node.arch]
        view = cluster.control_plane_view if node.has_generation else cluster.payload_view
        fetch = distribution.fetch(cluster, node, sha256=image.sha256, size=image.size)
        files = node_recipe.own_files(
            view, node, secrets, image, fetch=fetch, image=images, definitions=custom, generation=generation
        )
        machines[node.name] = Machine(
            node.role, outlines[node.role], settings[node.role, node.arch] | listing_of(files)
        )
    return machines


def _last_payload(path: Path) -> payload.BuiltPayload:
    if not path.exists():
        return payload.BuiltPayload(path, 1, "0" * 64, "0" * 16)
    return payload.BuiltPayload(path, path.stat().st_size, *payload.read_record(path, "sha256", "release"))
