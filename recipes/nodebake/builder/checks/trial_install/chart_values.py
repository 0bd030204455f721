"""Warn about values that a chart ignores, and about Secrets that it generates again in each upgrade."""

import base64
import difflib
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any, Final, NamedTuple

import yaml

from nodebake.builder.checks.objects.effect import Problem
from nodebake.builder.checks.trial_install.helm import Release
from nodebake.builder.checks.trial_install.value_effects import KeyPath
from nodebake.builder.formats.kubeyaml import Manifest, read_values
from nodebake.builder.model.settings import merge
from nodebake.builder.render import kinds
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.errors import Location
from nodebake.builder.util.portable_yaml import LOADER
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning

_OF_HELM: Final = ("global", "tags")  # sites give the same ones to all charts
# These differ in each rendering without being another password: salted bcrypt hashes, dates, and seconds since 1970.
_HARMLESS: Final = re.compile(rb"\$2[aby]\$\d\d\$[./\w]{53}|\d{4}-\d\d-\d\d[ T][\d:.]+( \S+ \S+ m=\S+)?|\b\d{10}\b")
_PEM: Final = re.compile(rb"(?s)-----BEGIN .*?-----END ")


class _Key(NamedTuple):
    """A key of a values file that the chart's defaults lack.

    Attributes:
        siblings: The keys that the defaults have at the same level.
        children: The keys below this key in the values file.
    """

    where: Location
    path: KeyPath
    siblings: Sequence[str]
    children: Sequence[str]


def unused(releases: Sequence[Release]) -> Iterator[BakeWarning]:
    """Yield a warning for each key that the defaults lack, that no template names, and that changes no object.

    Helm must have accepted the values. If releases share a file, all of them must ignore the key.
    """
    charts = {release: _Chart(release) for release in releases}
    ignored = {release: {key.where: key for key in chart.ignored_keys()} for release, chart in charts.items()}
    for release, keys in ignored.items():
        for where, key in keys.items():
            users = [other for other in releases if where.file in other.chart.values_files]
            if release is users[0] and all(where in ignored[other] for other in users):
                name = ".".join(key.path)
                remedy = charts[release].remedy(key)
                text = f"{where}: {name} has no effect: the chart of {release.chart.title} has no such value. {remedy}"
                yield BakeWarning(Kind.UNUSED_VALUE, text, f"{release.chart.title}/{name}")


class _Chart:
    """The values that a release's chart knows, and those that its templates may read."""

    def __init__(self, release: Release) -> None:
        self._release = release
        self._subcharts: set[str] = set()

    def ignored_keys(self) -> list[_Key]:
        keys = list(self._unread_keys())
        ignored = self._release.ignored(list(dict.fromkeys(key.path for key in keys)))
        return [key for key in keys if key.path in ignored]

    def _unread_keys(self) -> Iterator[_Key]:
        with suppress(yaml.YAMLError, ValueError, RecursionError):  # Helm's parser accepts a little more
            for file in self._release.chart.values_files:
                text = read_values(file)
                lines = text.split("\n")
                for document in yaml.compose_all(text, LOADER):
                    keys = self._unknown_keys(file, lines, document, self._defaults, ())
                    yield from (key for key in keys if not self._may_read(key))

    def remedy(self, key: _Key) -> str:
        """Suggest a similar key at the same level, or the place where the chart has the key or its content."""
        *parent, name = key.path
        if "." in name and name.partition(".")[0] in key.siblings:
            return "Write nested keys instead: a dot separates keys only in `helm --set`"
        # Defaults often have a key only in a comment. A template's top-level key may be that of a subchart.
        paths = self._references[0] if parent else set()
        siblings = [*key.siblings, *(path[-1] for path in sorted(paths) if list(path[:-1]) == parent)]
        names = _similar(name, siblings, cutoff=0.7) or [child for child in key.children if child in key.siblings]
        places = [".".join((*parent, other)) for other in names] or self._other_places(key)
        return f"Did you mean {places[0]}?" if places else "Remove it, or see `helm show values`"

    def _other_places(self, key: _Key) -> list[str]:
        """Return the paths at which the defaults have a key of this name, the nearest first."""
        return difflib.get_close_matches(".".join(key.path), self._places.get(key.path[-1], ()), cutoff=0)

    @cached_property
    def _places(self) -> dict[str, list[str]]:
        """The name of each key in the defaults -> its paths."""
        places: dict[str, list[str]] = {}
        for path in _paths(self._defaults):
            places.setdefault(path[-1], []).append(".".join(path))
        return places

    @cached_property
    def _defaults(self) -> Object:
        return self._defaults_in("")

    def _defaults_in(self, folder: str) -> Object:
        """Return the default values of a chart and its subcharts. Helm would leave out those of disabled subcharts."""
        defaults = self._load(f"{folder}values.yaml")
        metadata = self._load(f"{folder}requirements.yaml") | self._load(f"{folder}Chart.yaml")
        for file in self._release.skeleton.metadata:
            if subchart := re.fullmatch(rf"({re.escape(folder)}charts/[^._/][^/]*/)Chart.yaml", file):
                name = self._load(file).get("name")
                entries = [entry for entry in kinds.values_at(metadata, ["dependencies"]) if entry.get("name") == name]
                for alias in [entry.get("alias") or name for entry in entries] or [name]:
                    self._subcharts.add(str(alias))
                    defaults = merge({str(alias): self._defaults_in(subchart[1])}, defaults)
        return defaults

    def _load(self, file: str) -> Object:
        content = yaml.load(self._release.skeleton.metadata.get(file, b""), LOADER)  # noqa: S506 - safe
        return content if isinstance(content, dict) else {}

    def _unknown_keys(
        self, file: Path, lines: Sequence[str], node: yaml.Node, defaults: Object, parent: KeyPath
    ) -> Iterator[_Key]:
        """Yield the topmost keys that the defaults lack. Lists and empty defaults take any content."""
        for key, value in _entries(node):
            path = (*parent, key.value)
            if key.value in _OF_HELM:
                continue
            if key.value not in defaults:
                entry = "\n".join(lines[key.start_mark.line : value.end_mark.line + 1])
                if not re.search(r"(?<!\S)&[\w-]", entry):  # the key may exist only to hold an anchor
                    where = Location(file, key.start_mark.line + 1, key.start_mark.column + 1)
                    yield _Key(where, path, list(map(str, defaults)), [child.value for child, _ in _entries(value)])
            elif isinstance(defaults[key.value], dict) and defaults[key.value]:
                yield from self._unknown_keys(file, lines, value, defaults[key.value], path)

    def _may_read(self, key: _Key) -> bool:
        """Return whether a template may read a key, perhaps only with other values or in the running cluster."""
        paths, words = self._references
        forms = [key.path[start:] for start in range(len(key.path)) if self._subcharts.issuperset(key.path[:start])]
        is_too_high = len(key.path) == 1 and self._other_places(key)  # which explains why templates have the word
        is_named = key.path[-1] in words and not is_too_high
        if is_named or any(path[: len(form)] == form for form in forms for path in paths):
            return True
        parents = {form[:end] for form in forms for end in range(1, len(form))}
        is_passed_on = parents & paths or words.intersection(key.path[:-1])  # as with toYaml
        return bool(is_passed_on) and not _similar(key.path[-1], key.siblings, cutoff=0.85)

    @cached_property
    def _references(self) -> tuple[set[KeyPath], set[str]]:
        """The paths below .Values in templates and conditions, and the keys that templates read in other ways."""
        actions = " ".join(re.findall(r"(?s)\{\{.{0,5000}?\}\}", self._release.text))
        chains = re.findall(r"(?:\$\w*|(?<!\w))((?:\.\w+)+)", actions)
        paths = [chain.partition(".Values.")[2] for chain in chains]
        paths += re.findall(
            r"[\w.-]+", " ".join(re.findall(r"""\bcondition"?: *["']?([\w., -]+)""", self._release.text))
        )
        words = {word for chain in chains if ".Values." not in chain for word in chain.split(".")}
        return {tuple(path.split(".")) for path in paths}, words | set(re.findall(r'["`]([\w./-]+)["`]', actions))


def _entries(node: yaml.Node) -> list[tuple[yaml.Node, Any]]:
    """Return the keys and values of a mapping, without merge keys."""
    entries = node.value if isinstance(node, yaml.MappingNode) else []
    return [(key, value) for key, value in entries if isinstance(key, yaml.ScalarNode) and key.value != "<<"]


def _similar(name: str, others: Sequence[str], *, cutoff: float) -> list[str]:
    spellings = {other.lower(): other for other in others}
    return [spellings[match] for match in difflib.get_close_matches(name.lower(), spellings, cutoff=cutoff)]


def _paths(values: object, parent: KeyPath = ()) -> Iterator[KeyPath]:
    for key, value in values.items() if isinstance(values, dict) else ():
        yield (*parent, str(key))
        yield from _paths(value, (*parent, str(key)))


def changing_secrets(
    release: Release, installed: Sequence[Manifest], upgraded: Sequence[Manifest]
) -> Iterator[Problem]:
    """Yield each Secret that differs between two upgrades with the same values.

    Args:
        installed: The result of release.objects().
        upgraded: The result of release.objects_of_upgrade().
    """
    secrets = {kinds.title(item.content): item for item in upgraded if kinds.group_kind(item.content) == ("", "Secret")}
    existing = {kinds.title(item.content) for item in installed if release.record and not item.is_hook}
    for second in release.objects_of_upgrade(attempt=2) if secrets else ():
        title = kinds.title(second.content)
        first = secrets.get(title)
        if first is None or (first.is_hook and "-upgrade" not in str(first.content["metadata"]["annotations"])):
            continue
        if release.looked_up_kinds and title not in existing:  # the chart may keep a value that only the cluster has
            continue
        if keys := sorted({key for key, _ in _passwords(first.content) - _passwords(second.content)}):
            remedy = "Set the value in a values file that git ignores, or let the chart use an existing Secret"
            problem = f"gets a new {', '.join(keys)} in each upgrade of its release"
            yield first, Kind.CHANGING_SECRET, f"{problem}, but stored data may need the old one", remedy


def _passwords(secret: Object) -> set[tuple[str, bytes]]:
    """Return the keys and values of a Secret, without the parts that may change."""
    values: dict[str, bytes] = {}
    with suppress(AttributeError, ValueError):  # the server has not seen this rendering
        values |= {key: base64.b64decode(str(text or "")) for key, text in (secret.get("data") or {}).items()}
        values |= {key: str(text).encode() for key, text in (secret.get("stringData") or {}).items()}
    if any(b"BEGIN CERTIFICATE" in value for value in values.values()):  # charts renew those of their webhooks
        values = {key: _PEM.sub(b"", value) for key, value in values.items()}
    return {(key, _HARMLESS.sub(b"", value)) for key, value in values.items()}
