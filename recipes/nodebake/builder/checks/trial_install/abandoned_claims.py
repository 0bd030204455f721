"""Find the claims whose application would continue without its data, as after a StatefulSet was renamed.

The update would succeed: a database initializes an empty volume, becomes ready, and accepts writes.
"""

import re
from collections.abc import Iterable, Iterator, Sequence

from nodebake.builder.checks.objects import workload_claims
from nodebake.builder.checks.trial_install.helm import Release
from nodebake.builder.checks.trial_install.selection import Selection, objects_of
from nodebake.builder.formats.helm import Forms
from nodebake.builder.render import kinds
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning
from nodebake.protocol.backups.claims import name_of

_REMEDY = "Restore the earlier name or value, or let the workload mount the existing claim"


def warnings(selection: Selection, previous: Forms, removed: Sequence[Release]) -> list[BakeWarning]:
    """Compare all present objects with all earlier ones, because a workload may move between releases and files.

    Both forms of a release are rendered without a server, so that `lookup` makes no difference between them.

    Args:
        removed: The earlier forms of the releases that the cluster file no longer has.
    """
    forms = [form for generations in previous.values() for form in generations.values()]
    earlier = [("extraObjects", form) for form in forms if isinstance(form, dict)]
    changed = [old for olds in selection.earlier.values() for old in olds.values() if isinstance(old, Release)]
    earlier += [(f"the release {old.chart.title}", item) for old in (*changed, *removed) for item in objects_of(old)]
    unchanged = [part for name, part in selection.parts.items() if name in previous and not selection.earlier[name]]
    known = _claims([*(item for _, item in earlier), *(item for part in unchanged for item in objects_of(part))])
    present = [item for part in selection.parts.values() for item in objects_of(part)]
    added = [(claim, item) for item in present for claim in sorted(_claims([item]) - known)]
    problems: dict[str, str] = {}
    for source, item, claim in _unused(earlier, present):
        if consequence := _consequence(item, present, added):
            problems.setdefault(claim, f"{source}: nothing mounts the claim {claim} any more, {consequence}")
    return [BakeWarning(Kind.ABANDONED_CLAIM, f"{text}. {_REMEDY}", claim) for claim, text in problems.items()]


def _unused(earlier: Sequence[tuple[str, Object]], present: Sequence[Object]) -> Iterator[tuple[str, Object, str]]:
    """Yield source, object and claim where nothing mounts a workload's claim any more, or a claim itself has left."""
    mounted = {claim for item in present for claim in workload_claims.mounted(item)}
    existing = _claims(present)
    for source, item in earlier:
        remaining = existing if item["kind"] == "PersistentVolumeClaim" else mounted
        yield from ((source, item, claim) for claim in sorted(_claims([item]) - remaining))


def _consequence(old: Object, present: Sequence[Object], added: Sequence[tuple[str, Object]]) -> str:
    """Return what happens to the application of an earlier object, or "" if it has left together with its claim.

    Args:
        added: The new claims, each with an object that is or mounts the claim.
    """
    title = kinds.stored_title(old)
    successors = [claim for claim, item in added if kinds.stored_title(item) == title]
    if not successors and title in map(kinds.stored_title, present):
        return f"so {kinds.title(old)} would run without its data"
    successors += [claim for claim, item in added if _programs(item) & _programs(old)]
    nearby = [claim for claim, item in added if kinds.namespace(item) == kinds.namespace(old)]
    successors = [claim for claim in successors if claim in nearby] or nearby or successors
    return f"and the new claim {successors[0]} would start empty" if successors else ""


def _claims(objects: Iterable[Object]) -> set[str]:
    """Return NAMESPACE/NAME of the claims that objects are or mount. A custom resource may use a claim unnoticed."""
    claims = set()
    for item in objects:
        claims |= workload_claims.mounted(item) | set(map(name_of, workload_claims.created(item)))
    return claims


def _programs(item: Object) -> set[str]:
    """Return the names of a workload's images, without registry, path, tag and digest."""
    images = kinds.texts_at(kinds.pod_template(item), "spec", "containers", "image")
    return {re.split("[:@]", image.rpartition("/")[2])[0] for image in images}
