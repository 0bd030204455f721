"""Generate the reference page of the build's warnings from their table."""

from __future__ import annotations

from nodebake.builder.util.warning_kinds import Group, Kind

INTRODUCTION = """\
<!-- Generated from the code. To write this page again: pytest --update-golden tests/test_warning_table.py -->

# Build warnings

Each warning ends with its name in brackets: a kind from the tables below, followed by its subject if it has one.
Most warnings let the build pass, and appear at its end. If nothing has changed, `doit` prints only their names, and the
[report](report.md) has the full texts.

## Acknowledge a warning

If you accept the problem, copy the name into the cluster file:

```yaml
acknowledgedWarnings:
  - low-redundancy                     # this is a test cluster
  - pod-security:Deployment/shop/web   # only this object
```

A kind alone acknowledges all its subjects, including future ones. The names of earlier versions still work, and a
name that matches no warning has no effect. Acknowledged warnings appear only in the report. Acknowledging does not
affect machines or create a generation.

Errors cannot be acknowledged. Some errors name an [`accept=`](history.md#accept-a-rejected-change) argument, which
applies to one command.
"""
NOTES = {
    Group.STOP: """\
These warnings mean a loss of data, a leak of secrets or a certain failure. Until you correct or acknowledge them, a
build fails before it records a generation or writes media or a bundle. `doit export` and `doit validate` fail too,
but they do not compare objects with earlier generations. `doit diff` fails for a secret that Git does not ignore.
The other commands still work, and so do the tasks `admin`, `binaries`, `os` and `packages`.

A claim needs no backup if it [opts out](../runbook/back-up-volumes.md). The build does not know the claims that a
controller creates. In the name of a StatefulSet's claim, `N` stands for the pod's number.
""",
}


def page() -> str:
    """Return recipes/docs/reference/warnings.md."""
    paragraphs = [INTRODUCTION]
    for group in Group:
        rows = [f"| `{kind}` | {kind.subject} | {kind.meaning} |\n" for kind in Kind if kind.group is group]
        table = "".join(["| kind | subject | meaning |\n|---|---|---|\n", *rows])
        paragraphs += filter(None, (f"## {group.value}\n", NOTES.get(group), table))
    return "\n".join(paragraphs)
