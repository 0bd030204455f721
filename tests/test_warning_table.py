"""The table of warnings generates their page."""

from nodebake.builder.util.installation import PACKAGE
from nodebake.builder.util.warning_kinds import Group, Kind


def test_at_most_45_kinds_let_a_build_pass():
    assert len([kind for kind in Kind if kind.group is not Group.STOP]) <= 45


def test_the_table_has_no_unused_kind():
    code = "".join(path.read_text() for path in PACKAGE.glob("builder/**/*.py") if path.name != "warning_kinds.py")
    assert [kind for kind in Kind if f"Kind.{kind.name}" not in code] == []
