"""Handle a directory in `cluster=`: read its sites, and combine the results of a command for each site."""

import os
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from nodebake.builder.clusterfile import locations
from nodebake.builder.commands.result import Result, error_document
from nodebake.builder.site import history, ownership
from nodebake.builder.site.context import Build, SharedWork
from nodebake.builder.util.errors import BakeError, BakeErrors, single_errors
from nodebake.builder.util.progress import abbreviate
from nodebake.protocol.updates.facts import natural_order

# These describe the keys or the history of one cluster. For other clusters, they would be wrong or skip a check.
_ARGUMENTS_OF_ONE_SITE = ("secrets", "since", "after", "round")
_ACCEPTED_FOR_ONE_SITE = (ownership.NO_HISTORY, ownership.OLDER_STORE, history.RETURNING)


@dataclass(frozen=True)
class Directory:
    """The sites in a directory.

    Attributes:
        builds: They share work in memory. Those that take Debian's updates come first.
        broken: File name -> errors, for the sites that cannot be read.
    """

    builds: Sequence[Build]
    broken: Mapping[str, Sequence[BakeError]]


def read(
    folder: Path, read_site: Callable[[Path], Build], arguments: Collection[str], *, allows_broken: bool
) -> Directory:
    """Read each YAML file in a directory.

    Args:
        arguments: The names of the arguments on the command line.
        allows_broken: Whether one usable site is enough.

    Raises:
        BakeError: With the errors of all cluster files, or if an argument needs a single site.
    """
    files = sorted([*folder.glob("[!.]*.yaml"), *folder.glob("[!.]*.yml")])
    if not files:
        remedy = "name a cluster file, or a directory with cluster files"
        raise BakeError("cannot find a site: the directory has no *.yaml", where=folder, remedy=remedy)
    builds, broken = _read_files(files, read_site)
    broken |= {build.cluster.file.name: [error] for build, error in _conflicts(builds)}
    builds = [build for build in builds if build.cluster.file.name not in broken]
    if broken and not (allows_broken and builds):
        raise BakeErrors(_distinct([error for errors in broken.values() for error in errors]))
    _check_arguments(builds[0], arguments)
    shared = SharedWork()
    for build in builds:
        build.shared = shared
        build.host.run_id = builds[0].host.run_id  # all sites choose from the same index of Debian
        build.host.silent_hosts = builds[0].host.silent_hosts
    builds.sort(key=lambda build: not build.updates_debian)  # no site is built before the versions change
    return Directory(builds, broken)


def _read_files(
    files: Sequence[Path], read_site: Callable[[Path], Build]
) -> tuple[list[Build], dict[str, list[BakeError]]]:
    """Return the builds of the valid files, and the errors of the others by file name."""
    builds = []
    broken = {}
    misfits = []  # a line of the base may be wrong only together with the values of some sites
    for file in files:
        try:
            _require_base(file)
            builds.append(read_site(file))
        except BakeError as error:
            broken[file.name] = list(single_errors(error))
            if any(getattr(single.where, "file", file) != file for single in single_errors(error)):
                misfits.append(file.name)
    errors = [error for errors in broken.values() for error in errors]
    has_equal_errors = len(errors) == len(files) * len(_distinct(errors))
    if misfits and not has_equal_errors:
        remedy = "if the base file's value is right for the other sites, override it in the files of these sites"
        hint = BakeError(f"cannot use the base file for these sites: {abbreviate(misfits)}", remedy=remedy)
        broken[misfits[-1]].append(hint)
    return builds, broken


def _require_base(file: Path) -> None:
    document = locations.parse(file)
    if not document.base:
        remedy = "for a site, add a line such as base: ../base.yaml. Move base and values files out of this directory"
        raise BakeError("cannot use this file as a site: it names no base file", where=document.place(), remedy=remedy)


def _check_arguments(first: Build, arguments: Collection[str]) -> None:
    words = [f"{name}=" for name in _ARGUMENTS_OF_ONE_SITE if name in arguments]
    words += [f"accept={key}" for key in _ACCEPTED_FOR_ONE_SITE if key in first.host.accepted]
    if words:
        raise only_for_one(f"use {words[0]}", first)


def _conflicts(builds: Sequence[Build]) -> Iterator[tuple[Build, BakeError]]:
    """Yield the sites that have the name of another site, or a different lock file than most sites."""
    files: dict[str, Path] = {}
    locks = Counter(build.host.choices.path for build in builds)
    for build in sorted(builds, key=_signs_of_a_copy):
        cluster = build.cluster
        if files.setdefault(cluster.name, cluster.file) != cluster.file:
            yield build, build.ownership.name_error(files[cluster.name])
        elif build.host.choices.path != locks.most_common(1)[0][0]:
            error = BakeError(
                "cannot build this site with the others: all sites need base files in one directory, to share versions",
                where=locations.parse(cluster.file).place("base"),
                remedy="name the same base file in each file of this directory, or move this site to another directory",
            )
            yield build, error


def _signs_of_a_copy(build: Build) -> tuple[bool, bool]:
    return not build.ownership.id_path.exists(), build.cluster.file.stem != build.cluster.name


def only_for_one(action: str, example: Build) -> BakeError:
    """Return the error for an action, such as "use since=", that a directory of sites does not permit."""
    remedy = f"name one site, as in cluster={os.path.relpath(example.cluster.file)}"
    return BakeError(f"cannot {action} for a directory of sites", remedy=remedy)


def run_each(directory: Directory, run: Callable[[Build], Result], *, is_announced: bool = True) -> dict[str, Result]:
    """Run a command for each site, also after it has failed for one. Return the results, sorted by the sites' names.

    Args:
        is_announced: Whether to print each site's name as progress.
    """
    results = {name: Result("", {}, errors) for name, errors in directory.broken.items()}
    for build in directory.builds:
        if is_announced:
            build.host.progress.note(heading(build, directory.builds))
        try:
            results[build.cluster.name] = run(build)
        except BakeError as error:
            results[build.cluster.name] = Result("", {}, single_errors(error))
    return {name: results[name] for name in sorted(results, key=natural_order)}


def combine(results: Mapping[str, Result]) -> Result:
    """Return the results of all sites as one. Sites with the same text share a paragraph."""
    errors = _distinct([error for result in results.values() for error in result.errors])
    if failed := [name for name, result in results.items() if result.errors]:
        errors.append(BakeError(f"the command has failed for these sites: {abbreviate(failed)}"))
    names_by_text: dict[str, list[str]] = {}
    for name, result in results.items():
        if result.text:
            names_by_text.setdefault(result.text, []).append(name)
    paragraphs = [
        f"{'Sites' if len(names) > 1 else 'Site'} {', '.join(names)}:\n{text}" for text, names in names_by_text.items()
    ]
    documents = {
        name: {**result.document, "errors": list(map(error_document, result.errors))}
        for name, result in results.items()
    }
    return Result("\n\n".join(paragraphs), {"sites": documents}, errors)


def heading(build: Build, builds: Sequence[Build]) -> str:
    """Return the line that announces the work for one site."""
    return f"Site {build.cluster.name} ({builds.index(build) + 1} of {len(builds)})"


def _distinct(errors: Sequence[BakeError]) -> list[BakeError]:
    """Return each error once. Every site reports the mistakes of the base."""
    return list({str(error): error for error in errors}.values())
