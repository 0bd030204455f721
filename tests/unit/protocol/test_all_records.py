"""The rules of protocol/typed_json.py hold for each record of the product. The values come from fixed seeds."""

import json
from collections.abc import Iterator
from datetime import datetime
from typing import Any, get_args, get_origin

import pytest

from nodebake.protocol.typed_json import INLINE, Reader, UnreadableRecord, fields_of
from tests.support.compatibility.record_values import all_readers, as_json, example, is_mapping, is_record, without_none

READERS = all_readers()
pytestmark = pytest.mark.parametrize("reader", READERS.values(), ids=READERS)
ONE_OF_EACH_TYPE = (None, True, 7, 0.5, "s3cret", ["s3cret"], {"s3cret": 7})


def places(kind: Any, parent: Any, key: str | int, path: str = "") -> Iterator[tuple[Any, Any, str | int, str]]:
    """Yield type, container, key and path of parent[key], and of all values within it."""
    yield kind, parent, key, path
    yield from _inner_places(without_none(kind), parent[key], path)


def _inner_places(kind: Any, document: Any, path: str) -> Iterator[tuple[Any, Any, str | int, str]]:
    if is_record(kind):
        for index, (key, field) in enumerate(fields_of(kind).items()):
            if key == INLINE.name:
                yield from _inner_places(field.kind, document, path)
            else:
                yield from places(field.kind, document, key if isinstance(document, dict) else index, f"{path}.{key}")
    elif is_mapping(kind):
        key = min(document)
        yield from places(get_args(kind)[1], document, key, f"{path}.{key}")
    elif get_origin(kind) and isinstance(document, list):
        yield from places(get_args(kind)[0], document, 0, f"{path}[0]")


def wrong_values(kind: Any, right: Any) -> list[Any]:
    accepted = {type(right)}
    if kind != without_none(kind):
        accepted.add(type(None))
    kind = without_none(kind)
    if kind is float:
        accepted.add(int)
    if is_record(kind) and issubclass(kind, tuple):
        accepted |= {list, dict}
    if kind is datetime:
        accepted.remove(str)
    return [] if kind is Any else [value for value in ONE_OF_EACH_TYPE if type(value) not in accepted]


@pytest.mark.parametrize("has_arrays", [False, True], ids=["objects", "arrays"])
def test_a_record_survives_json(reader: Reader, has_arrays: bool) -> None:
    for seed in range(12):
        value = example(reader.kind, seed)
        assert reader.parse(json.dumps(as_json(value, has_arrays=has_arrays))) == value, seed


@pytest.mark.parametrize("has_arrays", [False, True], ids=["objects", "arrays"])
def test_a_later_version_may_add_a_field_anywhere(reader: Reader, has_arrays: bool) -> None:
    value = example(reader.kind, 0)
    root = [as_json(value, has_arrays=has_arrays)]
    for kind, parent, key, _ in list(places(reader.kind, root, 0)):
        if is_record(without_none(kind)):
            _extend(parent[key])
    assert reader.parse(json.dumps(root[0])) == value


def _extend(document: Any) -> None:
    if isinstance(document, dict):
        document["added later"] = {"any": [1]}
    else:
        document.append({"any": [1]})


def test_a_wrong_type_in_any_field_is_refused_with_record_field_and_remedy(reader: Reader) -> None:
    assert reader.name and reader.remedy
    root = [as_json(example(reader.kind, 0))]
    for kind, parent, key, path in list(places(reader.kind, root, 0)):
        right = parent[key]
        for wrong in wrong_values(kind, right):
            parent[key] = wrong
            with pytest.raises(UnreadableRecord) as raised:
                reader.parse(json.dumps(root[0]))
            subject = f"the field {path.removeprefix('.')}" if path else "it"
            assert raised.value.problem.startswith(f"cannot read {reader.name}: {subject} must be "), wrong
            assert raised.value.remedy == reader.remedy
            assert "s3cret" not in str(raised.value)
        parent[key] = right


def test_no_beginning_of_a_record_counts_as_a_record(reader: Reader) -> None:
    text = json.dumps(as_json(example(reader.kind, 0)))
    for size in (0, 1, len(text) // 2, len(text) - 1):
        with pytest.raises(UnreadableRecord):
            reader.parse(text[:size])
