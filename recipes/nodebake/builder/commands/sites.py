"""Handle a directory in `cluster=`: read its sites, combine their results, and describe their builds in one table."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path

from nodebake.builder.clusterfile import locations
from nodebake.builder.commands.result import ExitCode, Result
from nodebake.builder.site import history, iso_renewal, ownership
from nodebake.builder.site.context import Build, SharedWork
from nodebake.builder.sources.components import versions_of
from nodebake.builder.util.errors import BakeError, BakeErrors, single_errors
from nodebake.builder.util.progress import abbreviate
from nodebake.protocol.tables import table

# These describe the keys or the history of one cluster. For other clusters, they would be wrong or skip a check.
_ARGUMENTS_OF_ONE_SITE = ("secrets", "since", "after", "round")
_ACCEPTED_FOR_ONE_SITE = (ownership.NO_HISTORY, ownership.OLDER_STORE, history.RETURNING)
_RESULTS: dict[int | None, str] = {None: "not started", ExitCode.INTERRUPTED: "interrupted"}


def read(folder: Path, read_site: Callable[[Path], Build], arguments: Collection[str]) -> list[Build]:
    """Return the build of each YAML file in a directory. The builds share work, so run them one after the other.

    Args:
        arguments: The names of the arguments on the command line.

    Raises:
        BakeError: With the errors of all cluster files, or if the sites cannot be built together.
    """
    builds = []
    errors: list[BakeError] = []
    misfits = []  # a line of the base may be wrong only together with the values of some sites
    files = sorted([*folder.glob("[!.]*.yaml"), *folder.glob("[!.]*.yml")])
    for file in files:
        try:
            _require_base(file)
            builds.append(read_site(file))
        except BakeError as error:
            errors += single_errors(error)
            if any(getattr(single.where, "file", file) != file for single in single_errors(error)):
                misfits.append(file.name)
    has_equal_errors = len(errors) == len(files) * len(_distinct(errors))
    if misfits and not has_equal_errors:
        remedy = "if the base's value is right for the other sites, override it in the files of these sites"
        errors.append(BakeError(f"cannot use the base for these sites: {abbreviate(misfits)}", remedy=remedy))
    if errors:
        raise BakeErrors(_distinct(errors))
    if not builds:
        remedy = "name a cluster file, or a directory with cluster files"
        raise BakeError("cannot find a site: the directory has no *.yaml", where=folder, remedy=remedy)
    _check(builds, arguments)
    shared = SharedWork()
    for build in builds:
        build.shared = shared
        build.host.run_id = builds[0].host.run_id  # all sites choose from the same index of Debian
        build.host.silent_hosts = builds[0].host.silent_hosts
        if build.key.file:  # a pipe can be read only once
            build.key = builds[0].key.with_site(build.site_key)
    return sorted(builds, key=lambda build: not build.updates_debian)  # no site is built before the versions change


def _require_base(file: Path) -> None:
    document = locations.parse(file)
    if not document.base:
        remedy = "for a site, add a line such as base: ../base.yaml. Move base and values files out of this directory"
        raise BakeError("cannot use this file as a site: it names no base", where=document.place(), remedy=remedy)


def _check(builds: Sequence[Build], arguments: Collection[str]) -> None:
    first = builds[0]
    words = [f"{name}=" for name in _ARGUMENTS_OF_ONE_SITE if name in arguments]
    words += [f"accept={key}" for key in _ACCEPTED_FOR_ONE_SITE if key in first.host.accepted]
    if words:
        raise only_for_one(f"use {words[0]}", first)
    files: dict[str, Path] = {}
    for build in sorted(builds, key=_signs_of_a_copy):
        cluster = build.cluster
        if files.setdefault(cluster.name, cluster.file) != cluster.file:
            raise build.ownership.name_error(files[cluster.name])
        if build.host.choices.path != first.host.choices.path:
            raise BakeError(
                "cannot build this site with the others: all sites need base files in one directory, to share versions",
                where=locations.parse(cluster.file).place("base"),
                remedy="name the same base in each file of this directory, or move this site to another directory",
            )


def _signs_of_a_copy(build: Build) -> tuple[bool, bool]:
    return not build.ownership.id_path.exists(), build.cluster.file.stem != build.cluster.name


def only_for_one(action: str, example: Build) -> BakeError:
    """Return the error for an action, such as "use since=", that a directory of sites does not permit."""
    remedy = f"name one site, as in cluster={os.path.relpath(example.cluster.file)}"
    return BakeError(f"cannot {action} for a directory of sites", remedy=remedy)


def combine(builds: Sequence[Build], run: Callable[[Build], Result]) -> Result:
    """Run a command for each site, also after it has failed for one. Return all results as one."""
    results = {}
    for build in builds:
        build.host.progress.note(heading(build, builds))
        try:
            results[build.cluster.name] = run(build)
        except BakeError as error:
            results[build.cluster.name] = Result("", {}, single_errors(error))
    errors = _distinct([error for result in results.values() for error in result.errors])
    if failed := [name for name, result in results.items() if result.errors]:
        errors.append(BakeError(f"the command has failed for these sites: {abbreviate(failed)}"))
    text = "\n\n".join(f"Site {name}:\n{result.text}" for name, result in results.items() if result.text)
    return Result(text, {"sites": {name: result.document for name, result in results.items()}}, errors)


def heading(build: Build, builds: Sequence[Build]) -> str:
    """Return the line that announces the work for one site."""
    return f"Site {build.cluster.name} ({builds.index(build) + 1} of {len(builds)})"


def summary(builds: Sequence[Build], exit_codes: Mapping[Build, int], bundle_of: Callable[[Build], Path | None]) -> str:
    """Return a table with a row for each site.

    Args:
        exit_codes: The results of the builds that have started.
        bundle_of: Returns the update bundle that a successful build has written, if any.
    """
    rows: list[Sequence[str]] = [("SITE", "RESULT", "GENERATION", "KUBERNETES", "WARNINGS", "OUTPUT")]
    for build in sorted(builds, key=lambda build: build.cluster.name):
        if exit_codes.get(build) != 0:
            rows.append((build.cluster.name, _RESULTS.get(exit_codes.get(build), "failed"), "-", "-", "-", "-"))
            continue
        generations = build.ownership.history()
        bundle = bundle_of(build)
        output = os.path.relpath(bundle or build.paths.folder)
        if bundle and (renewed := iso_renewal.machines(build.cluster, generations)):
            output += f", new ISOs: {len(renewed)}"
        warnings = build.host.progress.warning_log.select(acknowledged=False)
        values = (generations.newest.number, versions_of(build.cluster)["kubernetes"], len(warnings), output)
        rows.append((build.cluster.name, "built", *map(str, values)))
    return f"\n{table(rows)}"


def _distinct(errors: Sequence[BakeError]) -> list[BakeError]:
    """Return each error once. Every site reports the mistakes of the base."""
    return list({str(error): error for error in errors}.values())
