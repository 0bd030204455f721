"""Implement `doit diff`: show what an update would change. Nothing is downloaded, generated or written."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Literal, NamedTuple

from nodebake.builder.artifacts import node as node_recipe
from nodebake.builder.credentials import store
from nodebake.builder.model import distribution
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.tasks import last_build
from nodebake.builder.tasks.commands.result import Result
from nodebake.builder.tasks.context import Build
from nodebake.builder.tasks.facts import declared
from nodebake.builder.tasks.last_build import LastBuild
from nodebake.builder.tasks.nodefiles import chart_packages
from nodebake.builder.tasks.outline import OBJECT, RELEASE, Listing, installed_files, listing_of, os_outline, outline
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.progress import abbreviate
from nodebake.protocol import facts, restarts, versions
from nodebake.protocol import paths as agent_paths
from nodebake.protocol.generation import Lineage


class Machine(NamedTuple):
    role: str
    payload: Listing
    node_files: Listing
    system: Listing


@dataclass(frozen=True)
class _Change:
    """How one machine changes. The names of the attributes are the keys in the JSON output.

    Attributes:
        status: "changed", "unchanged", "new" or "removed". Only "changed" has further values.
        added: Names in the machine's Listing, sorted. So are `removed` and `modified`.
        versions: Name, old version and new version of each modified ingredient of the payload.
        restarts: Names of units. So are `reloads` and `stops`.
        drain: Whether the machine's pods move.
        reboot: Whether the machine restarts with a new operating system, unless the machine has its own Linux.
    """

    status: Literal["changed", "unchanged", "new", "removed"]
    added: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()
    modified: tuple[str, ...] = ()
    versions: tuple[tuple[str, str, str], ...] = ()
    new_payload: bool = False
    restarts: tuple[str, ...] = ()
    reloads: tuple[str, ...] = ()
    stops: tuple[str, ...] = ()
    drain: bool = False
    reboot: bool = False


_UNCHANGED = _Change("unchanged")


def describe(build: Build, other: Cluster | None) -> Result:
    """Return the differences between the last build, or another cluster file, and the cluster file.

    Raises:
        BakeError: If the cluster has not been built, or if its secret store cannot be used.
    """
    _ = build.secrets  # refuse a store that is missing, or that belongs to another cluster
    last = last_build.read(build)
    if not last.machines and other is None:
        raise BakeError(
            "cannot compare: the secret store has no copy of an earlier build",
            where=build.store_dir,
            remedy="run doit, then change the file. Or name the earlier cluster file: doit diff FILE",
        )
    history = build.ownership.history()
    preview = _preview(build, build.cluster)
    earlier = _preview(build, other) if other else None
    old = _planned(earlier, last, history.lineage) if earlier else _built(last)
    new = _planned(preview, last, history.lineage)
    new_facts = declared(preview)
    old_facts = declared(earlier) if earlier else history.facts
    changes = facts.between({topic: old_facts.get(topic, {}) for topic in new_facts}, new_facts)
    groups: dict[_Change, list[str]] = {}
    for name in {**new, **old}:
        groups.setdefault(_change(old.get(name), new.get(name)), []).append(name)
    document = {
        "changed": any(change != _UNCHANGED for change in groups),
        "changes": [change._asdict() for change in changes],
        "groups": [_document(change, names) for change, names in groups.items()],
    }
    return Result("\n".join([*facts.describe(changes), *_text(groups)]), document)


def _preview(build: Build, cluster: Cluster) -> Build:
    """Return the build of a cluster, with placeholders for the secrets that it would generate."""
    preview = replace(build, cluster=cluster)
    preview.newest_secrets = store.preview(build.store_dir, cluster, now=build.now, key=build.key)
    return preview


def _document(change: _Change, names: Sequence[str]) -> dict[str, object]:
    changed_versions = {name: {"old": old, "new": new} for name, old, new in change.versions}
    return {"machines": names, **asdict(change), "versions": changed_versions}


def _text(groups: Mapping[_Change, Sequence[str]]) -> Iterator[str]:
    for change, names in groups.items():
        if change != _UNCHANGED:
            yield f"{abbreviate(names)}:"
            yield from (f"  {line}" for line in _lines(change))
    if _UNCHANGED in groups:
        yield f"Unchanged: {abbreviate(groups[_UNCHANGED])}" if len(groups) > 1 else "No machine changes."


def _lines(change: _Change) -> Iterator[str]:
    if change.status != "changed":
        is_new = change.status == "new"
        yield "new: install it from its ISO" if is_new else "not in the cluster file: updates leave it alone"
        return
    lines = {name: f"+ {name}" for name in change.added}
    lines |= {name: f"- {name}" for name in change.removed}
    lines |= {name: f"~ {name}" for name in change.modified}
    lines |= {name: f"~ {name}: {old} -> {new}" for name, old, new in change.versions}
    yield from (lines[name] for name in sorted(lines))
    if any(name.startswith(OBJECT) and not name.startswith(RELEASE) for name in change.removed):
        yield "the update deletes your removed objects and those of add-ons, except those that hold data"
    if any(name.startswith(RELEASE) for name in change.removed):
        yield "the update uninstalls the removed Helm releases, and keeps their objects that hold data"
    yield f"payload: {'new' if change.new_payload else 'the same'}"
    yield restarts.Impact(change.restarts, change.reloads, change.stops).describe()
    if change.reboot:
        yield "reboot: yes, unless the machine has its own Linux"
    yield "drain: yes, its pods move" if change.drain else "drain: no"


def _change(old: Machine | None, new: Machine | None) -> _Change:
    if old is None or new is None:
        return _Change("new" if new else "removed")
    if old == new:
        return _UNCHANGED
    before = old.payload | old.node_files | old.system
    after = new.payload | new.node_files | new.system
    reboot = bool(new.system) and new.system != old.system
    names = sorted({name for name, _ in before.items() ^ after.items()} - {agent_paths.SETTINGS})
    modified = [name for name in names if name in before and name in after]
    # Only the payload has versions. The texts of node files may be secret, and must never be shown.
    ingredients = [name for name in modified if name in new.payload and not name.startswith("/")]
    old_versions, new_versions = (json.loads(files[agent_paths.VERSIONS]) for files in (before, after))
    impact = restarts.impact(
        installed_files(old.payload, old.node_files),
        installed_files(new.payload, new.node_files),
        needs_drain=versions.needs_drain(new.role, old_versions, new_versions),
    )
    return _Change(
        "changed",
        added=tuple(name for name in names if name not in before),
        removed=tuple(name for name in names if name not in after),
        modified=tuple(modified),
        versions=tuple((name, before[name], after[name]) for name in ingredients),
        new_payload=old.payload != new.payload,
        restarts=tuple(impact.restarted),
        reloads=tuple(impact.reloaded),
        stops=tuple(impact.stopped),
        drain=impact.needs_drain or (reboot and new.role in ("control-plane", "worker")),
        reboot=reboot,
    )


def _built(last: LastBuild) -> dict[str, Machine]:
    machines = {}
    for name, machine in last.machines.items():
        files = listing_of(last.node_files(name))
        about = json.loads(files[node_recipe.ABOUT])
        system = last.systems.get(about["arch"], {})
        machines[name] = Machine(about["role"], last.outlines[machine["release"]], files, system)
    return machines


def _planned(build: Build, last: LastBuild, lineage: Lineage) -> dict[str, Machine]:
    """Render all machines, with the last build's payloads and generation, so that only real changes show."""
    cluster = build.cluster
    secrets = build.newest_secrets
    images = node_recipe.any_images(last.images)
    outlines = {role: outline(cluster, role) for role, _ in cluster.payloads}
    payloads = {kind: last.built_payload(build, *kind) for kind in cluster.payloads}
    settings = {kind: listing_of(node_recipe.settings(cluster, *kind, images)) for kind in cluster.payloads}
    systems = {arch: os_outline(cluster, arch) for _, arch in cluster.payloads}
    packages = chart_packages(build, cluster)
    machines = {}
    for node in cluster.nodes:
        image = payloads[node.role, node.arch]
        view = cluster.control_plane_view if node.has_generation else cluster.payload_view
        fetch = distribution.fetch(cluster, node, sha256=image.sha256, size=image.size)
        files = node_recipe.own_files(
            view,
            node,
            secrets,
            image,
            fetch=fetch,
            image=images,
            definitions=last.definitions,
            lineage=lineage,
            packages=packages,
        )
        machines[node.name] = Machine(
            node.role, outlines[node.role], settings[node.role, node.arch] | listing_of(files), systems[node.arch]
        )
    return machines
