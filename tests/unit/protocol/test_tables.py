"""Tables fit 80 columns, and lose no text."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from nodebake.protocol.tables import lay_out, table

WORDS = st.integers(1, 100).map(lambda length: ("ab-" * 40)[:length])
CELLS = st.lists(WORDS, max_size=3).map(" ".join)
ROWS = st.integers(1, 9).flatmap(lambda count: st.lists(st.tuples(*[CELLS] * count), max_size=3))


@given(ROWS)
def test_any_table_fits_and_keeps_its_words(rows: list[tuple[str, ...]]) -> None:
    for row, lines in zip(rows, lay_out(rows, indent=2), strict=True):
        words = " ".join(row).split()
        printed = " ".join(lines).split()
        assert all(len(line) <= 80 for line in lines)
        assert Counter("".join(printed)) == Counter("".join(words))
        assert {word for word in words if len(word) <= 76} <= set(printed)


def test_columns_are_aligned_and_control_characters_replaced() -> None:
    assert table([("NAME", "", "STATE"), ("worker-1", "", "a\x1b\nb")]) == "NAME      STATE\nworker-1  a? b"


def test_a_sentence_wraps_within_its_column() -> None:
    assert table([("name", "word " * 16)]).splitlines() == ["name " + " word" * 15, "      word"]


def test_a_long_name_gets_its_own_line_and_moves_no_other_row() -> None:
    name = "n" * 70
    rows = [("short", "control-plane", "file"), (name, "worker", "file"), ("other", "etcd", name)]
    assert table(rows).splitlines() == [
        "short  control-plane  file",
        name,
        "       worker         file",
        "other  etcd",
        name.rjust(80),
    ]


def test_a_sentence_gets_narrower_before_it_leaves_its_column() -> None:
    rows = [
        ("control-plane-rack-01", "control-plane", "healthy", "Ready", "v1.37.1"),
        ("worker-1", "worker", "not healthy", "NotReady, DiskPressure, cordoned", "v1.37.1"),
    ]
    assert table(rows).splitlines() == [
        "control-plane-rack-01  control-plane  healthy      Ready                 v1.37.1",
        "worker-1               worker         not healthy  NotReady,             v1.37.1",
        "                                                   DiskPressure,",
        "                                                   cordoned",
    ]
