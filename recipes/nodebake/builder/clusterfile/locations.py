"""Parse YAML into plain data and keep the file, line and column of every value. Merge a cluster file with its base.

This is stricter than YAML. Anchors, aliases, merge keys, tags, duplicate keys, invisible characters and further
documents are errors. YAML 1.1 and 1.2 read some bare words differently (no, 0644, 12:34:56, 1.10, 2027-02-01). Such a
word becomes an AmbiguousScalar, and the error message says what to write instead.
"""

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import yaml

from nodebake.builder.model.findings import Loc
from nodebake.builder.util import text_files
from nodebake.builder.util.errors import BakeError, Location
from nodebake.builder.util.portable_yaml import LOADER, resolve
from nodebake.protocol.kubernetes.kubeyaml import MAX_KEY_LENGTH

MAX_DEPTH: Final = 20  # bounds the recursion
MAX_BYTES: Final = 8 * text_files.MIB
MAX_VALUE_LENGTH: Final = 8192  # characters. An SSH key with 16,384 bits has 2,772

# Control characters, line breaks that only YAML 1.1 knows, and characters that reverse the direction of writing and so
# hide what is written.
_INVISIBLE: Final = "\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u200e\u200f\u2028-\u202e\u2066-\u2069\ufeff\ufffe\uffff"
_NOT_IN_FILE: Final = re.compile(f"[{_INVISIBLE}]")
_AUTHENTICATION: Final = ("kubernetes", "apiServer", "authentication")  # may hold a long bundle of certificates
# Only here a text may have several lines: certificates in PEM format, expressions, and SSH keys from PuTTY.
_MULTILINE: Final = (_AUTHENTICATION, ("access", "machineUsers", "", "sshAuthorizedKeys"))
_RELEASE: Final = ("helmCharts", 0)  # stands for each entry of that list
_DISK_RULE: Final = ("operatingSystem", "installDisk")  # never merged, or `wipe` could reach another disk
_NO_CHILDREN: Final[Mapping[str | int, YamlValue]] = {}


@dataclass(slots=True)
class YamlValue:
    """A value of the file.

    Attributes:
        value: Plain data: dict, list, str, int, bool or AmbiguousScalar.
        raw: A scalar as it is written, without quotes.
        children: The values of a mapping by key, or of a list by index.
        key: The key of this value, if it is in a mapping.
    """

    value: Any
    file: Path
    line: int
    column: int
    raw: str
    children: Mapping[str | int, YamlValue]
    key: YamlValue | None = None

    def path(self, loc: Loc) -> list[YamlValue]:
        """Return this node and the nodes below it along loc, as far as they exist."""
        nodes = [self]
        for step in loc:
            if (child := nodes[-1].children.get(step)) is None:
                break
            nodes.append(child)
        return nodes

    def with_children(self, children: Mapping[str | int, YamlValue], *, is_list: bool) -> YamlValue:
        """Return a list or a mapping at the place of this value."""
        values = {key: child.value for key, child in children.items()}
        return replace(self, value=list(values.values()) if is_list else values, raw="", children=children)


@dataclass(frozen=True, slots=True)
class Document:
    """A YAML file, merged with the base file that it names, if any."""

    file: Path
    root: YamlValue
    base: Path | None = None

    def place(self, *loc: str | int, key: bool = False) -> Location:
        """Return the location of a value, or of its key. A missing value has the location of its parent."""
        nodes = self.root.path(loc)
        node = nodes[-1]
        if key and len(nodes) > len(loc):
            node = node.key or node
        return Location(node.file, node.line, node.column)

    def contains(self, *loc: str | int) -> bool:
        """Return whether the file has a value at loc."""
        return len(self.root.path(loc)) > len(loc)

    def entry_of(self, machine: str) -> Loc:
        """Return the path of a machine's node or pool in a valid cluster file, or () if there is none."""
        for key, name in (("nodes", machine), ("pools", machine.rpartition("-")[0])):
            for at, entry in enumerate(self.root.value.get(key, ())):
                if entry["name"].lower().removesuffix(".") == name:
                    return key, at
        return ()

    def place_for(self, machine: str, *loc: str) -> Location:
        """Return the location of a setting in a machine's entry, or else that of the setting for all machines."""
        own = (*self.entry_of(machine), *loc)
        return self.place(*(own if self.contains(*own) else loc))


def parse(file: Path) -> Document:
    """Parse a file that holds one mapping, and merge it with the file that its key `base` names.

    Raises:
        BakeError: For the first error.
    """
    site = _parse_one(file)
    name = site.root.value.get("base")
    if name is None:
        return site
    path = Path(os.path.normpath(file.parent / name)) if isinstance(name, str) else None
    if path is None or not path.is_file():
        remedy = "Specify the path of a YAML file, relative to this file."
        raise BakeError("cannot read the base file: there is no such file", where=site.place("base"), remedy=remedy)
    base = _parse_one(path)
    for key in filter(base.contains, ("name", "base")):
        remedy = "Remove the key. If this file is a site, correct base in the file that names it instead."
        raise BakeError(f"a base file cannot have the key {key}", where=base.place(key, key=True), remedy=remedy)
    return Document(file, _merged(base.root, site.root, ()), path)


def place_in(file: Path, *loc: str | int) -> Location:
    """Return the location of a value in a cluster file or its base. If they are unreadable now, return the file."""
    try:
        return parse(file).place(*loc)
    except BakeError:
        return Location(file)


def _merged(base: YamlValue, site: YamlValue, loc: Loc) -> YamlValue:
    """Return the value at loc. Mappings and releases merge, and any other value of the site replaces the base's."""
    if isinstance(base.value, dict) and isinstance(site.value, dict) and loc != _DISK_RULE:
        replaced = _replaced_source(site.value) if loc == _RELEASE else ()
        children = {key: child for key, child in base.children.items() if key not in replaced}
        for key, child in site.children.items():
            children[key] = _merged(children[key], child, (*loc, key)) if key in children else child
        # Errors about a release name its entry, and belong in the file that selects the chart.
        is_chart_of_base = loc == _RELEASE and site.children.keys().isdisjoint(("chart", "repo", "version"))
        return (base if is_chart_of_base else site).with_children(children, is_list=False)
    if loc == (*_RELEASE, "valuesFile"):
        return site.with_children(dict(enumerate([*_items(base), *_items(site)])), is_list=True)
    if loc == _RELEASE[:1] and site.value and isinstance(base.value, list) and isinstance(site.value, list):
        return site.with_children(dict(enumerate(_merged_releases(_items(base), _items(site)))), is_list=True)
    return site


def _replaced_source(entry: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the keys of the base's release that cannot apply to the chart in a site's entry."""
    if "chart" not in entry:
        return ()
    is_file = "repo" not in entry and "://" not in str(entry["chart"])
    return ("repo", "version", "signedBy") if is_file else ("repo",)


def _merged_releases(base: list[YamlValue], site: list[YamlValue]) -> list[YamlValue]:
    """Return the base's releases in their order, each merged with the site's entry, and then the site's others."""
    for item in site:
        if sum(_extends(item, release) for release in base) > 1 and "namespace" not in item.value:
            problem = "cannot extend a release: the base file has several releases with this name"
            raise BakeError(problem, where=Location(item.file, item.line, item.column), remedy="Add its namespace.")
    releases = []
    for release in base:
        if entry := next((entry for entry in site if _extends(entry, release)), None):
            site = [other for other in site if other is not entry]
        releases.append(_merged(release, entry, _RELEASE) if entry else release)
    return [*releases, *site]


def _extends(entry: YamlValue, release: YamlValue) -> bool:
    """Return whether a site's entry has the name of a release, and no other namespace."""
    if not (isinstance(entry.value, dict) and isinstance(release.value, dict)):
        return False
    namespace = release.value.get("namespace", "default")
    return entry.value.get("name") == release.value.get("name") and entry.value.get("namespace") in (None, namespace)


def _items(value: YamlValue) -> list[YamlValue]:
    return list(value.children.values()) if isinstance(value.value, list) else [value]


def _parse_one(file: Path) -> Document:
    text = text_files.read(file, "the file", limit=MAX_BYTES)
    if invisible := _NOT_IN_FILE.search(text):
        where = text_files.location(file, text, invisible.start())
        problem = f"{text_files.describe(invisible[0])} is not allowed"
        raise BakeError(problem, where=where, remedy="Remove the character.")
    try:
        root = _Parser(file, text).document()
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        reason = ", ".join(filter(None, (getattr(error, "context", ""), getattr(error, "problem", "")))) or str(error)
        where = Location(file, mark.line + 1, mark.column + 1) if mark else Location(file, 1, 1)
        remedy = "Check indentation (spaces, no tabs), brackets and quotes in this line and the line above."
        raise text_files.syntax_error(f"invalid YAML: {reason}", where, text, remedy) from None
    if root is None or not isinstance(root.value, dict):
        problem = "the file is empty" if root is None else "the file must begin with a key, such as name:"
        remedy = "Run doit new DIR, or start from the example in recipes/docs/cluster-file.md."
        where = Location(file, root.line, root.column) if root else Location(file, 1, 1)
        raise BakeError(problem, where=where, remedy=remedy)
    return Document(file, root)


class _Parser:
    """Builds nodes from PyYAML's events. PyYAML's own composer would expand aliases, and recurse without a limit."""

    def __init__(self, file: Path, text: str) -> None:
        self._file = file
        self._events = yaml.parse(text, Loader=LOADER)

    def document(self) -> YamlValue | None:
        next(self._events)  # the start of the stream
        if isinstance(next(self._events), yaml.StreamEndEvent):
            return None
        root = self._node(())
        next(self._events)  # the end of the document
        if isinstance(event := next(self._events), yaml.DocumentStartEvent):
            raise self._error(event, "a second YAML document begins here", "Write one cluster per file: remove ---.")
        return root

    def _node(self, parents: tuple[str, ...]) -> YamlValue | None:
        """Return the next value, or None at the end of the list or mapping around it.

        Args:
            parents: The key of the value in each mapping around it. "" stands for a list, or for a key itself.
        """
        event: Any = next(self._events)
        if isinstance(event, yaml.CollectionEndEvent):
            return None
        if isinstance(event, yaml.AliasEvent) or event.anchor or event.tag:
            raise self._error(event, "YAML anchors, aliases and tags are not allowed", "Write the value out.")
        line = event.start_mark.line + 1
        column = event.start_mark.column + 1
        if isinstance(event, yaml.ScalarEvent):
            raw = event.value
            self._check_text(event, parents)
            is_bare_word = event.implicit[0] and not event.style
            return YamlValue(resolve(raw) if is_bare_word else raw, self._file, line, column, raw, _NO_CHILDREN)
        if len(parents) == MAX_DEPTH:
            raise self._error(event, f"nested deeper than {MAX_DEPTH} levels", "Check brackets and indentation.")
        children: dict[str | int, YamlValue] = {}
        while (child := self._node((*parents, ""))) is not None:
            if isinstance(event, yaml.SequenceStartEvent):
                children[len(children)] = child
                continue
            self._check_key(child, children)
            value: Any = self._node((*parents, child.raw))  # PyYAML gives every key a value
            value.key = child
            children[child.raw] = value
        start = YamlValue(None, self._file, line, column, "", _NO_CHILDREN)
        return start.with_children(children, is_list=isinstance(event, yaml.SequenceStartEvent))

    def _check_text(self, event: Any, parents: tuple[str, ...]) -> None:
        is_multiline = any(parents[: len(keys)] == keys for keys in _MULTILINE)
        if len(event.value) > MAX_VALUE_LENGTH and parents[: len(_AUTHENTICATION)] != _AUTHENTICATION:
            problem = f"the text is longer than {MAX_VALUE_LENGTH:,} characters"
            raise self._error(event, problem, "Shorten the text, or check its quotes.")
        if invisible := text_files.first_invisible(event.value.replace("\n", "") if is_multiline else event.value):
            problem = f"the text contains {text_files.describe(invisible)}"
            remedy = "Write the text without that character, and use ordinary spaces."
            raise self._error(event, problem, "Write the text on one line." if invisible == "\n" else remedy)

    def _check_key(self, key: YamlValue, siblings: Mapping[str | int, YamlValue]) -> None:
        if len(key.raw) > MAX_KEY_LENGTH:
            problem = f"the key is longer than {MAX_KEY_LENGTH:,} characters"
            raise BakeError(problem, where=Location(self._file, key.line, key.column), remedy="Shorten the key.")
        if isinstance(key.value, str) and key.raw not in siblings and key.raw != "<<":
            return
        problem = f"the key {key.raw} needs quotes: some YAML readers do not read it as text"
        remedy = f'Write "{key.raw}".'
        if isinstance(key.value, dict | list):
            problem = "a list or mapping cannot be a key"
            remedy = "Write a word as the key."
        elif key.raw == "<<":
            problem = "YAML merge keys are not allowed"
            remedy = "Write the keys out."
        elif key.raw in siblings:
            first = siblings[key.raw].key or key
            problem = f"duplicate key {key.raw}: the first is on line {first.line}"
            remedy = "Merge the two into one." if siblings[key.raw].children else "Remove one of them."
        raise BakeError(problem, where=Location(self._file, key.line, key.column), remedy=remedy)

    def _error(self, event: Any, problem: str, remedy: str) -> BakeError:
        mark = event.start_mark
        return BakeError(problem, where=Location(self._file, mark.line + 1, mark.column + 1), remedy=remedy)
