"""Read the JSON records that Nodebake stores and exchanges. The type hints of a record are its format.

Two versions share a cluster during an update and after a rollback, so all records follow the same rules:

- A reader ignores the keys and the trailing array elements that it does not know.
- A missing field gets its default. A field that a new version adds must therefore have a default.
- A writer stores only the fields that it knows, because it cannot keep the others up to date. So a new field can
  return to its default while an earlier version runs. Anything that must survive that needs a record of its own.
- A wrong type raises UnreadableRecord. The caller must not treat such a record as empty or absent.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from datetime import datetime
from enum import Enum
from functools import cache, lru_cache
from itertools import count
from pathlib import Path
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Literal,
    NamedTuple,
    Union,
    cast,
    get_args,
    get_origin,
    get_type_hints,
)

from .errors import AgentError

_Convert = Callable[[Any], Any]

_SCALARS: dict[type, tuple[type, ...]] = {str: (str,), bool: (bool,), int: (int,), float: (float, int)}
_JSON_NAMES = {
    NoneType: "null",
    bool: "true or false",
    int: "an integer",
    float: "a number",
    str: "a string",
    list: "an array",
    tuple: "an array",
    dict: "an object",
}
_LARGE = 1 << 14  # bytes. Smaller records must not displace the facts of 5,000 machines from the cache
_LONGEST_FIELD = 200  # characters in an error message. Keys can be untrusted input

# Remedies that several records share
APPLY_AGAIN = "Copy this machine's current node.tar to a directory on the machine, and run: sudo nodebake apply DIR"
CHECK_VERSIONS = "Run `sudo nodebake status` on both machines, and bring the one with the older Nodebake up to date"


class UnreadableRecord(AgentError, ValueError):
    """A record exists, but it is damaged or has a format that this version does not know."""


@dataclasses.dataclass(frozen=True)
class Key:
    """The key of a field whose name differs in JSON, as in `token_id: Annotated[str, Key("tokenId")]`."""

    name: str


INLINE = Key("")  # the field is a record whose keys are in the enclosing object


@dataclasses.dataclass(frozen=True)
class Reader[T]:
    """The reader of one kind of record.

    Attributes:
        kind: A dataclass, a named tuple, or a collection. A named tuple is read from an array or from an object.
        name: Completes "cannot read ...", and says where the record is.
        remedy: What the operator can do if the record is unreadable, as a sentence without a final period.
        required: Keys that every version has written. Without them the record is damaged, even if they have defaults.
    """

    kind: type[T]
    name: str
    remedy: str
    required: tuple[str, ...] = ()

    def parse(self, text: str | bytes) -> T:
        """Return the record in a JSON text, or raise UnreadableRecord."""
        return self.convert(self._loads(text, "it"))

    def read(self, file: Path) -> T | None:
        """Return the record in a file, or None if the file does not exist. Raise UnreadableRecord or OSError."""
        try:
            return self.parse(file.read_bytes())
        except FileNotFoundError:
            return None

    def parse_values(self, data: Mapping[str, str]) -> T:
        """Return the record in a ConfigMap's data, where each key is a field and each value is JSON."""
        known = data.keys() & fields_of(cast(Any, self.kind))
        return self.convert({key: self._loads(data[key], f"the field {key}") for key in known})

    def convert(self, value: object) -> T:
        """Return the record in parsed JSON, or raise UnreadableRecord."""
        try:
            for key in self.required:
                if key not in _checked(value, dict):
                    raise _Mismatch("is missing", key)
            return cast(T, _converter(cast(Any, self.kind))(value))
        except _Mismatch as mismatch:
            raise self.error(mismatch.describe()) from None

    def at(self, name: str, remedy: str) -> Reader[T]:
        """Return the reader for the same kind of record in another place."""
        return dataclasses.replace(self, name=name, remedy=remedy)

    def error(self, reason: str) -> UnreadableRecord:
        """Return the error for a defect that the caller has found, for example in the record's compression."""
        return UnreadableRecord(f"cannot read {self.name}: {reason}", self.remedy)

    def _loads(self, text: str | bytes, subject: str) -> Any:
        try:
            return json.loads(text)
        except (ValueError, RecursionError):
            raise self.error(f"{subject} is not valid JSON") from None


def parse_cached[T](reader: Reader[T], text: str | bytes) -> T:
    """Like reader.parse(), but remember large records, which several loops read. Do not change the result."""
    return reader.parse(text) if len(text) < _LARGE else cast(T, _cached_parse(reader, text))


_cached_parse = lru_cache(maxsize=12)(Reader.parse)


class _Mismatch(Exception):
    """A value does not have its type. The message never contains the value, which may be a secret."""

    def __init__(self, reason: str, *path: str | int) -> None:
        super().__init__(reason)
        self.path = list(path)

    def describe(self) -> str:
        field = "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in self.path).removeprefix(".")
        return f"the field {ascii(field[:_LONGEST_FIELD])[1:-1]} {self}" if field else f"it {self}"


class Field(NamedTuple):
    """A field of a record."""

    name: str
    kind: Any
    is_required: bool


@cache
def fields_of(kind: Any) -> dict[str, Field]:
    """Return key in JSON -> field for a dataclass or a named tuple, in order."""
    if issubclass(kind, tuple):
        defaults = cast(Any, kind)._field_defaults
        is_required = {name: name not in defaults for name in cast(Any, kind)._fields}
    else:
        missing = dataclasses.MISSING
        is_required = {item.name: item.default is item.default_factory is missing for item in dataclasses.fields(kind)}
    hints = get_type_hints(kind, include_extras=True)
    fields = {}
    for name in is_required:
        hint, key = get_args(hints[name]) if get_origin(hints[name]) is Annotated else (hints[name], Key(name))
        fields[key.name] = Field(name, hint, is_required[name])
    return fields


@cache
def _converter(kind: Any) -> _Convert:
    """Return the function that converts parsed JSON to a type."""
    origin = get_origin(kind)
    arguments = get_args(kind)
    if kind is Any:
        return lambda value: value
    if origin is None:
        return _class_converter(kind)
    if origin in (Union, UnionType):
        [inner] = set(arguments) - {NoneType}  # only X | None is supported
        convert = _converter(inner)
        return lambda value: None if value is None else convert(value)
    if origin is Literal:
        return _choice_converter({choice: choice for choice in arguments})
    if issubclass(origin, Mapping):
        return _mapping_converter(arguments[1])
    return _array_converter(origin if origin in (list, set, frozenset) else tuple, arguments[0])


def _class_converter(kind: Any) -> _Convert:
    if issubclass(kind, Enum):
        return _choice_converter({member.value: member for member in kind})
    if dataclasses.is_dataclass(kind) or issubclass(kind, tuple):
        return _record_converter(kind)
    if kind is datetime:
        return _time
    if kind is Path:
        return lambda value: Path(_checked(value, str))
    accepted = _SCALARS[kind]
    return lambda value: value if type(value) is kind else _checked(value, *accepted)


def _record_converter(kind: Any) -> _Convert:
    fields = fields_of(kind)
    readers = {key: (field.name, _converter(field.kind)) for key, field in fields.items()}
    inline = readers.pop(INLINE.name, None)
    required = {key: field.name for key, field in fields.items() if field.is_required}
    shapes = (dict, list, tuple) if issubclass(kind, tuple) else (dict,)

    def convert(value: Any) -> Any:
        is_object = isinstance(_checked(value, *shapes), dict)
        values = {inline[0]: inline[1](value)} if inline else {}
        try:
            for key, item in value.items() if is_object else zip(readers, value, strict=False):
                if key in readers:
                    name, convert_item = readers[key]
                    values[name] = convert_item(item)
        except _Mismatch as mismatch:
            mismatch.path.insert(0, key)
            raise
        for key, name in required.items():
            if name not in values:
                raise _Mismatch("is missing", key)
        return kind(**values)

    return convert


def _mapping_converter(item_kind: Any) -> _Convert:
    convert_items = _items_converter(item_kind)

    def convert(value: Any) -> dict[str, Any]:
        items = _checked(value, dict)
        return dict(zip(items, convert_items(items, items.values()), strict=True))

    return convert


def _array_converter(collection: Any, item_kind: Any) -> _Convert:
    convert_items = _items_converter(item_kind)
    return lambda value: collection(convert_items(count(), _checked(value, list, tuple)))


def _items_converter(kind: Any) -> Callable[[Iterable[str | int], Collection[Any]], Iterable[Any]]:
    """Return a function that gets the keys or indexes of a collection and its items, and converts the items."""
    convert_item = _converter(kind)
    unchanged = frozenset(_SCALARS.get(kind, ()))

    def convert(steps: Iterable[str | int], items: Collection[Any]) -> Iterable[Any]:
        if unchanged.issuperset(map(type, items)):  # several times faster for the texts about thousands of machines
            return items
        converted = []
        for step, item in zip(steps, items, strict=False):
            try:
                converted.append(convert_item(item))
            except _Mismatch as mismatch:
                mismatch.path.insert(0, step)
                raise
        return converted

    return convert


def _choice_converter(choices: Mapping[Any, Any]) -> _Convert:
    kind = type(next(iter(choices)))

    def convert(value: Any) -> Any:
        if _checked(value, kind) not in choices:
            raise _Mismatch("has a value that this version of Nodebake does not know")
        return choices[value]

    return convert


def _time(value: Any) -> datetime:
    with suppress(ValueError):
        if (time := datetime.fromisoformat(_checked(value, str))).tzinfo:
            return time
    raise _Mismatch("must be a time in ISO 8601 with a time zone")


def _checked(value: Any, *accepted: type) -> Any:
    is_wrong_bool = type(value) is bool and bool not in accepted  # to Python, True is an integer
    if is_wrong_bool or not isinstance(value, accepted):
        found = _JSON_NAMES.get(type(value), "of another type")
        raise _Mismatch(f"must be {_JSON_NAMES[accepted[0]]}, but is {found}")
    return value
