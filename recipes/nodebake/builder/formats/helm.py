"""Helm's inputs: the archive of a chart, and its values.

A chart directory is packed without Helm, because `doit diff` needs the archive's digest on hosts that have no Helm.
"""

from collections.abc import Iterator, Sequence
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from nodebake.builder.formats import kubeyaml, targz
from nodebake.builder.model.cluster import HelmChart
from nodebake.builder.model.files import File
from nodebake.builder.util import links, text_files
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.errors import BakeError, os_errors


class ChartInputs(NamedTuple):
    """The results of archive() and values()."""

    archive: bytes
    values: str


# Title of a release or of an object -> generation -> its form then. The number is negated if a receipt says that the
# cluster has passed the generation. Such a form counts in the search for losses, but no upgrade from it is tried.
Forms = dict[str, dict[int, ChartInputs | Object]]


def values(chart: HelmChart) -> str:
    """Return the values, which may be secret. Helm 4 merges several YAML documents as it merges several files."""
    return "---\n".join(kubeyaml.read_values(path).removesuffix("\n") + "\n" for path in chart.values_files)


def archive(chart: Path) -> bytes:
    """Return the content of a packaged chart, or pack a chart directory.

    Raises:
        BakeError: A file is unreadable, or a link leaves the chart.
    """
    with os_errors("cannot read the chart", remedy="make the file readable, or add it to .helmignore"):
        if not chart.is_dir():
            return chart.read_bytes()
        ignore_file = chart / ".helmignore"
        lines = []
        if ignore_file.exists():
            _check_entry(chart, ignore_file, ())
            lines = text_files.read(ignore_file, "the chart").splitlines()
        rules = [rule for rule in map(str.strip, lines) if PurePosixPath(rule).name and not rule.startswith("#")]
        rules += ["templates/.?*", "/.git"]  # .git differs between clones, and may contain a login
        return targz.pack(_files(chart, chart, rules), mtime=0)[0]


def _files(chart: Path, folder: Path, rules: Sequence[str]) -> Iterator[File]:
    for path in folder.iterdir():
        name = path.relative_to(chart)
        if _is_ignored(chart, name, rules):
            continue
        _check_entry(chart, path, rules)
        if path.is_dir():
            yield from _files(chart, path, rules)
        else:
            yield File(f"/chart/{name}", data=path.read_bytes())


def _check_entry(chart: Path, path: Path, rules: Sequence[str]) -> None:
    """Raise BakeError unless a file or directory is the chart's own. Templates can read every packed file."""
    reason = links.refusal(path, chart)
    if not reason:
        name = path.relative_to(chart)
        target = path.resolve().relative_to(chart.resolve())
        if target != name and any(_is_ignored(chart, step, rules) for step in (target, *target.parents) if step.name):
            reason = "leads through a link to a file that the chart leaves out"
        elif path.is_symlink() and path.is_dir() and any((chart / step).is_symlink() for step in name.parents[:-1]):
            reason = "is a link to a directory behind another such link, which could form a loop"
    if reason:
        raise BakeError(f"cannot pack the chart: {path.name} {reason}", where=path, remedy=links.remedy(path))


def _is_ignored(chart: Path, name: Path, rules: Sequence[str]) -> bool:
    is_folder = (chart / name).is_dir()
    return any(_excludes(rule, PurePosixPath("/", name), is_folder=is_folder) for rule in rules)


def _excludes(rule: str, name: PurePosixPath, *, is_folder: bool) -> bool:
    """Apply a line of .helmignore, as Helm 4.3 does (pkg/ignore). Unlike in git, "!a" excludes everything but a."""
    pattern = rule.removeprefix("!").removesuffix("/").replace("[^", "[!")
    anchored = f"/{pattern.lstrip('/')}" if "/" in pattern else pattern
    matches = name.match(anchored or "/") and (is_folder or not rule.endswith("/"))
    return matches != rule.startswith("!")
