"""Implement `doit validate`: the checks of a build that need no secret and no network.

To add a check, add a line to CHECKS. A check that runs programs names them, and gets those that the cache has.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from nodebake.builder.addons import HELM
from nodebake.builder.artifacts import node as node_recipe
from nodebake.builder.checks import (
    advisories,
    api_server,
    charts,
    custom_resources,
    effect,
    netplan,
    prerequisites,
    settings,
)
from nodebake.builder.commands.result import Result, single_errors
from nodebake.builder.render import kinds, objects, operator_objects
from nodebake.builder.site import history, secret_files
from nodebake.builder.site.context import Build
from nodebake.builder.sources import binaries
from nodebake.builder.sources.charts import find
from nodebake.builder.sources.components import components_of
from nodebake.builder.sources.debian import packages
from nodebake.builder.sources.golang import native_arch
from nodebake.builder.tasks.steps.completeness import all_manifests
from nodebake.builder.util.errors import BakeError, printable
from nodebake.builder.util.progress import warning_line
from nodebake.builder.util.warnings import BakeWarning, WarningLog
from nodebake.protocol.tables import table

Programs = Mapping[str, Path]  # name -> file in the cache, for the build host's architecture; it is not executable


class Check(NamedTuple):
    """One check of `doit validate`.

    Attributes:
        name: For the output. Pipelines may depend on it.
        run: Returns warnings, and raises BakeError for mistakes. It gets those of its programs that the cache has, and
            checks as much as it can with them.
        programs: Returns the names of the programs that `run` needs for this cluster, as in components.yaml.
            Any other name counts as missing.
    """

    name: str
    run: Callable[[Build, Programs], Sequence[BakeWarning]]
    programs: Callable[[Build], Sequence[str]] = lambda _: ()


def _cluster_file(build: Build, _: Programs) -> Sequence[BakeWarning]:
    """Return the warnings about the cluster file. Its errors have ended the command before."""
    return [*build.cluster.warnings, *advisories.warnings(build.cluster), *secret_files.warnings(build)]


def _lock_file(build: Build, _: Programs) -> Sequence[BakeWarning]:
    """Read the lock file. A job that only validates need not have the secret store."""
    build.host.choices.section("components")
    return ()


def _templates(build: Build, _: Programs) -> Sequence[BakeWarning]:
    for role, _arch in build.cluster.payloads:
        node_recipe.settings(build.cluster, role, node_recipe.any_images())
    return ()


def _objects(build: Build, programs: Programs) -> Sequence[BakeWarning]:
    cluster = build.cluster
    objects.other_objects(cluster, node_recipe.any_images())
    archives = {chart: archive for chart in cluster.helm_charts if (archive := find(chart, build.host))}
    if not cluster.helm_charts:
        examination = charts.Examination({}, [*prerequisites.check(cluster), *effect.warnings(cluster)], [])
    elif HELM in programs and len(archives) == len(cluster.helm_charts):
        with build.host.cache.temporary_folder() as folder:
            examination = charts.check(cluster, archives, programs[HELM], folder, build.host.accepted)
        build.host.progress.note(examination.describe_images())
    else:
        return ()
    if not programs.keys() >= set(api_server.PROGRAMS):
        return examination.warnings
    manifests = all_manifests(build, examination.manifests)
    return [*examination.warnings, *custom_resources.check(manifests, lambda: programs, build.host)]


def _programs_and_missing_charts(build: Build) -> Sequence[str]:
    cluster = build.cluster
    if cluster.helm_charts:
        missing = [f"chart {chart.source}" for chart in cluster.helm_charts if not find(chart, build.host)]
        return [HELM, *api_server.PROGRAMS, *missing]
    groups = {kinds.group_kind(item)[0] for item in operator_objects.load(cluster.extra_objects, cluster.kubernetes)}
    return api_server.PROGRAMS if groups - operator_objects.OWN_GROUPS else ()


def _settings(build: Build, programs: Programs) -> Sequence[BakeWarning]:
    if programs:
        with build.host.cache.temporary_folder() as folder:
            settings.check(build.cluster, programs, folder)
    return ()


def _netplan(build: Build, _: Programs) -> Sequence[BakeWarning]:
    if build.cluster.has_netplan and not _missing_netplan(build):
        netplan.check(build.cluster, build.host)
    return ()


def _missing_netplan(build: Build) -> Sequence[str]:
    is_missing = build.cluster.has_netplan and not packages.is_cached(netplan.request(build.cluster), build.host)
    return ["netplan"] if is_missing else []


def _changes(build: Build, _: Programs) -> Sequence[BakeWarning]:
    history.check_changes_without_secrets(build)
    return ()


CHECKS = (
    Check("cluster file", _cluster_file),
    Check("lock file", _lock_file),
    Check("templates", _templates),
    Check("objects", _objects, _programs_and_missing_charts),
    Check("settings", _settings, lambda build: settings.needed_programs(build.cluster)),
    Check("netplan", _netplan, _missing_netplan),
    Check("changes of a running cluster", _changes),
)


def run_checks(build: Build, checks: Sequence[Check] = CHECKS) -> Result:
    """Run all checks, also after one has failed. Each check ends as "passed", "failed" or "skipped".

    A check is "skipped" if it has found no mistake, but has lacked a program.
    """
    outcomes = []
    rows = []
    log = WarningLog(build.cluster.acknowledged_warnings)
    errors: dict[str, BakeError] = {}  # several checks read the same files, and find the same mistakes in them
    for check in checks:
        missing: list[str] = []
        try:
            names = check.programs(build)
            programs = _cached(build, names)
            missing = [name for name in names if name not in programs]
            log.entries += check.run(build, programs)
            status = "skipped" if missing else "passed"
        except BakeError as error:
            errors |= {str(single): single for single in single_errors(error)}
            status = "failed"
        outcomes.append({"name": check.name, "status": status, "missing_programs": missing})
        reason = f" (not in the cache: {', '.join(missing)})" if missing else ""
        rows.append((status, f"{check.name}{reason}"))
    warnings = log.select(acknowledged=False)
    lines = [table(rows)]
    lines += [warning_line(warning) for warning in warnings]
    if any(outcome["missing_programs"] for outcome in outcomes):
        lines.append("A build fetches the missing binaries and runs these checks.")
    document = {"checks": outcomes, "warnings": [printable(str(warning)) for warning in warnings]}
    return Result("\n".join(lines), document, list(errors.values()))


def _cached(build: Build, names: Sequence[str]) -> Programs:
    arch = native_arch()
    if not names or arch is None:
        return {}
    return binaries.cached_programs(components_of(build.cluster).values(), names, arch, build.host)
