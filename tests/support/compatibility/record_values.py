"""Find all readers of records, and generate values for their types, in which every field has a random value."""

import importlib
import random
from collections.abc import Mapping
from dataclasses import is_dataclass
from datetime import UTC, datetime
from enum import Enum
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin

import nodebake
from nodebake.protocol.typed_json import INLINE, Reader, fields_of


def all_readers() -> dict[str, Reader]:
    """Return "MODULE.NAME" -> reader, for all readers that are constants of the product's modules."""
    package = Path(nodebake.__file__).parent
    readers = {}
    for file in sorted(package.rglob("*.py")):
        source = file.read_text()
        if "typed_json" in source or "undo_reader" in source or ".at(" in source:
            module = ".".join(file.relative_to(package).with_suffix("").parts)
            for name, value in vars(importlib.import_module(f"nodebake.{module}")).items():
                if isinstance(value, Reader) and f"\n{name} = " in source:
                    readers[f"{module}.{name}"] = value
    return readers


def is_record(kind: Any) -> bool:
    return get_origin(kind) is None and isinstance(kind, type) and (is_dataclass(kind) or issubclass(kind, tuple))


def is_mapping(kind: Any) -> bool:
    return isinstance(get_origin(kind), type) and issubclass(get_origin(kind), Mapping)


def without_none(kind: Any) -> Any:
    if get_origin(kind) in (Union, UnionType):
        [kind] = set(get_args(kind)) - {NoneType}
    return kind


def example(kind: Any, seed: int) -> Any:
    """Return a value. Even seeds leave nothing empty. Successive seeds take each member of an enum in turn."""
    return _example(kind, seed, random.Random(seed))  # noqa: S311


def _example(kind: Any, seed: int, source: random.Random) -> Any:
    is_sparse = seed % 2 and source.random() < 0.3
    if without_none(kind) != kind:
        return None if is_sparse else _example(without_none(kind), seed, source)
    origin = get_origin(kind)
    if origin is Literal or (origin is None and issubclass(kind, Enum)):
        choices = get_args(kind) or list(kind)
        return choices[seed % len(choices)]
    if is_record(kind):
        return kind(**{field.name: _example(field.kind, seed, source) for field in fields_of(kind).values()})
    if origin:
        items = [_example(get_args(kind)[is_mapping(kind)], seed, source) for _ in range(0 if is_sparse else 2)]
        if is_mapping(kind):
            return {source.randbytes(6).hex(): item for item in items}
        return (origin if origin in (list, set, frozenset) else tuple)(items)
    word = source.randbytes(6).hex()
    number = source.randrange(1, 1 << 30)
    scalars = {
        str: word,
        Any: word,
        Path: Path(word),
        int: number,
        float: number / 4,
        bool: source.random() < 0.5,
        datetime: datetime.fromtimestamp(number, UTC),
    }
    return scalars[kind]


def as_json(value: Any, *, has_arrays: bool = False) -> Any:
    """Return a value as its writers store it. With `has_arrays`, nested named tuples are arrays."""
    if is_record(type(value)) and type(value) is not tuple:
        fields = {key: _nested(getattr(value, field.name), has_arrays) for key, field in fields_of(type(value)).items()}
        return fields.pop(INLINE.name, {}) | fields
    if isinstance(value, Mapping):
        return {key: _nested(item, has_arrays) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [_nested(item, has_arrays) for item in value]
    if isinstance(value, datetime | Path):
        return str(value)
    return value.value if isinstance(value, Enum) else value


def _nested(value: Any, has_arrays: bool) -> Any:
    document = as_json(value, has_arrays=has_arrays)
    return list(document.values()) if has_arrays and hasattr(value, "_fields") else document
