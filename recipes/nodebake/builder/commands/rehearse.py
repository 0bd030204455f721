"""Implement `doit rehearse`. Its artifacts and keys are in the lab's folder, and are removed with the lab."""

import json
import signal
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, redirect_stdout
from dataclasses import replace
from functools import partial
from pathlib import Path

from nodebake.builder.checks.objects import controller_images, named_images
from nodebake.builder.clusterfile.fields import Malformed
from nodebake.builder.clusterfile.manifest_folders import manifests_in
from nodebake.builder.commands import graph
from nodebake.builder.commands.arguments import argument, command_line
from nodebake.builder.commands.lab import system_image
from nodebake.builder.commands.result import Result
from nodebake.builder.lab import background, devices, host, runs
from nodebake.builder.lab.namespaces import Namespaces
from nodebake.builder.lab.rehearsal import miniature, proofs, table
from nodebake.builder.lab.rehearsal.stage import Stage
from nodebake.builder.lab.rehearsal.steps import Rows, Steps
from nodebake.builder.lab.rehearsal.table import Step
from nodebake.builder.lab.rehearsal.verdicts import ROLLOUT, SiteState, Status, Verdict, title_of
from nodebake.builder.model.cluster import Cluster, ManifestFile
from nodebake.builder.render import operator_objects
from nodebake.builder.site import earlier, history, history_file, lock_file, ownership
from nodebake.builder.site.context import Build
from nodebake.builder.sources.components import versions_of
from nodebake.builder.sources.records import read_images
from nodebake.builder.tasks.doit_plugin import runner
from nodebake.builder.tasks.steps.charts import controllers_of
from nodebake.builder.util.errors import BakeError, BakeErrors, printable
from nodebake.builder.util.installation import PROJECT
from nodebake.builder.util.interrupts import safe_interrupts
from nodebake.builder.util.warning_kinds import Kind
from nodebake.protocol.types import Json
from nodebake.protocol.updates.facts import built_with
from nodebake.protocol.versions import NODEBAKE_VERSION, distance

TIMEOUT_S = 600
CAUTION = "Containers are no security boundary, and charts may be privileged: use a disposable host."
_LOSS = "loss:"  # begins a name in accept= that stands for `nodebake update --accept-loss`
_Files = dict[Path, list[Json]]  # the objects of each manifest


def rehearse(site: Build, manifests: Sequence[str]) -> Result:
    """Install the earlier state of the site in a temporary lab, update it and roll it back. Describe each step."""
    timeout = argument("timeout") or str(TIMEOUT_S)
    if not timeout.isdecimal() or not int(timeout):
        raise BakeError(f"cannot use timeout={timeout}: it is not a number above 0", remedy="use whole seconds")
    seeds, tests = _seeds_and_tests(manifests, site)
    archives = background.archives(Path(images).absolute()) if (images := argument("images")) else []
    origin = earlier.find(site, argument("from"))
    with redirect_stdout(sys.stderr), _temporary_lab(site.host.build / "lab/runs") as (disks, namespaces):
        devices.restrict(disks.name)
        old_site = earlier.load(site, origin, disks / ".earlier") if origin else site.cluster
        shrink = partial(_lab_cluster, site.cluster, _without_jobs(seeds | tests, disks), archives)
        first = site.throwaway(shrink(old_site), disks / ".site", lock_file.of(old_site))
        if origin:
            first.debian = "locked"  # os=current is for the update
        machines = [node.name for node in first.cluster.nodes]
        subject = f"the update from {origin.title}" if origin else "the installation"
        print(f"Rehearsing {subject} on {', '.join(machines)}, with throwaway keys.\n{CAUTION}")
        with earlier.blaming(origin, disks / ".earlier"):
            old = _build(first, old_site, "node", "admin")
        system = system_image(first)
        stage = Stage(first.paths.folder, first.cluster, system, disks, namespaces)
        omission = "Git does not have the starting generation. Name the earlier state with from="
        if origin:  # the machines boot in the meantime
            second = site.throwaway(shrink(site.cluster), disks / ".site")
            new = _build(second, site.cluster, "update")
            is_same = history.generation(second).number == 1
            omission = f"the lab's machines get the same files from {origin.title}" if is_same else ""
        stage.wait_for_nodes(site.paths.folder / "lab/failed")
        steps = Steps(stage, _jobs(seeds), _jobs(tests), int(timeout))
        results = {Step.INSTALL: _timed(Step.INSTALL, partial(steps.install, old))}
        if any(results[Step.INSTALL][title_of(job)].status is not Status.READY for job in steps.seeds):
            omission = omission or "a seed Job has not completed"
        if not omission:
            results |= _update_and_roll_back(steps, second, old, new)
            versions = set(new.controllers).difference(old.controllers)
            results[Step.UPDATE] |= dict(proofs.inherited(versions, results[Step.INSTALL], results[Step.UPDATE]))
        changes = _limits(old_site, site.cluster, has_new_system=system != system_image(second)) if origin else []
        advice = _remember(site, new if Step.UPDATE in results else old, results)
        wants_upgrade = not (origin and origin.file.resolve() == site.cluster.file.resolve())
        return describe(machines, results, omission, changes, advice, wants_upgrade=wants_upgrade)


def _remember(site: Build, state: SiteState, results: table.Results) -> list[str]:
    """Note in the lock file which controllers of the last installed state have worked. Return the lines that say so."""
    lock = site.host.choices
    rows = results.get(Step.UPDATE, results[Step.INSTALL])
    verdicts = {name: rows[proofs.row_title(name)] for name in state.controllers if proofs.row_title(name) in rows}
    proven = {name: list(row.started_images) for name, row in verdicts.items() if row.status is Status.READY}
    refuted = {name for name, row in verdicts.items() if row.missing_images}
    kept = {name: images for name, images in lock.section(controller_images.SECTION).items() if name not in refuted}
    lines = []
    try:
        if lock.path.exists() or not site.ownership.history().records:  # a new file would hide that the old one is lost
            lock.replace({controller_images.SECTION: kept | proven})
            lines += ["", f"{lock.path.name} now names the controllers whose images are proven. Commit that file."]
    except BakeError as error:  # a read-only site must still get its results
        lines += ["", f"{lock.path.name} is unchanged: {error.problem}"]
    if not argument("images"):  # otherwise the site may lack an image, which only an entry of the lock file can show
        lines += ["", "Without the new lock file, add these lines to the cluster file:", "", "acknowledgedWarnings:"]
        lines += [f"  - {json.dumps(f'{Kind.UNKNOWN_IMAGES}:{name}')}" for name in proven]
    return lines if proven else []


def _update_and_roll_back(steps: Steps, build: Build, old: SiteState, new: SiteState) -> dict[Step, Rows]:
    bundle = build.paths.update(history.generation(build).number, is_complete=False)
    losses = [f"--accept-loss={name.removeprefix(_LOSS)}" for name in build.host.accepted if name.startswith(_LOSS)]
    updated = _timed(Step.UPDATE, partial(steps.roll_out, new, [steps.stage.carry(bundle), *losses]))
    before, after = (versions_of(state.cluster) for state in (old, new))
    is_minor = any(distance(before[name], after[name]) for name in ("kubernetes", "etcd"))
    if updated.keys() == {ROLLOUT}:
        obstacle = "the update has not reached the workloads, or has made the cluster unreachable"
    elif updated[ROLLOUT].status is not Status.FAILED and is_minor:
        obstacle = "a minor upgrade of Kubernetes or etcd cannot be rolled back once all machines have it"
    else:
        return {Step.UPDATE: updated, Step.ROLLBACK: _timed(Step.ROLLBACK, partial(steps.roll_out, old, ["rollback"]))}
    return {Step.UPDATE: updated, Step.ROLLBACK: {ROLLOUT: Verdict(Status.UNTESTABLE, obstacle)}}


def _timed(step: Step, run: Callable[[], Rows]) -> Rows:
    """Run a step. A rollout that breaks the lab is a result, and must not discard the rows of earlier steps."""
    print(f"The step {step} begins.", flush=True)
    started = time.monotonic()
    try:
        rows = run()
    except host.LabError as error:
        if step is Step.INSTALL:
            raise
        rows = {ROLLOUT: Verdict(Status.FAILED, error.problem)}
    print(f"The step {step} took {time.monotonic() - started:.0f} s.", flush=True)
    return rows


def _limits(old: Cluster, new: Cluster, *, has_new_system: bool) -> list[str]:
    """Return the changes that the real update has, and that of the lab lacks."""
    changes = miniature.lost_changes(old, new)
    if has_new_system:
        changes.append("the operating system and its kernel")
    signed = history_file.read(ownership.beside(old.file, ".history"))
    if signed and built_with(signed.history.facts) not in ("", NODEBAKE_VERSION):
        changes.append("Nodebake and its default versions")
    return changes


@contextmanager
def _temporary_lab(folder: Path) -> Iterator[tuple[Path, Namespaces]]:
    """Yield runs.isolated(). Neither a closed pipe or terminal nor a second Ctrl-C prevents the cleanup."""
    host.prepare_process()
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # nohup
        signal.signal(signal.SIGHUP, lambda *_: signal.raise_signal(signal.SIGTERM))
    with safe_interrupts(), runs.isolated(folder) as lab:
        try:
            yield lab
        finally:
            signal.signal(signal.SIGINT, signal.SIG_IGN)
            signal.signal(signal.SIGTERM, signal.SIG_IGN)


def _seeds_and_tests(manifests: Iterable[str], site: Build) -> tuple[_Files, _Files]:
    """Read both kinds of manifests. A seed is never a test: it would replace the data that an update has lost."""
    name = argument("seed")
    seeds = _read([name] if name else [], site)
    if name and not _jobs(seeds):
        raise BakeError(f"cannot use seed={name}: it has no Job", remedy="create the data with a Job of batch/v1")
    tests = {path: objects for path, objects in _read(manifests, site).items() if path not in seeds}
    files: dict[str, Path] = {}  # by the title of a Job
    for path, objects in (seeds | tests).items():
        for title in map(title_of, _jobs({path: objects})):
            if title in files:  # the second Job would replace the first, and hide its result
                problem = f"cannot run the {title}: {files[title]} has a Job with this name too"
                raise BakeError(problem, where=path, remedy="rename one of the Jobs")
            files[title] = path
    return seeds, tests


def _read(names: Iterable[str], site: Build) -> _Files:
    """Return the manifests in these files and directories. Warn about the other files."""
    cluster = site.cluster
    paths = []
    for path in map(Path, names):
        try:
            if not path.exists():
                raise Malformed("there is no such file", "Specify a manifest, or a directory with manifests.")
            files, warnings = manifests_in(path, cluster.file) if path.is_dir() else ([path], [])
        except Malformed as error:
            raise BakeError(f"cannot add manifests: {error.problem}", where=path, remedy=error.remedy) from error
        paths += files
        for warning in warnings:
            site.host.progress.warn(warning)
    if shipped := sorted({path.resolve() for path in paths} & {file.path.resolve() for file in cluster.extra_objects}):
        raise BakeError(
            "cannot add manifests: extraObjects has this file too, so the real site would get its objects",
            where=shipped[0],
            remedy="move the file to a directory that the cluster file does not name",
        )
    return {path.resolve(): operator_objects.load([ManifestFile(path)]) for path in paths}


def _is_job(item: Json) -> bool:
    return bool(item["apiVersion"] == "batch/v1" and item["kind"] == "Job")


def _jobs(files: Mapping[Path, Sequence[Json]]) -> list[Json]:
    jobs = (item for objects in files.values() for item in objects if _is_job(item))
    return [
        {**job, "metadata": job["metadata"] | {"namespace": job["metadata"].get("namespace") or "default"}}
        for job in jobs
    ]


def _without_jobs(files: Mapping[Path, Sequence[Json]], folder: Path) -> list[Path]:
    """Return manifests with the other objects. A file that also has Jobs is replaced by a copy in `folder`."""
    paths = []
    for index, (path, objects) in enumerate(files.items()):
        others = [json.dumps(item) for item in objects if not _is_job(item)]
        if len(others) == len(objects):
            paths.append(path)
        elif others:
            paths.append(folder / f".{index}-{path.stem}.yaml")
            paths[-1].write_text("\n---\n".join(others))
    return paths


def _lab_cluster(later: Cluster, manifests: Sequence[Path], archives: Sequence[Path], site: Cluster) -> Cluster:
    cluster = miniature.derive(site, later)
    files = [ManifestFile(path, ignored_images=("*",)) for path in manifests]  # the result names missing images
    images = (*cluster.images, *map(str, archives))
    return replace(cluster, extra_objects=(*cluster.extra_objects, *files), images=images)


def _build(build: Build, site: Cluster, *names: str) -> SiteState:
    """Run tasks for one state of the site. The warnings are about the small cluster, so they stay unprinted."""
    build.host.progress.warning_log.is_deferred = True
    command_line.build = build
    command_line.tasks = names
    tasks = runner.create_tasks(graph.load(PROJECT / "dodo.py"))
    outcome = runner.run(tasks, names, build.paths.folder, always=False, keep_going=False)
    if outcome.exit_code:
        raise BakeErrors([BakeError(message) for message in outcome.errors])
    build.remember_lock()  # the next build starts from the site's lock file, and must notice what that lacks
    warnings = build.host.progress.warning_log.entries
    foreign = {warning.subject for warning in warnings if warning.kind is Kind.IMAGE_ARCHITECTURE}
    images = named_images.provided_by(read_images(build.record("images", "amd64")))
    return SiteState(site, images, foreign, controllers=controllers_of(build))


def describe(
    machines: Sequence[str],
    results: table.Results,
    omission: str,
    changes: Sequence[str] = (),
    advice: Sequence[str] = (),
    *,
    wants_upgrade: bool = True,
) -> Result:
    """Return the table with its log lines, and the same for pipelines.

    Args:
        omission: Why no upgrade was tested, or "".
        changes: The changes that the lab cannot rehearse.
        advice: Lines to print below the table.
        wants_upgrade: False if the operator has asked only for the installation.
    """
    update = results.get(Step.UPDATE, {})
    if update.keys() == {ROLLOUT}:
        omission = "the update has ended before its workloads could be judged"
    is_cut_short = ROLLOUT in update and update[ROLLOUT].status is Status.UNTESTABLE
    limits = {f"Change: {name}": Verdict(Status.UNTESTABLE, "the lab cannot rehearse this change") for name in changes}
    column = Step.UPDATE if update else Step.INSTALL
    results = {**results, column: {**results[column], **limits}}
    workloads = [
        {
            "step": step,
            "name": title,
            "status": row.status,
            "reason": printable(row.reason),
            "log": list(map(printable, row.log)),
        }
        for step, rows in results.items()
        for title, row in sorted(rows.items())
    ]
    is_tested = not (omission or is_cut_short)
    document = {
        "machines": machines,
        "upgrade_tested": is_tested,
        "workloads": workloads,
        "missing_images": table.missing_images(results),
    }
    lines = list(table.lines(results, omission, advice))
    is_incomplete = wants_upgrade and not is_tested
    if is_incomplete and not update:
        lines.append("That counts as a failure. To rehearse only the installation, add from=.")
    return Result(printable("\n".join(lines)), document, has_failures=is_incomplete or table.has_failures(results))
