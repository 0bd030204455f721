"""Format tables for a terminal of 80 columns, on the build host and on the machines, which do not have rich.

No text is left out. A table that is too wide wraps its sentences within their columns. If that is not enough, the
cells with the longest words get lines of their own, so that names stay whole. Only a word that is longer than a line
is split.
"""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Sequence
from itertools import zip_longest

WIDTH = 80  # columns of a serial console, and of a BMC's text screen
_GAP = "  "
_READABLE_TEXT = 26  # columns; a sentence gets fewer only after all longer words have left their columns


def table(rows: Iterable[Sequence[str]], *, indent: int = 0) -> str:
    """Return the lines of lay_out() as one text, without a final newline."""
    return "\n".join(line for lines in lay_out(rows, indent=indent) for line in lines)


def lay_out(rows: Iterable[Sequence[str]], *, indent: int = 0) -> list[list[str]]:
    """Return the lines of each row. They have at most WIDTH characters, and no control characters.

    Args:
        rows: The cells, equally many in each row. A heading is a row too. Empty columns take no space.
        indent: Number of spaces before each line.
    """
    cells = [[_escape(cell) for cell in row] for row in rows]
    room = WIDTH - indent
    widths = _column_widths(list(zip(*cells, strict=True)), room)
    return [[(" " * indent + line).rstrip() for line in _row_lines(row, widths, room)] for row in cells]


def _column_widths(columns: Sequence[Sequence[str]], room: int) -> list[int]:
    # For each column, the widths that its cells need, in ascending order. The widest cells give way first: a sentence
    # shrinks to its longest word, and then leaves the column.
    needs = [sorted({0, *map(_longest_word, column), *map(_readable_width, column)}) for column in columns]
    while _line_length([need[-1] for need in needs]) > room:
        max(needs, key=lambda need: need[-1]).pop()
    widths = [need[-1] for need in needs]
    for index, column in enumerate(columns):
        unwrapped = max((len(cell) for cell in column if _longest_word(cell) <= widths[index]), default=0)
        widths[index] = min(unwrapped, widths[index] + room - _line_length(widths))
    return widths


def _row_lines(row: Sequence[str], widths: Sequence[int], room: int) -> list[str]:
    """Return a row's lines. A first cell that does not fit its column stands above the row, and other cells below."""
    above: list[str] = []
    below: list[str] = []
    columns = []
    for index, (cell, width) in enumerate(zip(row, widths, strict=True)):
        fits = _longest_word(cell) <= width
        if width:
            columns.append(_wrap(cell, width) if fits else [])
        if not fits and index == 0:
            above = _wrap(cell, room)
        elif not fits:
            column_start = _line_length(widths[:index]) + len(_GAP)
            margin = max(len(_GAP), min(column_start, room - _readable_width(cell)))
            below += [" " * margin + line for line in _wrap(cell, room - margin)]
    used_widths = [width for width in widths if width]
    lines = [_GAP.join(map(str.ljust, parts, used_widths)) for parts in zip_longest(*columns, fillvalue="")]
    return [*above, *lines, *below]


def _readable_width(cell: str) -> int:
    return max(min(len(cell), _READABLE_TEXT), _longest_word(cell))


def _longest_word(cell: str) -> int:
    return max(map(len, cell.split()), default=0)


def _line_length(widths: Sequence[int]) -> int:
    return sum(width + len(_GAP) for width in widths if width) - len(_GAP)


def _wrap(cell: str, width: int) -> list[str]:
    return textwrap.wrap(cell, width, break_on_hyphens=False)


def _escape(cell: str) -> str:
    return "".join(character if character.isprintable() else "?" for character in " ".join(cell.split()))
