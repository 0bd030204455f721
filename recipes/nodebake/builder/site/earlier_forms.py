"""Keep the forms that releases and extraObjects have had since the base generation, to check upgrades from them.

They may be secret, so they are a part of the secret store's copy of the last build (last_build.py).
"""

import base64
import hashlib
from typing import Any

from nodebake.builder.formats import helm
from nodebake.builder.model.history import History
from nodebake.builder.render import kinds, operator_objects
from nodebake.builder.site.context import Build
from nodebake.builder.sources import charts
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning


def extended(kept: Object, build: Build) -> Object:
    """Add the newest generation to an earlier result or to {}, and drop what is older than the last `since=`.

    Returns:
        "generations": The numbers of the generations that were added.
        "changes": Title -> [generation, form] for each change. A form is an object, [SHA-256 of the chart, values],
            or None after a removal.
        "archives": SHA-256 (hex) -> the chart in base64.
    """
    history = build.ownership.history().without_receipt
    number = history.newest.number
    manifests, _ = operator_objects.read(build.cluster.extra_objects)
    current: Object = {kinds.title(manifest.content): manifest.content for manifest in manifests}
    archives = dict(kept.get("archives", {}))
    for chart in build.cluster.helm_charts:
        archive = helm.archive(charts.obtain(chart, build.host))
        sha256 = hashlib.sha256(archive).hexdigest()
        archives[sha256] = base64.b64encode(archive).decode()
        current[chart.title] = [sha256, helm.values(chart)]
    changes = {}
    for title in sorted({*current, *kept.get("changes", ())}):
        entries = kept.get("changes", {}).get(title, [])
        if not entries or entries[-1][1] != current.get(title):
            entries = [*entries, [number, current.get(title)]]
        if entries := _from_base(entries, history):
            changes[title] = entries
    used = {form[0] for entries in changes.values() for _, form in entries if isinstance(form, list)}
    generations = {number, *kept.get("generations", ())}
    return {
        "generations": sorted(other for other in generations if other >= history.base.newest.number),
        "changes": changes,
        "archives": {sha256: archives[sha256] for sha256 in sorted(used)},
    }


def first_and_last(kept: Object, history: History) -> helm.Forms:
    """Return the first form of everything from the base on, and the last form, each with a generation that had it.

    A forged receipt must not hide a loss of data. So the forms that only the receipt rules out follow, as helm.Forms
    describes.
    """
    forms = _first_and_last(kept, history)
    if history.without_receipt.base.newest < history.base.newest:
        for title, older in _first_and_last(kept, history.without_receipt).items():
            known = forms.setdefault(title, {})
            known |= {-number: form for number, form in older.items() if form not in known.values()}
    return forms


def _first_and_last(kept: Object, history: History) -> helm.Forms:
    forms: helm.Forms = {}
    for title, changes in kept.get("changes", {}).items():
        entries = [entry for entry in _from_base(changes, history) if entry[1]]
        for number, form in entries[:1] + entries[-1:]:
            inputs = form
            if isinstance(form, list):
                inputs = helm.ChartInputs(base64.b64decode(kept["archives"][form[0]]), form[1])
            forms.setdefault(title, {})[max(number, history.base.newest.number)] = inputs
    return forms


def warnings(kept: Object, history: History) -> list[BakeWarning]:
    """Warn if the base or the last generation is not among those that were kept."""
    numbers = {history.base.newest.number, history.newest.number} - {0, *kept.get("generations", ())}
    text = (
        "cannot check the upgrade of extraObjects and helmCharts from generation {}: the secret store has no copy of "
        "them. Use the store of the host that has built the generation, or bring a receipt of a later generation"
    )
    return [BakeWarning(Kind.UNCHECKED_UPGRADE, text.format(number), str(number)) for number in sorted(numbers)]


def _from_base(entries: list[Any], history: History) -> list[Any]:
    """Return the change that was in effect in the base generation, unless it is a removal, and all later changes."""
    base = history.base.newest.number
    older = [entry for entry in entries if entry[0] <= base]
    return [entry for entry in older[-1:] if entry[1]] + entries[len(older) :]
