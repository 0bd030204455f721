"""Find the Secrets that have left extraObjects although an object still needs them.

The update would delete what may be the only copy of a database's password.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final

from nodebake.builder.checks.objects import names
from nodebake.builder.formats.helm import ChartInputs, Forms
from nodebake.builder.model.settings import leaves
from nodebake.builder.render import kinds, operator_objects
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning

# In the path of a field that may name a Secret. Other fields, such as a database's name, often have the same value.
_SECRET_FIELD: Final = re.compile("auth|cert|credential|key|password|secret|tls|token", re.IGNORECASE)


def warnings(others: Iterable[BakeWarning], previous: Forms, present: Sequence[Object]) -> list[BakeWarning]:
    """Return a warning for each missing Secret that an earlier generation had.

    Args:
        others: The warnings of names.py, which finds the missing objects in the fields that it knows.
        present: The objects of extraObjects and of the releases.
    """
    earlier = [form for forms in previous.values() for form in forms.values() if not isinstance(form, ChartInputs)]
    secrets = {(kinds.namespace(item), item["metadata"]["name"]) for item in earlier if item["kind"] == "Secret"}
    for item in present:
        secrets -= {(kinds.namespace(item), name) for kind, name, _ in names.declared(item) if kind == "Secret"}
    missing = {warning.subject for warning in others if warning.kind == Kind.MISSING_OBJECT}
    cluster_scoped = kinds.cluster_scoped(present)
    found = []
    for namespace, name in sorted(secrets):
        subject = f"{namespace}/{name}"
        users = ["a workload"] if f"Secret/{subject}" in missing else []
        users += [kinds.title(item) for item in present if _names_secret(item, namespace, name, cluster_scoped)]
        if users:
            text = (
                f"the Secret {subject} has left extraObjects, so the update would delete it, but {users[0]} still "
                "needs it. Restore its manifest"
            )
            found.append(BakeWarning(Kind.LOST_SECRET, text, subject))
    return found


def _names_secret(item: Object, namespace: str, name: str, cluster_scoped: set[tuple[str, str]]) -> bool:
    """Return whether a custom resource or a StorageClass has the name of a Secret in a field for such names."""
    if kinds.group_kind(item)[0] in operator_objects.OWN_GROUPS and item["kind"] != "StorageClass":
        return False
    if kinds.is_definition(item):
        return False
    fields = [(str(path), value) for path, value in leaves(item) if path[0] != "metadata"]
    namespaces = [kinds.namespace(item), *(value for path, value in fields if "namespace" in path.lower())]
    spellings = [f"{namespace}/{name}"]
    if namespace in namespaces or kinds.group_kind(item) in cluster_scoped:
        spellings.append(name)
    return any(value in spellings and _SECRET_FIELD.search(path) for path, value in fields)
