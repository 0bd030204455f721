"""Parse Kubernetes manifests exactly as kubectl and Helm do, also where other YAML readers differ.

The rules are those of kubectl 1.37: k8s.io/apimachinery/pkg/util/yaml splits the file into documents, and
go.yaml.in/yaml/v2 (resolve.go, decode.go) gives each scalar its type. `y` is true, 0o17 and 017 are 15, 1e3 is 1000,
and a date is text. The API server then gets JSON, in which 1.0 and 1 are the same number.

Among the machines, only control planes have the package yaml.
"""

from __future__ import annotations

import base64
import binascii
import ctypes
import json
import math
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, Final, NamedTuple

import yaml

_LOADER: Final = getattr(yaml, "CSafeLoader", yaml.SafeLoader)  # libyaml is several times faster
_WORDS: Final[dict[str, bool | None]] = {
    form: value
    for words, value in (("y yes true on", True), ("n no false off", False), ("null", None))
    for word in words.split()
    for form in (word, word.capitalize(), word.upper())
} | {"": None, "~": None}
_NOT_FINITE: Final = re.compile(r"[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN)")
_INTEGER: Final = re.compile(r"([-+]?)(?:0[xX]([0-9a-fA-F]+)|0[bB]([01]+)|0[oO]?([0-7]+)|(0|[1-9][0-9]*))")
_FLOAT: Final = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?")
_SEPARATED: Final = re.compile(r"(?<=[0-9])_(?=[0-9])")
_TAG: Final = "tag:yaml.org,2002:"
_TYPES: Final[dict[str, tuple[type, ...]]] = {
    f"{_TAG}int": (int,),
    f"{_TAG}float": (int, float),
    f"{_TAG}bool": (bool,),
    f"{_TAG}null": (type(None),),
}
_SEPARATOR: Final = re.compile(r"---[ \t\r]*[^# \t\r\n]")  # a separator with content after it, which kubectl refuses
_MAX_VALUES: Final = 1_000_000  # in one document, after its aliases are expanded
_MAX_DEPTH: Final = 100  # the deepest schemas of upstream's CustomResourceDefinitions need about 60
_MAX_ALIASED: Final = 16 << 20  # what all aliases of a file stand for, in bytes
_VALUE_BYTES: Final = 16  # what each value counts in addition to its text
MAX_KEY_LENGTH: Final = 1024  # YAML's own limit for a key without the indicator "?"


@dataclass(frozen=True, slots=True)
class Parsed:
    """The result of parse(). Lines and columns count from 0."""

    objects: list[tuple[int, Any]]  # first line, content
    repeated_keys: list[tuple[str, int, int]]  # key, line, column
    unprintable_keys: list[tuple[str, int, int]]  # the same for keys without quotes that have an invisible character
    mistaken_lists: list[int]  # the first line of each object that counts as a List only because it has `items`


class Malformed(Exception):
    """An error in a manifest. line and column count from 0."""

    def __init__(self, problem: str, line: int, column: int) -> None:
        super().__init__(problem)
        self.problem = problem
        self.line = line
        self.column = column


def parse(text: str, *, resolves_lists: bool = True) -> Parsed:
    """Return the objects of a manifest. Raise Malformed if kubectl would fail, or if the text exceeds a limit.

    Args:
        resolves_lists: Whether to return the items of each List. In Helm's values, `items` is an ordinary key.
    """
    parsed = Parsed([], [], [], [])
    aliased = 0
    for line, document in _documents(text):
        builder = _Builder(aliased)
        try:
            if isinstance(document, str) and _SEPARATOR.match(document):
                raise Malformed("only a comment may follow --- in its line", 0, 3)
            content = _checked_json(document) if isinstance(document, dict) else builder.build(document)
            items = _items(content, builder.lines) if resolves_lists else [(0, content)]
            parsed.objects.extend((line + offset, item) for offset, item in items)
        except Malformed as error:
            error.line += line
            raise
        parsed.repeated_keys.extend((key, line + offset, column) for key, offset, column in builder.repeated)
        parsed.unprintable_keys.extend((key, line + offset, column) for key, offset, column in builder.unprintable)
        if isinstance(content, dict) and "items" in content and _has_name(content):
            parsed.mistaken_lists.append(line + builder.lines.get(id(content), 0))
        aliased = builder.aliased
    return parsed


def dump(objects: Iterable[Any]) -> str:
    """Return a manifest with these objects. All strings are quoted, because kubectl reads `y` as true."""
    return yaml.safe_dump_all(objects, default_style='"', explicit_start=True)  # libyaml would lose the types


def _documents(text: str) -> Iterator[tuple[int, str | dict[str, Any]]]:
    """Yield each document with the number of its first line, counted from 0.

    A YAML document is yielded as text, a JSON document as its parsed content.
    """
    start = 0
    while (opening := re.compile(r"\s*(?=\{)").match(text, start)) is not None:
        try:
            content, end = _JSON.raw_decode(text, opening.end())
            json.dumps(content, ensure_ascii=False).encode()
        except (ValueError, RecursionError):  # a YAML mapping in braces
            break
        yield text.count("\n", 0, opening.end()), content
        start = end
    first = text.count("\n", 0, start)
    lines: list[str] = []
    for number, line in enumerate(text[start:].removesuffix("\n").split("\n"), first):
        if line.startswith("---"):
            yield first, "".join(lines)
            lines = []
            first = number
            line = line if _SEPARATOR.match(line) else ""  # ---# is a separator to kubectl, and text to YAML
        elif lines == ["\n"]:  # joined files keep their byte order marks, and kubectl parses each document separately
            line = line.removeprefix("\ufeff")
        lines.append(line.removesuffix("\r") + "\n")  # the last line break may belong to a block scalar
    yield first, "".join(lines)


def _checked_json(content: dict[str, Any]) -> dict[str, Any]:
    """Return a JSON document. Raise Malformed if it exceeds a limit that _Builder enforces for YAML."""
    level: list[Any] = [content]
    depth = 0
    count = 0
    try:
        while level := [value for value in level if isinstance(value, (dict, list))]:
            depth += 1
            _check_depth(depth)
            keys = [_key(key) for value in level if isinstance(value, dict) for key in value]
            level = [child for value in level for child in (value.values() if isinstance(value, dict) else value)]
            count += len(keys) + len(level)
            _check_count(count)
    except ValueError as error:
        raise Malformed(str(error), 0, 0) from error
    return content


def _check_depth(depth: int) -> None:
    if depth > _MAX_DEPTH:
        raise ValueError(f"it is nested deeper than {_MAX_DEPTH} levels")


def _check_count(count: int) -> None:
    if count > _MAX_VALUES:
        raise ValueError(f"it has more than {_MAX_VALUES:,} values once its aliases are expanded")


def _items(content: Any, lines: dict[int, int]) -> Iterator[tuple[int, Any]]:
    """Yield the objects in a document with their lines. Like kubectl, treat any object with `items` as a list."""
    line = lines.get(id(content), 0)
    if content is None:
        return
    if not isinstance(content, dict) or "items" not in content:
        yield line, content
        return
    items = content["items"] or []
    if not isinstance(items, list):
        raise Malformed("items must be a list", line, 0)
    inherited = {"kind": str(content.get("kind", "")).removesuffix("List"), "apiVersion": content.get("apiVersion")}
    for item in items:
        named = not isinstance(item, dict) or item.get("kind") or item.get("apiVersion")
        yield lines.get(id(item), line), item if named else {**item, **inherited}


def _has_name(content: dict[str, Any]) -> bool:
    """Return whether a mapping has a name, and does not call itself a list."""
    metadata = content.get("metadata")
    return isinstance(metadata, dict) and "name" in metadata and not str(content.get("kind")).endswith("List")


def number(value: int | float) -> int | float:
    """Return a number as the API server reads it from JSON: whole numbers that fit an int64 as int, others as float."""
    if isinstance(value, float) and value.is_integer():
        value = int(Decimal(repr(value)))
    return value if isinstance(value, int) and -(1 << 63) <= value < 1 << 63 else float(value)


_JSON: Final = json.JSONDecoder(
    parse_int=lambda text: number(int(text)),
    parse_float=lambda text: number(float(text)),
    parse_constant=int,  # refuses NaN and Infinity, as Go does
)


def scalar(text: str) -> str | int | float | bool | None:
    """Return the value of a scalar without quotes and tag.

    Raises:
        ValueError: The value is infinity or NaN, which JSON lacks.
    """
    if text in _WORDS:
        return _WORDS[text]
    if text[0] not in "+-.0123456789":
        return text
    if _NOT_FINITE.fullmatch(text):
        raise ValueError(f"JSON has no number {text}")
    digits = _SEPARATED.sub("", text) if text[0] == "." else text.replace("_", "")
    if (match := _INTEGER.fullmatch(digits)) is not None:
        sign, *parts = match.groups()
        value = next(int(part, base) for part, base in zip(parts, (16, 2, 8, 10), strict=True) if part)
        value = -value if sign == "-" else value
        if -(1 << 63) <= value < (1 << 63 if sign else 1 << 64):
            return value
    if _FLOAT.fullmatch(digits) and math.isfinite(float(digits)):
        return float(digits)
    return text


def _tagged(tag: str, text: str) -> str | int | float | bool | None:
    """Return the value of a scalar with an explicit tag. Raises ValueError if the tag does not fit."""
    if tag == f"{_TAG}binary":
        return base64.b64decode(re.sub("[\r\n]", "", text), validate=True).decode("utf-8", "replace")
    if tag == f"{_TAG}timestamp":
        raise ValueError("the tag !!timestamp is not supported: remove it, and write the time in quotes")
    if tag not in _TYPES:
        return text
    value = scalar(text)
    if type(value) not in _TYPES[tag]:
        raise ValueError(f"the value does not match its tag !!{tag.removeprefix(_TAG)}")
    return value


def _key(value: Any) -> str:
    """Return a key as text, as sigs.k8s.io/yaml does. Raises ValueError for what cannot be a key."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, int):
        return str(value)
    if isinstance(value, float):  # the shortest digits that give the same float32; 1.10 becomes 1.1
        value = ctypes.c_float(value).value
        if math.isinf(value):
            return ".inf" if value > 0 else "-.inf"
        candidates = (f"{value:.{digits}e}" for digits in range(17))
        text = next(candidate for candidate in candidates if ctypes.c_float(float(candidate)).value == value)
        return f"{Decimal(text):f}" if -4 <= int(text.partition("e")[2]) < 6 else text
    if not isinstance(value, str):
        raise ValueError("a key must be a string")
    if len(value) > MAX_KEY_LENGTH:
        raise ValueError(f"a key is longer than {MAX_KEY_LENGTH:,} characters")
    return value


def _position(event: Any) -> tuple[int, int]:
    """Return the line and column where an event begins, from 0."""
    return event.start_mark.line, event.start_mark.column


class _Anchored(NamedTuple):
    """A value with an anchor, and its measures once the aliases in it are expanded."""

    value: Any
    values: int
    size: int  # in bytes, roughly
    depth: int  # 0 for a scalar


@dataclass(slots=True)
class _Open:
    """A list or mapping whose end has not been read."""

    value: Any
    anchor: str | None
    values_before: int  # in the document, before this value
    size_before: int
    depth: int = 1
    key: str | None = None
    merges: bool = False  # the next value belongs to the merge key <<
    explicit: set[str] = field(default_factory=set)


class _Builder:
    """Build the value of one document from the parser's events, without recursion.

    Args:
        aliased: The bytes that the aliases in the file's earlier documents stand for.
    """

    def __init__(self, aliased: int) -> None:
        self.aliased = aliased
        self.repeated: list[tuple[str, int, int]] = []  # key, line, column
        self.unprintable: list[tuple[str, int, int]] = []
        self.lines: dict[int, int] = {}  # id of a mapping near the top -> its line
        self._open: list[_Open] = []
        self._anchors: dict[str, _Anchored] = {}
        self._count = 0
        self._size = 0

    def build(self, text: str) -> Any:
        """Return the document's value.

        Raises:
            Malformed: The document is not valid YAML, or exceeds a limit.
        """
        top = _Open([], None, 0, 0)
        self._open.append(top)
        try:
            for event in yaml.parse(text, Loader=_LOADER):
                try:
                    self._take(event)
                except (ValueError, OverflowError, binascii.Error) as error:
                    raise Malformed(str(error)[:200], *_position(event)) from error
        except yaml.MarkedYAMLError as error:
            mark: Any = error.problem_mark or error.context_mark
            problem = ", ".join(part for part in (error.context, error.problem) if part)
            last = text.count("\n") - 1  # the parser reports an unclosed bracket after the last line
            raise Malformed(problem, min(mark.line, last) if mark else 0, mark.column if mark else 0) from error
        except yaml.reader.ReaderError as error:
            before = text[: error.position] if isinstance(error.position, int) else ""
            raise Malformed("control characters are not allowed", before.count("\n"), 0) from error
        return top.value[0] if top.value else None

    def _take(self, event: Any) -> None:
        if isinstance(event, yaml.ScalarEvent):
            if event.tag is not None:
                value = _tagged(event.tag, event.value)
            else:
                value = scalar(event.value) if event.implicit[0] else event.value
            merges = event.value == "<<" and (event.implicit[0] or event.tag == f"{_TAG}merge")
            size = _VALUE_BYTES + len(event.value)
            self._add(1, size)
            self._put(value, event, merges=merges)
            if event.anchor is not None:
                self._anchors[event.anchor] = _Anchored(value, 1, size, 0)
        elif isinstance(event, (yaml.MappingStartEvent, yaml.SequenceStartEvent)):
            _check_depth(len(self._open))
            self._anchors.pop(event.anchor or "", None)
            empty: Any = {} if isinstance(event, yaml.MappingStartEvent) else []
            self._open.append(_Open(empty, event.anchor, self._count, self._size))
            if len(self._open) < 5:
                self.lines[id(empty)] = _position(event)[0]
        elif isinstance(event, (yaml.MappingEndEvent, yaml.SequenceEndEvent)):
            self._close(event)
        elif isinstance(event, yaml.AliasEvent):
            self._expand(event)

    def _close(self, event: Any) -> None:
        closed = self._open.pop()
        self._add(1, _VALUE_BYTES)
        self._deepen(closed.depth)
        self._put(closed.value, event)
        if closed.anchor is not None:
            count = self._count - closed.values_before
            self._anchors[closed.anchor] = _Anchored(closed.value, count, self._size - closed.size_before, closed.depth)

    def _expand(self, alias: Any) -> None:
        if alias.anchor not in self._anchors:
            raise ValueError(f"there is no complete value with the anchor {alias.anchor}")
        anchored = self._anchors[alias.anchor]
        self.aliased += anchored.size
        if self.aliased > _MAX_ALIASED:
            raise ValueError(f"its aliases expand to more than {_MAX_ALIASED >> 20} MiB")
        _check_depth(len(self._open) - 1 + anchored.depth)
        self._add(anchored.values, anchored.size)
        self._deepen(anchored.depth)
        self._put(anchored.value, alias)

    def _add(self, count: int, size: int) -> None:
        self._count += count
        self._size += size
        _check_count(self._count)

    def _deepen(self, child_depth: int) -> None:
        self._open[-1].depth = max(self._open[-1].depth, child_depth + 1)

    def _put(self, value: Any, event: Any, *, merges: bool = False) -> None:
        """Add a complete value to the list or mapping around it."""
        parent = self._open[-1]
        if (parent.key is not None or isinstance(parent.value, list)) and type(value) in (int, float):
            value = number(value)
        if isinstance(parent.value, list):
            parent.value.append(value)
        elif parent.merges:
            parts = value if isinstance(value, list) else [value]
            if not all(isinstance(part, dict) for part in parts):
                raise ValueError("the merge key << takes a mapping, or a list of mappings")
            for part in reversed(parts):
                parent.value.update(part)
            parent.merges = False
        elif parent.key is None:
            parent.merges = merges
            if not merges:
                parent.key = _key(value)
                if parent.key in parent.explicit:
                    self.repeated.append((parent.key, *_position(event)))
                if not parent.key.isprintable() and isinstance(event, yaml.ScalarEvent) and not event.style:
                    self.unprintable.append((parent.key, *_position(event)))
                parent.explicit.add(parent.key)
        else:
            parent.value[parent.key] = value
            parent.key = None
