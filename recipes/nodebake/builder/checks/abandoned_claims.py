"""Find the claims whose application would continue without its data, as after a StatefulSet was renamed.

The update would succeed: a database initializes an empty volume, becomes ready, and accepts writes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from nodebake.builder.checks import workload_claims
from nodebake.builder.checks.helm import Release
from nodebake.builder.checks.selection import Selection
from nodebake.builder.formats.helm import ChartInputs, Forms
from nodebake.builder.render import kinds
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning
from nodebake.protocol.claims import name_of

_REMEDY = "Restore the earlier name or value, or let the workload mount the existing claim"


def warnings(selection: Selection, previous: Forms) -> list[BakeWarning]:
    """Compare each release, and extraObjects as a whole, with their earlier forms.

    Both forms of a release are rendered without a server, so that `lookup` makes no difference between them.
    """
    parts = selection.parts
    extra_objects = [part.content for part in parts.values() if not isinstance(part, Release)]
    earlier = [form for forms in previous.values() for form in forms.values() if not isinstance(form, ChartInputs)]
    changes = [("extraObjects", earlier, extra_objects)]
    everything = list(extra_objects)
    for name, part in parts.items():
        if isinstance(part, Release):
            forms = [old for old in selection.earlier[name].values() if isinstance(old, Release)]
            earlier = [item for old in forms for item in old.isolated_objects]
            changes.append((f"the release {name}", earlier, part.isolated_objects))
            everything += part.isolated_objects
    in_use = _mounted(everything)
    problems = {
        claim: f"{source}: nothing mounts the claim {claim} any more, {consequence}"
        for source, old, new in changes
        for claim, consequence in _abandoned(old, new, in_use)
    }
    problems.update(_renamed_releases(selection, previous))
    return [BakeWarning(Kind.ABANDONED_CLAIM, f"{text}. {_REMEDY}", subject) for subject, text in problems.items()]


def _renamed_releases(selection: Selection, previous: Forms) -> Iterator[tuple[str, str]]:
    """Yield the title and a description of each release whose chart returns under a new name, with new claims."""
    removed = {
        form.archive: name
        for name, forms in previous.items()
        for form in forms.values()
        if isinstance(form, ChartInputs) and name not in selection.parts
    }
    for name, part in selection.parts.items():
        if isinstance(part, Release) and name not in previous and (old_name := removed.get(part.inputs.archive)):
            for claim in (claim for item in part.isolated_objects for claim in workload_claims.created(item)):
                yield old_name, f"the release {old_name} is now {name}, whose claim {name_of(claim)} would start empty"


def _abandoned(old: Sequence[Object], new: Sequence[Object], in_use: set[str]) -> Iterator[tuple[str, str]]:
    """Yield NAMESPACE/NAME and an explanation for each abandoned claim.

    A claim that leaves together with its workload is not abandoned, unless a new claim appears in its namespace.

    Args:
        old: The earlier objects of one release, or of extraObjects.
        new: Their present objects.
        in_use: The claims that any present object mounts.
    """
    added = sorted(_mounted(new) - _mounted(old))
    titles = {kinds.stored_title(item) for item in new}
    for item in old:
        for claim in sorted(workload_claims.mounted(item) - in_use):
            if successors := [name for name in added if name.startswith(f"{kinds.namespace(item)}/")]:
                yield claim, f"and the new claim {successors[0]} would start empty"
            elif kinds.stored_title(item) in titles:
                yield claim, f"so {kinds.title(item)} would run without its data"


def _mounted(objects: Iterable[Object]) -> set[str]:
    return {claim for item in objects for claim in workload_claims.mounted(item)}
