"""Build a directory of sites, several at a time, and describe the builds in one table.

This process runs the SHARED_TASKS of one site after the other. So only one process asks for passphrases, chooses
versions, compiles and starts an API server, and the lock file does not depend on which site is faster. A copy of the
process then runs the site's OWN_TASKS, and finds in memory what was computed for the earlier sites.
"""

import os
import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from nodebake.builder.commands import one_build, sites
from nodebake.builder.commands.arguments import argument, command_line, is_update
from nodebake.builder.commands.result import ExitCode
from nodebake.builder.site import iso_renewal
from nodebake.builder.site.context import Build
from nodebake.builder.sources.components import versions_of
from nodebake.builder.tasks.doit_plugin.runner import Run
from nodebake.builder.tasks.doit_plugin.tasks import error_message
from nodebake.builder.util.atomic import full_disk_errors
from nodebake.builder.util.background import Background
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.workers import CORES
from nodebake.protocol.tables import table
from nodebake.protocol.updates.facts import natural_order

_CHECKS = {"_store", "_stops", "_check", "_settings", "_netplan", "_files"}
SHARED_TASKS = _CHECKS | {"_debian", "binaries", "packages", "charts", "images", "os", "schema"}
_OWN_CHECKS = {"_objects", "_system", "_media", "_isos"}
OWN_TASKS = _OWN_CHECKS | {"payload", "node", "update", "disk", "volume", "boot", "admin", "report"}
_AT_ONCE = min(CORES, 4)  # a large site uses all cores by itself, and each process needs memory


class _Row(NamedTuple):
    """The result of one site: its exit code, and the table's cells after its name."""

    exit_code: int
    result: str
    generation: str = "-"
    kubernetes: str = "-"
    warnings: str = "-"
    output: str = "-"


_BUILT = "built"
_NOT_STARTED = _Row(ExitCode.SUCCESS, "not started")
_INTERRUPTED = _Row(ExitCode.INTERRUPTED, "interrupted")
_FAILED = _Row(ExitCode.ERROR, "failed")


class SiteBuilds:
    """The builds of one command.

    Args:
        plan: Loads dodo.py for a site.
    """

    def __init__(self, builds: Sequence[Build], plan: Callable[[Build], Run]) -> None:
        self._builds = {build.cluster.name: build for build in builds}
        self._plan = plan
        self._rows = dict.fromkeys(self._builds, _NOT_STARTED)
        self._background = Background[_Row]()
        self._agreeing: list[Build] = []

    def run(self) -> int:
        """Build the sites, and print the table. Return the highest exit code."""
        try:
            for build in self._builds.values():
                self._collect()
                if self._has(_FAILED.result) and "continue" not in command_line.options:
                    break
                self._start(build)
            self._wait(until=0)
        except BaseException:
            self._background.interrupt()
            self._wait(until=0, is_interrupted=True)
            raise
        finally:
            head = ("SITE", "RESULT", "GENERATION", "KUBERNETES", "WARNINGS", "OUTPUT")
            rows = [(name, *self._rows[name][1:]) for name in sorted(self._rows, key=natural_order)]
            print(f"\n{table([head, *rows])}", flush=True)
        for build in self._agreeing:
            if self._rows[build.cluster.name].exit_code == ExitCode.SUCCESS:
                build.remember_lock()  # later sites have only added entries, so the next build need not repeat any step
        return max(row.exit_code for row in self._rows.values())

    def _start(self, build: Build) -> None:
        name = build.cluster.name
        # The first site packs the layers that the others reuse, which takes long enough to need live progress.
        is_first = not self._has(_BUILT)
        print(f"\n{self._heading(name)}", flush=True)
        self._rows[name] = _INTERRUPTED  # until the site has a result
        try:
            run = self._plan(build)
            needed = run.needed()
            kinds = {task.partition(":")[0] for task in needed}
            # The tasks of a site's own dodo.py may need the terminal, or may not be safe to run at the same time.
            is_split = not is_first and kinds & OWN_TASKS and kinds <= SHARED_TASKS | OWN_TASKS
            if is_split and run.start_with([task for task in needed if task.partition(":")[0] in SHARED_TASKS]):
                self._wait(until=_AT_ONCE - 1)
                lock = build.host.choices.snapshot()
                self._note_lock(build)
                self._background.start(name, partial(_complete_with, build, run, lock))
            else:
                self._rows[name] = _complete(build, run)
                self._note_lock(build)
        except BakeError as error:  # such as the name of a machine that only other sites have
            self._rows[name] = _failure(error)

    def _has(self, result: str) -> bool:
        return any(row.result == result for row in self._rows.values())

    def _note_lock(self, build: Build) -> None:
        if build.agrees_with_lock():
            self._agreeing.append(build)

    def _wait(self, *, until: int, is_interrupted: bool = False) -> None:
        """Wait until no more than this number of sites is running."""
        while len(names := self._background.names) > until:
            with self._builds[names[0]].host.progress.step(f"wait for {', '.join(names)}", None, "steps") as advance:
                while not self._background.wait(seconds=1):
                    advance(0)
            self._collect(is_interrupted=is_interrupted)

    def _collect(self, *, is_interrupted: bool = False) -> None:
        for ended in self._background.collect():
            print(f"\n{self._heading(ended.name)}, continued", flush=True)
            ended.print_output()
            if ended.is_killed:
                remedy = "check whether the build host ran out of memory (dmesg), then run doit again"
                _failure(BakeError(f"the process that built {ended.name} was killed", remedy=remedy))
            self._rows[ended.name] = ended.result or (_INTERRUPTED if is_interrupted else _FAILED)

    def _heading(self, name: str) -> str:
        return sites.heading(self._builds[name], list(self._builds.values()))


def _complete_with(build: Build, run: Run, lock: bytes) -> _Row:
    """Complete a build without the entries that later sites add to the lock file meanwhile."""
    build.host.choices.keep_reading(lock)
    return _complete(build, run)


def _complete(build: Build, run: Run) -> _Row:
    try:
        with full_disk_errors():
            exit_code = one_build.complete(build, run)
            return _FAILED._replace(exit_code=exit_code) if exit_code else _success(build)
    except BakeError as error:
        return _failure(error)


def _failure(error: BakeError) -> _Row:
    print(f"ERROR: {error_message(error)}", file=sys.stderr)
    return _FAILED


def _success(build: Build) -> _Row:
    history = build.ownership.history()
    output = os.path.relpath(build.paths.folder)
    if is_update():
        output = os.path.relpath(build.paths.update(history.newest.number, is_complete=argument("include") is not None))
        if renewed := iso_renewal.machines(build.cluster, history):
            output += f", new ISOs: {len(renewed)}"
    warnings = build.host.progress.warning_log.select(acknowledged=False)
    kubernetes = versions_of(build.cluster)["kubernetes"]
    return _Row(ExitCode.SUCCESS, _BUILT, str(history.newest.number), kubernetes, str(len(warnings)), output)
