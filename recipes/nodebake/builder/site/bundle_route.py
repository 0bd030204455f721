"""Find the bundles to install first: no update skips a minor version of Kubernetes, or replaces all etcd members."""

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from nodebake.builder.model.history import History
from nodebake.builder.site.paths import Paths
from nodebake.protocol.artifacts.archive import BadPartError, read_manifest
from nodebake.protocol.updates import update_round


class Stage(NamedTuple):
    """An earlier bundle.

    Attributes:
        generation: The number of the bundle's generation.
        base: The number of the oldest generation that can take the bundle.
        file: The bundle, in the shared directory or in replaced/.
        place: The bundle's path in the shared directory.
    """

    generation: int
    base: int
    file: Path
    place: Path


def find(paths: Paths, history: History, goal: int) -> list[Stage]:
    """Return the fewest bundles that lead from the history's base to generation `goal` or a later one, in order.

    The bundles in replaced/ count too: a rollback, or the correction of a wrong receipt, makes them necessary again.
    If a bundle is missing on this host, the others are still returned.
    """
    reached = history.base.newest.number
    if reached >= goal:
        return []
    stages = list(_stages(paths, history, [*paths.updates, *sorted(paths.replaced.glob("*.tar"))]))
    route = []
    while reached < goal and (later := [stage for stage in stages if stage.generation > reached]):
        start = max(reached, min(stage.base for stage in later))
        if start >= goal:
            break
        route.append(max((stage for stage in later if stage.base <= start), key=lambda stage: stage.generation))
        reached = route[-1].generation
    return route


def advice(paths: Paths, history: History, bundle: Path, goal: int) -> list[str]:
    """Return lines that name the bundles to install, and those that this host lacks. `bundle` has the base `goal`."""
    reached = history.base.newest.number
    route = find(paths, history, goal)
    lines = []
    if route:
        names = ", ".join([*(stage.place.name for stage in route), bundle.name])
        lines.append(
            "No update skips a minor version of Kubernetes, or replaces all etcd members. "
            f"From generation {reached}, install in order: {names}"
        )
    for stage in (*route, Stage(history.newest.number, goal, bundle, bundle)):
        if stage.base > reached:
            lines.append(
                f"{stage.place.name} needs generation {stage.base} or later, and this host has no bundle that leads "
                f"there from generation {reached}. If the site needs one, get it from the host that has built it."
            )
        reached = stage.generation
    return lines


def _stages(paths: Paths, history: History, files: Iterable[Path]) -> Iterator[Stage]:
    """Yield the bundles of the generations after the base, except for the last one. Discarded trials are left out."""
    generations = {record.generation for record in history.after_base} - {history.newest}
    for file in files:
        try:
            with file.open("rb") as stream:
                manifest = update_round.parse(read_manifest(stream))
        except BadPartError, ValueError, LookupError:  # a damaged bundle, or one of Nodebake 0.3
            continue
        if manifest.generation in generations:
            number = manifest.generation.number
            is_complete = file.name.startswith(paths.update(number, is_complete=True).stem)
            yield Stage(number, manifest.base, file, paths.update(number, is_complete=is_complete))
