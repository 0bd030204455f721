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
from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from functools import cache
from types import NoneType, UnionType
from typing import Any, Generic, TypeVar, Union, cast, get_args, get_origin, get_type_hints

from .errors import AgentError

_T = TypeVar("_T")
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
_LONGEST_FIELD = 200  # characters in an error message. Keys can be untrusted input


class UnreadableRecord(AgentError, ValueError):
    """A record exists, but it is damaged or has a format that this version does not know."""


@dataclasses.dataclass(frozen=True)
class Reader(Generic[_T]):
    """The reader of one kind of record.

    Attributes:
        kind: A dataclass, a named tuple, or a collection. A named tuple is read from an array or from an object.
        name: Completes "cannot read ...", and says where the record is.
        remedy: What the operator can do if the record is unreadable, as a sentence without a final period.
        required: Keys that every version has written. Without them the record is damaged, even if they have defaults.
    """

    kind: type[_T]
    name: str
    remedy: str
    required: tuple[str, ...] = ()

    def parse(self, text: str | bytes) -> _T:
        """Return the record in a JSON text, or raise UnreadableRecord."""
        return self.convert(self._loads(text, "it"))

    def parse_values(self, data: Mapping[str, str]) -> _T:
        """Return the record in a ConfigMap's data, where each key is a field and each value is JSON."""
        known = data.keys() & _fields(cast(Any, self.kind))
        return self.convert({key: self._loads(data[key], f"the field {key}") for key in known})

    def convert(self, value: object) -> _T:
        """Return the record in parsed JSON, or raise UnreadableRecord."""
        try:
            if self.required:
                _require(self.required, _checked(value, dict))
            return cast(_T, _converter(cast(Any, self.kind))(value))
        except _Mismatch as mismatch:
            raise self.error(mismatch.describe()) from None

    def error(self, reason: str) -> UnreadableRecord:
        """Return the error for a defect that the caller has found, for example in the record's compression."""
        return UnreadableRecord(f"cannot read {self.name}: {reason}", self.remedy)

    def _loads(self, text: str | bytes, subject: str) -> Any:
        try:
            return json.loads(text)
        except (ValueError, RecursionError):
            raise self.error(f"{subject} is not valid JSON") from None


class _Mismatch(Exception):
    """A value does not have its type. The message never contains the value, which may be a secret."""

    def __init__(self, reason: str, *path: str | int) -> None:
        super().__init__(reason)
        self.path = list(path)

    def describe(self) -> str:
        field = "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in self.path).removeprefix(".")
        return f"the field {ascii(field[:_LONGEST_FIELD])[1:-1]} {self}" if field else f"it {self}"


@cache
def _converter(kind: Any) -> _Convert:
    """Return the function that converts parsed JSON to a type."""
    origin = get_origin(kind)
    arguments = get_args(kind)
    if kind is Any:
        return lambda value: value
    if origin in (Union, UnionType):
        [inner] = set(arguments) - {NoneType}  # only X | None is supported
        convert = _converter(inner)
        return lambda value: None if value is None else convert(value)
    if origin is None:
        return _class_converter(kind)
    if issubclass(origin, Mapping):
        return _mapping_converter(arguments[1])
    if origin is tuple and ... not in arguments:
        return _tuple_converter(arguments)
    return _array_converter(origin if origin in (list, set, frozenset) else tuple, arguments[0])


def _class_converter(kind: Any) -> _Convert:
    if issubclass(kind, Enum):
        return lambda value: _member(kind, value)
    if dataclasses.is_dataclass(kind) or issubclass(kind, tuple):
        return _record_converter(kind)
    accepted = _SCALARS[kind]
    return lambda value: value if type(value) is kind else _checked(value, *accepted)


def _record_converter(kind: Any) -> _Convert:
    converters = {name: _converter(hint) for name, hint in _fields(kind).items()}
    required = _without_default(kind)
    shapes = (dict, list, tuple) if issubclass(kind, tuple) else (dict,)

    def convert(value: Any) -> Any:
        if type(value) is kind:  # the caller has read this part with another reader
            return value
        is_object = isinstance(_checked(value, *shapes), dict)
        fields = {}
        try:
            for name, item in value.items() if is_object else zip(converters, value, strict=False):
                if name in converters:
                    fields[name] = converters[name](item)
        except _Mismatch as mismatch:
            mismatch.path.insert(0, name)
            raise
        if len(fields) < len(converters):
            _require(required, fields)
        return kind(**fields)

    return convert


def _mapping_converter(item_kind: Any) -> _Convert:
    convert_item = _converter(item_kind)

    def convert(value: Any) -> dict[str, Any]:
        items = _checked(value, dict)
        return dict(zip(items, _each(convert_item, items.items()), strict=True))

    return convert


def _array_converter(collection: Any, item_kind: Any) -> _Convert:
    convert_item = _converter(item_kind)
    return lambda value: collection(_each(convert_item, enumerate(_checked(value, list, tuple))))


def _tuple_converter(kinds: tuple[Any, ...]) -> _Convert:
    converters = [_converter(kind) for kind in kinds]

    def convert(value: Any) -> tuple[Any, ...]:
        if len(_checked(value, list, tuple)) < len(kinds):
            raise _Mismatch("is missing", len(value))
        return tuple(_each(lambda pair: pair[0](pair[1]), enumerate(zip(converters, value, strict=False))))

    return convert


def _each(convert: _Convert, items: Iterable[tuple[str | int, Any]]) -> list[Any]:
    """Convert the values of (key or index, value) pairs."""
    converted = []
    for step, item in items:
        try:
            converted.append(convert(item))
        except _Mismatch as mismatch:
            mismatch.path.insert(0, step)
            raise
    return converted


def _checked(value: Any, *accepted: type) -> Any:
    is_number_expected = type(value) is bool and bool not in accepted  # to Python, True is an integer
    if is_number_expected or not isinstance(value, accepted):
        found = _JSON_NAMES.get(type(value), "of another type")
        raise _Mismatch(f"must be {_JSON_NAMES[accepted[0]]}, but is {found}")
    return value


def _member(kind: type[Enum], value: Any) -> Enum:
    _checked(value, type(next(iter(kind)).value))
    try:
        return kind(value)
    except ValueError:
        raise _Mismatch("has a value that this version of Nodebake does not know") from None


def _require(names: Iterable[str], fields: Mapping[str, Any]) -> None:
    for name in names:
        if name not in fields:
            raise _Mismatch("is missing", name)


@cache
def _fields(kind: Any) -> dict[str, Any]:
    """Return name -> type for the fields of a dataclass or of a named tuple, in order."""
    hints = get_type_hints(kind)
    names = kind._fields if issubclass(kind, tuple) else [field.name for field in dataclasses.fields(kind)]
    return {name: hints[name] for name in names}


def _without_default(kind: Any) -> list[str]:
    if issubclass(kind, tuple):
        return [name for name in _fields(kind) if name not in cast(Any, kind)._field_defaults]
    missing = dataclasses.MISSING
    return [field.name for field in dataclasses.fields(kind) if field.default is field.default_factory is missing]
