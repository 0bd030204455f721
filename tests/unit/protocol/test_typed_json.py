"""The reader of all records."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from enum import StrEnum
from typing import Annotated, NamedTuple

import pytest

from nodebake.protocol.typed_json import Key, Reader, UnreadableRecord


class Color(StrEnum):
    RED = "red"


class Point(NamedTuple):
    x: int
    y: float = 0


@dataclass(frozen=True)
class Drawing:
    title: str
    points: Mapping[str, tuple[Point, ...]] = field(default_factory=dict)
    color: Color | None = None
    drawn: Annotated[datetime | None, Key("drawnAt")] = None


DRAWING = Reader(Drawing, "the drawing", "Draw it again")


def test_unknown_fields_are_ignored_and_missing_fields_get_their_defaults() -> None:
    fields = {"title": "a", "later": [], "points": {"p": [[1], [1, 2, "later"], {"x": 3}]}, "color": "red"}
    drawing = DRAWING.parse(json.dumps(fields))
    assert drawing == Drawing("a", {"p": (Point(1), Point(1, 2), Point(3))}, Color.RED)
    assert drawing.color is Color.RED


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "it is not valid JSON"),
        (b"\xff", "it is not valid JSON"),
        pytest.param("[" * 100_000, "it is not valid JSON", id="nested"),
        ("null", "it must be an object, but is null"),
        ("{}", "the field title is missing"),
        ('{"title": 1}', "the field title must be a string, but is an integer"),
        (
            '{"title": "", "points": {"p": [[true]]}}',
            "the field points.p[0].x must be an integer, but is true or false",
        ),
        ('{"title": "", "points": {"\\u001b": 1}}', "the field points.\\x1b must be an array, but is an integer"),
        ('{"title": "", "points": {"p": [[]]}}', "the field points.p[0].x is missing"),
        ('{"title": "", "drawnAt": "2020-01-01"}', "the field drawnAt must be a time in ISO 8601 with a time zone"),
        ('{"title": "", "color": "secret"}', "the field color has a value that this version of Nodebake does not know"),
    ],
)
def test_an_error_names_the_record_the_field_and_the_remedy(text: str | bytes, reason: str) -> None:
    with pytest.raises(UnreadableRecord) as raised:
        DRAWING.parse(text)
    assert str(raised.value) == f"cannot read the drawing: {reason}. Draw it again"


def test_a_required_field_gets_no_default() -> None:
    with pytest.raises(UnreadableRecord, match="the field points is missing"):
        Reader(Drawing, "the drawing", "", required=("points",)).parse('{"title": ""}')


def test_an_unknown_key_of_a_config_map_need_not_be_json() -> None:
    assert DRAWING.parse_values({"title": '"a"', "later": "plain text"}) == Drawing("a")
    with pytest.raises(UnreadableRecord, match="the field title is not valid JSON"):
        DRAWING.parse_values({"title": "a"})
