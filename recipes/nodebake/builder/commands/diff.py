"""Implement `doit diff`: show what an update would change. Nothing is downloaded, and the site stays as it is."""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Literal, NamedTuple

from nodebake.builder.artifacts import node as node_recipe
from nodebake.builder.commands.result import Result
from nodebake.builder.credentials import store
from nodebake.builder.model import distribution
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.site import certificate_dates, last_build
from nodebake.builder.site.context import Build
from nodebake.builder.site.facts import declared
from nodebake.builder.site.last_build import LastBuild
from nodebake.builder.site.outline import IMAGE, OBJECT, RELEASE, SYSTEM, UNBUILT, Listing, listing_of, outline
from nodebake.builder.tasks.nodefiles import chart_packages
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.progress import abbreviate
from nodebake.protocol import paths
from nodebake.protocol.machine import restarts
from nodebake.protocol.updates import facts
from nodebake.protocol.updates.ancestry import Head

_ONLY_LOCKED = "This applies to `doit update os=locked`. Debian's updates are unknown without a download."


class Machine(NamedTuple):
    software: Listing
    node_files: Listing


@dataclass(frozen=True)
class _Change:
    """The change of one machine. The names of the attributes are the keys in the JSON output.

    Attributes:
        status: "unknown" if only the parts in `unknown` may differ. Only that and "changed" have further values.
        added: Names in the machine's Listing, sorted. So are `removed` and `modified`.
        versions: Name, old version and new version of each modified ingredient of the payload.
        unknown: The parts that only a build reveals, and that may change. The next values assume that they do.
        new_payload: None in place of False if a part is unknown.
        restarts: Names of units, like `reloads` and `stops`. None in place of no names if a part is unknown.
        drain: Whether the machine's pods move.
        reboot: Whether the machine restarts with a new image or kernel arguments, unless the machine has its own Linux.
    """

    status: Literal["changed", "unknown", "unchanged", "new", "removed"]
    added: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()
    modified: tuple[str, ...] = ()
    versions: tuple[tuple[str, str, str], ...] = ()
    unknown: tuple[str, ...] = ()
    new_payload: bool | None = False
    restarts: tuple[str, ...] | None = ()
    reloads: tuple[str, ...] = ()
    stops: tuple[str, ...] = ()
    drain: bool = False
    reboot: bool = False


_UNCHANGED = _Change("unchanged")
# These files change only together with others.
_DERIVED = {paths.SETTINGS, paths.NODE_SETTINGS, paths.SETTINGS_PART, paths.IDENTITY_PART, paths.PROGRAM_DIGESTS}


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
    preview = preview_of(build, build.cluster, renew=True)
    earlier = preview_of(build, other) if other else None
    new_facts = declared(preview)
    old_facts = history.facts
    if earlier:
        old_facts = {**declared(earlier), facts.REVOKED: history.facts.get(facts.REVOKED, {})}
    next_facts = {**new_facts, facts.REVOKED: facts.revoked_after(old_facts, new_facts)}
    old = _planned(earlier, last, Head(history.lineage, old_facts)) if earlier else _built(last)
    new = _planned(preview, last, Head(history.lineage, next_facts), debian_updates=build.debian == "current")
    changes = facts.between({topic: old_facts.get(topic, {}) for topic in new_facts}, new_facts)
    groups: dict[_Change, list[str]] = {}
    catalogs = {machine.software.get("architectures") for machine in (*old.values(), *new.values())}
    is_mixed = any(" " in architectures.text for architectures in catalogs if architectures)
    for name in {**new, **old}:
        groups.setdefault(_change(old.get(name), new.get(name), is_mixed=is_mixed), []).append(name)
    warnings = [_ONLY_LOCKED] if build.debian is None and build.updates_debian else []
    warnings += certificate_dates.advice(build.cluster, preview.newest_secrets, build.now)
    document = {
        "changed": any(change != _UNCHANGED for change in groups),
        "changes": [change._asdict() for change in changes],
        "groups": [_document(change, names) for change, names in groups.items()],
        "warnings": warnings,
    }
    return Result("\n".join([*facts.describe(changes), *_text(groups, changes), *warnings]), document)


def preview_of(build: Build, cluster: Cluster, *, renew: bool = False) -> Build:
    """Return the build of a cluster, with placeholders for the secrets that it would generate. See store.preview()."""
    preview = replace(build, cluster=cluster)
    preview.newest_secrets = store.preview(build.store_dir, cluster, now=build.now, renew=renew, key=build.key)
    return preview


def _document(change: _Change, names: Sequence[str]) -> dict[str, object]:
    changed_versions = {name: {"old": old, "new": new} for name, old, new in change.versions}
    return {"machines": names, **asdict(change), "versions": changed_versions}


def _text(groups: Mapping[_Change, Sequence[str]], changes: Sequence[facts.Change]) -> Iterator[str]:
    for change, names in groups.items():
        if change != _UNCHANGED:
            yield f"{abbreviate(names)}:"
            yield from (f"  {line}" for line in _lines(change))
    if list(groups) == [_UNCHANGED]:
        yield "No file on a running machine changes." if changes else "No machine changes."
    elif _UNCHANGED in groups:
        yield f"Unchanged: {abbreviate(groups[_UNCHANGED])}"


def _lines(change: _Change) -> Iterator[str]:
    if change.status in ("new", "removed"):
        is_new = change.status == "new"
        yield (
            "new: install it from its ISO"
            if is_new
            else "removed: it loses its access to the cluster, and keeps its disks"
        )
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
    yield from (f"{UNBUILT}{name}: unknown without a build, assumed to change" for name in change.unknown)
    yield "payload: " + {True: "new", False: "the same", None: "unknown"}[change.new_payload]
    impact = restarts.Impact(change.restarts or (), change.reloads, change.stops)
    yield impact.describe(no_restarts="unknown" if change.unknown else "nothing")
    if change.reboot:
        yield "reboot: yes, unless the machine has its own Linux"
    yield "drain: yes, its pods move" if change.drain else "drain: no"


def _change(old: Machine | None, new: Machine | None, *, is_mixed: bool) -> _Change:
    if old is None or new is None:
        return _Change("new" if new else "removed")
    if old == new:
        return _UNCHANGED
    before = old.software | old.node_files
    after = new.software | new.node_files
    different = {name for name, _ in before.items() ^ after.items()} - _DERIVED
    unknown = sorted(name.removeprefix(UNBUILT) for name in different & after.keys() if name.startswith(UNBUILT))
    names = sorted(name for name in different if not name.startswith(UNBUILT))
    modified = [name for name in names if name in before and name in after]
    # Only software has versions. The texts of node files may be secret, and must never be shown.
    ingredients = [name for name in modified if name in new.software and not name.startswith("/")]
    role = json.loads(after[paths.NODE_JSON].text)["role"]
    # A worker gets only the images for its own architecture.
    images = [name for name in names if is_mixed and role == "worker" and name.startswith(IMAGE)]
    unknown += [f"this architecture's part of the {name}" for name in images]
    software = [name for name in names if name in old.software or name in new.software]
    new_payload = any(not name.startswith(SYSTEM) and name not in images for name in software)
    reboot = SYSTEM in after and any(name.startswith((SYSTEM, paths.KERNEL_ARGS)) for name in (*names, *unknown))
    has_pods = role in ("control-plane", "worker")
    impact = restarts.impact(_on_disk(before), _on_disk(after))
    return _Change(
        "changed" if names != images else "unknown",
        added=tuple(name for name in names if name not in before),
        removed=tuple(name for name in names if name not in after),
        modified=tuple(modified),
        versions=tuple((name, before[name].text, after[name].text) for name in ingredients),
        unknown=tuple(unknown),
        new_payload=new_payload if new_payload or not unknown else None,
        restarts=tuple(impact.restarted) if impact.restarted or not unknown else None,
        reloads=tuple(impact.reloaded),
        stops=tuple(impact.stopped),
        drain=impact.needs_drain or (reboot and has_pods),
        reboot=reboot,
    )


def _on_disk(listing: Listing) -> restarts.Files:
    return {name: listing[name] for name in listing if name[0] == "/" and not name.startswith(paths.CURRENT_PAYLOAD)}


def _built(last: LastBuild) -> dict[str, Machine]:
    settings = {key: listing_of(last.shared_files(key)) for key in last.settings}
    return {
        name: Machine(
            last.outlines[machine["outline"]], settings[machine["settings"]] | listing_of(last.own_files(name))
        )
        for name, machine in last.machines.items()
    }


def _planned(build: Build, last: LastBuild, head: Head, *, debian_updates: bool = False) -> dict[str, Machine]:
    """Render all machines, with the last build's payloads and generation, so that only real changes show."""
    cluster = build.cluster
    secrets = build.newest_secrets
    images = node_recipe.any_images(last.images)
    left_out = {arch: last.left_out_modules(build, arch) for arch in {node.arch for node in cluster.nodes}}
    outlines = {
        (role, arch): outline(build, role, arch, left_out[arch], debian_updates=debian_updates)
        for role, arch in cluster.payloads
    }
    payloads = {kind: last.built_payload(*kind) for kind in cluster.payloads}
    settings = {role: listing_of(node_recipe.settings(cluster, role, images)) for role, _ in cluster.payloads}
    packages = chart_packages(build, last.crds)
    machines = {}
    for node in cluster.nodes:
        kind = (node.role, node.arch)
        image = payloads[kind]
        view = cluster.control_plane_view if node.has_generation else cluster.payload_view
        fetch = distribution.fetch(cluster, node, size=image.size)
        files = node_recipe.own_files(
            view,
            node,
            secrets,
            image,
            fetch=fetch,
            image=images,
            definitions=last.definitions,
            lineage=head.lineage,
            facts=head.facts,
            packages=packages,
        )
        machines[node.name] = Machine(outlines[kind], settings[node.role] | listing_of(files))
    return machines
