"""Run the tasks of a build, and report their progress."""

from __future__ import annotations

import atexit
import gc
import sqlite3
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from doit import cmd_run
from doit.cmd_run import Run as DoitRun
from doit.exceptions import InvalidTask
from doit.reporter import ConsoleReporter
from doit.runner import Runner as DoitRunner

from nodebake.builder.site.paths import BUILD
from nodebake.builder.tasks.doit_plugin.commands import build_lock
from nodebake.builder.tasks.doit_plugin.errors import error_message, without_traceback
from nodebake.builder.tasks.doit_plugin.state import Checker, State
from nodebake.builder.tasks.doit_plugin.tasks import PARALLEL
from nodebake.builder.util.atomic import defer_syncs, pending_syncs
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.interrupts import safe_interrupts
from nodebake.builder.util.workers import CORES, WorkerPool

MIN_PARALLEL_TASKS = 20  # fewer are finished before a pool of processes has started

# Machines and tasks live until the process ends, so garbage collection would scan thousands of them and free nothing.
# gc.freeze() also keeps them out of the last collection, which Python runs at exit.
gc.set_threshold(100_000)
atexit.register(gc.freeze)


class Run(DoitRun):  # type: ignore[misc]
    """`doit` and `doit TASK`. Allow one build at a time in a folder, and handle SIGTERM like Ctrl-C."""

    doc_purpose = "run tasks. The word `run` can be omitted"
    doc_usage = "[TASK ...]"

    def execute(self, params: Any, args: list[str]) -> int:
        with without_traceback():
            self.loader.enter_folder(params)
        try:
            with safe_interrupts(), build_lock():
                return int(super().execute(params, args))
        except BakeError as error:
            print(f"ERROR: {error_message(error)}", file=sys.stderr)
            return 2
        except sqlite3.OperationalError as error:  # from State
            remedy = "free some disk space, or repair the file system, then run doit again"
            state_error = BakeError(f"cannot write the build state: {error}", where=BUILD, remedy=remedy)
            print(f"ERROR: {state_error}", file=sys.stderr)
            return 2
        except KeyboardInterrupt:
            print("Interrupted. Run doit again to continue: it rebuilds unfinished files.", file=sys.stderr)
            return 130


class Runner(DoitRunner):  # type: ignore[misc]
    """Run tasks in order, and those whose `meta` is PARALLEL in several processes.

    doit's own parallel runner would run every task in a process, and leaves processes behind when it is killed.
    """

    def run_tasks(self, task_dispatcher: Any) -> None:
        self._tasks = task_dispatcher.tasks
        parallel_tasks = sum(self._is_parallel(task) for task in self._tasks.values())
        if parallel_tasks < MIN_PARALLEL_TASKS or CORES == 1:
            super().run_tasks(task_dispatcher)
            return
        ready = task_dispatcher.generator
        node = None
        with WorkerPool(self._execute_in_worker) as pool:
            self._nodes = {}
            while not self._stop_running:
                try:
                    node = ready.send(node)  # report the finished task, and get the next one
                except StopIteration:
                    break
                if node == "hold on":  # every remaining task waits for one that is running
                    node = self._finish_next(pool)
                elif self.select_task(node, self._tasks):
                    if self._is_parallel(node.task):
                        self.reporter.execute_task(node.task)
                        self._nodes[node.task.name] = node
                        pool.begin(node.task.name)
                        node = self._finish_next(pool) if pool.busy else None
                    else:
                        self.process_task_result(node, self.execute_task(node.task))
            while pool:
                self._finish_next(pool)

    def _is_parallel(self, task: Any) -> bool:
        return task.meta is PARALLEL

    def _execute_in_worker(self, name: str) -> tuple[Any, Any, list[Path]]:
        """Run a task in a worker process. Return its failure or None, its values, and the files to sync."""
        task = self._tasks[name]
        return task.execute(self.stream), task.values, pending_syncs()

    def _finish_next(self, pool: WorkerPool[tuple[Any, Any, list[Path]]]) -> Any:
        """Wait until a parallel task has finished, and return its node in doit's graph."""
        try:
            name, (failure, values, unsynced) = pool.next()
        except BakeError as error:
            raise InvalidTask(error_message(error)) from error
        defer_syncs(unsynced)
        node = self._nodes.pop(name)
        node.task.values = values
        self.process_task_result(node, failure)
        return node


cmd_run.Runner = Runner  # doit has no option for this


class Reporter(ConsoleReporter):  # type: ignore[misc]
    """Print a line for each task that runs, and errors in Nodebake's format.

    Attributes:
        at_end: Called after a build without failures, with the names of the selected tasks, and the values of all
            tasks that ran or were up to date.
    """

    desc = "one line for each task that runs"
    at_end: Callable[[list[str], list[dict[str, str]]], None] | None = None

    def initialize(self, tasks: Any, selected_tasks: list[str]) -> None:
        self._tasks = tasks
        self._selected = list(selected_tasks)
        self._failed = False

    def execute_task(self, task: Any) -> None:
        if State.opened is not None:
            State.opened.remove(task.name)
        if task.actions and not task.name.startswith("_"):
            self.write(f"{task.title()}\n")
            self.outstream.flush()

    def skip_uptodate(self, task: Any) -> None:
        pass

    def add_failure(self, task: Any, fail: Any) -> None:
        self._failed = True
        sys.stdout.flush()
        print(f"ERROR: {fail.message}", file=sys.stderr)
        if fail.traceback:
            print("".join(fail.traceback), file=sys.stderr)

    def runtime_error(self, msg: str) -> None:
        self._failed = True
        print(f"ERROR: {msg}", file=sys.stderr)

    def complete_run(self) -> None:
        if not self._failed and sys.exc_info()[0] is None and Reporter.at_end is not None:
            Reporter.at_end(self._selected, [task.values for task in self._tasks.values() if task.values])


CONFIG = {"backend": "state", "check_file_uptodate": Checker, "reporter": Reporter, "verbosity": 2}
