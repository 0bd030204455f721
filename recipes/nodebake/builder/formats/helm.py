"""Helm's inputs: the archive of a chart, and its values.

A chart directory is packed without Helm, because `doit diff` needs the archive's digest on hosts that have no Helm.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from nodebake.builder.formats import targz
from nodebake.builder.model.cluster import HelmChart
from nodebake.builder.model.files import File
from nodebake.builder.util.errors import BakeError


class ChartInputs(NamedTuple):
    """The results of archive() and values()."""

    archive: bytes
    values: str


def values(chart: HelmChart) -> str:
    """Return the values, which may be secret. Helm 4 merges several YAML documents as it merges several files."""
    return "---\n".join(path.read_text("utf-8-sig").removesuffix("\n") + "\n" for path in chart.values_files)


def archive(chart: Path) -> bytes:
    """Return the content of a packaged chart, or pack a chart directory.

    Raises:
        BakeError: A file is unreadable.
    """
    try:
        if not chart.is_dir():
            return chart.read_bytes()
        ignore_file = chart / ".helmignore"
        lines = ignore_file.read_text("utf-8-sig", "replace").splitlines() if ignore_file.exists() else []
        rules = [rule for rule in map(str.strip, lines) if PurePosixPath(rule).name and not rule.startswith("#")]
        rules += ["templates/.?*", "/.git"]  # .git differs between clones, and may contain a login
        return targz.pack(_files(chart, PurePosixPath("/"), rules), mtime=0)[0]
    except OSError as error:
        remedy = "make the file readable, or add it to .helmignore"
        raise BakeError(f"cannot read the chart: {error.strerror}", where=error.filename, remedy=remedy) from error


def _files(folder: Path, parent: PurePosixPath, rules: Sequence[str]) -> Iterator[File]:
    for path in folder.iterdir():
        name = parent / path.name
        if any(_excludes(rule, name, is_folder=path.is_dir()) for rule in rules):
            continue
        if path.is_dir():
            yield from _files(path, name, rules)
        else:
            yield File(f"/chart{name}", data=path.read_bytes())


def _excludes(rule: str, name: PurePosixPath, *, is_folder: bool) -> bool:
    """Apply a line of .helmignore, as Helm 4.3 does (pkg/ignore). Unlike in git, "!a" excludes everything but a."""
    pattern = rule.removeprefix("!").removesuffix("/").replace("[^", "[!")
    anchored = f"/{pattern.lstrip('/')}" if "/" in pattern else pattern
    matches = name.match(anchored or "/") and (is_folder or not rule.endswith("/"))
    return matches != rule.startswith("!")
