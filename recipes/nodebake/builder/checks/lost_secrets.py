"""Find the Secrets that have left extraObjects although a workload still needs them.

Git ignores the manifests of Secrets, so a clone lacks them. In a directory of manifests, nothing else would notice
that, and the update would delete what may be the only copy of a database's password.
"""

from __future__ import annotations

from collections.abc import Iterable

from nodebake.builder.formats.helm import ChartInputs, Forms
from nodebake.builder.render import kinds
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning


def warnings(others: Iterable[BakeWarning], previous: Forms) -> list[BakeWarning]:
    """Return a warning for each missing Secret that an earlier generation had.

    Args:
        others: The warnings of names.py, which finds the missing objects.
    """
    earlier = [form for forms in previous.values() for form in forms.values() if not isinstance(form, ChartInputs)]
    secrets = {f"{kinds.namespace(item)}/{item['metadata']['name']}" for item in earlier if item["kind"] == "Secret"}
    missing = {warning.subject for warning in others if warning.kind == Kind.MISSING_OBJECT}
    text = (
        "the Secret {} has left extraObjects, so the update would delete it, but a workload still needs it. "
        "If git ignores its file, copy that file to this host"
    )
    return [
        BakeWarning(Kind.LOST_SECRET, text.format(name), name)
        for name in sorted(secrets)
        if f"Secret/{name}" in missing
    ]
