"""Generate the reference of the build's warnings from their table."""

from nodebake.builder.util.warning_kinds import Group, Kind

NOTES = {
    Group.STOP: """\
These warnings mean a loss of data, a leak of secrets or a certain failure. Until you correct or acknowledge them, a
build writes no media and no bundle. `doit export` and `doit validate` fail too, but they do not compare objects with
earlier generations. `doit diff` fails for a secret that Git does not ignore.

The build does not know the claims that a controller creates. In the name of a StatefulSet's claim, `N` stands for the
pod's number.
""",
}


def tables() -> str:
    """Return a section for each group of warnings."""
    paragraphs = []
    for group in Group:
        rows = [f"| `{kind}` | {kind.subject} | {kind.meaning} |\n" for kind in Kind if kind.group is group]
        table = "".join(["| kind | subject | meaning |\n|---|---|---|\n", *rows])
        paragraphs += filter(None, (f"## {group.value}\n", NOTES.get(group), table))
    return "\n".join(paragraphs)
