"""Implement `doit validate`: the checks of a build that need no secret and no network.

To add a check, add a line to CHECKS. A check that runs programs names them, and gets those that the cache has.
"""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from nodebake.builder.artifacts import node as node_recipe
from nodebake.builder.checks import advisories, netplan, settings
from nodebake.builder.checks.machine_files import added, containerd, debian
from nodebake.builder.checks.objects import prerequisites
from nodebake.builder.commands.result import Result
from nodebake.builder.formats import helm
from nodebake.builder.render import objects
from nodebake.builder.site import history, secret_files, site_version
from nodebake.builder.site.context import Build
from nodebake.builder.sources import archive_images, binaries, charts, definitions
from nodebake.builder.sources.components import components_of, used_components
from nodebake.builder.sources.debian import packages
from nodebake.builder.sources.golang import native_arch
from nodebake.builder.tasks import stops
from nodebake.builder.tasks.kept_checks import recall_or_examine
from nodebake.builder.tasks.steps.charts import needed_programs, obtain_materials
from nodebake.builder.tasks.steps.settings import native_programs
from nodebake.builder.util.errors import BakeError, BakeErrors, printable, single_errors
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
        unchecked: The part of the site that is not checked if a program is missing.
    """

    name: str
    run: Callable[[Build, Programs], Sequence[BakeWarning]]
    programs: Callable[[Build], Sequence[str]] = lambda _: ()
    unchecked: str = ""


def _cluster_file(build: Build, _: Programs) -> Sequence[BakeWarning]:
    """Return the warnings about the cluster file. Most of its errors have ended the command before."""
    secret_files.check_image_folders(build)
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
    for chart in cluster.helm_charts:
        helm.values(chart)  # checks the syntax and the limits, also if Helm is missing
    names = _inputs_of_objects(build)
    if names and programs.keys() >= set(names):
        return recall_or_examine(build, obtain_materials(build, programs)).warnings
    return () if cluster.helm_charts else prerequisites.check(cluster)


def _inputs_of_objects(build: Build) -> Sequence[str]:
    """Return the programs, and the charts and definitions that the cache lacks."""
    cluster = build.cluster
    if names := needed_programs(cluster):
        names += [f"chart {chart.source}" for chart in cluster.helm_charts if not charts.find(chart, build.host)]
        components = used_components(cluster).values()
        names += [f"definitions of {item.name}" for item in components if definitions.is_missing(item, build.host)]
    return names


def _image_archives(build: Build, _: Programs) -> Sequence[BakeWarning]:
    warnings = []
    errors = []
    for path in archive_images.paths_of(build.cluster):
        try:
            with build.host.progress.step(f"check {path.name}", None, "bytes"):
                warnings += archive_images.warnings(path, archive_images.read(path, build.cluster).omissions)
        except BakeError as error:
            errors.append(error)
    if errors:
        raise BakeErrors(errors)
    return warnings


def _settings(build: Build, programs: Programs) -> Sequence[BakeWarning]:
    if settings.needed_programs(build.cluster):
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


def _machine_files(build: Build, programs: Programs) -> Sequence[BakeWarning]:
    with_debian = added.needs_debian(build.cluster) and not _missing_debian(build)
    return added.check(build.cluster, build.host, programs.get(containerd.NAME), with_debian=with_debian)


def _runtime(build: Build) -> Sequence[str]:
    return [containerd.NAME] if added.needs_containerd(build.cluster) else []


def _missing_debian(build: Build) -> Sequence[str]:
    request = debian.request(build.cluster)
    is_missing = added.needs_debian(build.cluster) and not packages.is_cached(request, build.host)
    return request.names if is_missing else []


def _changes(build: Build, _: Programs) -> Sequence[BakeWarning]:
    history.check_changes_without_secrets(build)
    return site_version.warnings(history.with_base(build, build.ownership.history()))


CHECKS = (
    Check("cluster file", _cluster_file),
    Check("lock file", _lock_file),
    Check("templates", _templates),
    Check("image archives", _image_archives),
    Check("objects", _objects, _inputs_of_objects, "the fields of extraObjects, their warnings, and all of helmCharts"),
    Check(
        "settings",
        _settings,
        lambda build: settings.needed_programs(build.cluster),
        "the settings of the missing binaries",
    ),
    Check("netplan", _netplan, _missing_netplan, "machineNetwork.netplan"),
    Check(
        "machine files",
        _machine_files,
        lambda build: [*_runtime(build), *_missing_debian(build)],
        "your files for the missing programs, except their line ends and the syntax of TOML",
    ),
    Check("changes of a running cluster", _changes),
)
ONLY_IN_BUILDS = (
    "that registries have the images",
    "that the machines get each image that a pod names",
    "upgrades of charts and objects",
    "that the machines get all binaries and libraries",
    "that the kernelModules, units and extraPackages exist",
    "the sizes of media and disks",
    "the secret store, endorsements and installBy",
    "where secrets end up",
)


def fetch(build: Build) -> None:
    """Obtain and lock all that the checks need, as a build does. Raise BakeError if that fails."""
    cluster = build.cluster
    native_programs(build, [*needed_programs(cluster), *settings.needed_programs(cluster), *_runtime(build)])
    if needed_programs(cluster):
        obtain_materials(build, {})
    if _missing_netplan(build):
        packages.obtain_request(netplan.request(cluster), cluster, build.host)
    if _missing_debian(build):
        packages.obtain_request(debian.request(cluster), cluster, build.host)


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
            found = WarningLog(log.acknowledged_names, list(check.run(build, programs)))
            log.entries += found.entries
            if found.stops():
                raise BakeErrors(stops.as_errors(build.cluster, found.stops()))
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
    if skipped := [check for check, outcome in zip(checks, outcomes, strict=True) if outcome["missing_programs"]]:
        lines += [f"Not checked: {check.unchecked}." for check in skipped]
        lines.append("To download the missing files and run these checks, run: doit validate --fetch")
    lines.append(f"Only a build checks: {'; '.join(ONLY_IN_BUILDS)}.")
    document = {
        "checks": outcomes,
        "only_in_builds": list(ONLY_IN_BUILDS),
        "warnings": [printable(str(warning)) for warning in warnings],
        "stops": [printable(stop.name) for stop in log.stops()],
    }
    return Result("\n".join(lines), document, list(errors.values()))


def _cached(build: Build, names: Sequence[str]) -> Programs:
    arch = native_arch()
    if not names or arch is None:
        return {}
    return binaries.cached_programs(components_of(build.cluster).values(), names, arch, build.host)
