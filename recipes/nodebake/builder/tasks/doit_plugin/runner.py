"""Run the tasks of a build, and report their progress."""

import sqlite3
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from doit.control import TaskControl, TaskDispatcher
from doit.dependency import DatabaseException, Dependency
from doit.exceptions import InvalidTask, TaskFailed, UnmetDependency
from doit.loader import load_tasks
from doit.reporter import ZeroReporter
from doit.runner import Runner as DoitRunner
from doit.task import Stream

from nodebake.builder.tasks.doit_plugin.state import Checker, State
from nodebake.builder.tasks.doit_plugin.tasks import PARALLEL, error_message
from nodebake.builder.util.atomic import check_space, defer_syncs, pending_syncs
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.workers import CORES, WorkerPool

MIN_PARALLEL_TASKS = 20  # fewer are finished before a pool of processes has started
_STATE = ".state.db"
_SKIPPED = TaskFailed("a task that this one needs has failed")


@dataclass(frozen=True)
class Outcome:
    """The result of a build.

    Attributes:
        exit_code: 0 for success, 1 if a task has failed, 2 for an unexpected error.
        selected: The names of the requested tasks, with patterns and targets resolved.
        task_values: The values of all tasks that ran or were up to date.
        has_worked: Whether any public task had to run.
        errors: The message of each failure.
    """

    exit_code: int
    selected: Sequence[str] = ()
    task_values: Sequence[Mapping[str, str]] = ()
    has_worked: bool = False
    errors: Sequence[str] = ()


def create_tasks(dodo: Mapping[str, Any]) -> list[Any]:
    """Return doit's tasks for the global names of a dodo.py."""
    return list(load_tasks(dodo))


def run(tasks: Sequence[Any], names: Sequence[str], folder: Path, *, always: bool, keep_going: bool) -> Outcome:
    """Run the named tasks and their dependencies. The arguments are those of Run."""
    return Run(tasks, names, folder, always=always, keep_going=keep_going).complete()


class Run:
    """A run of the named tasks and their dependencies. Between start_with() and complete(), the process may fork.

    Args:
        folder: The cluster's build folder, which has the state database.
        always: Also run the tasks that are up to date.
        keep_going: Do not stop at the first failure.
    """

    def __init__(
        self, tasks: Sequence[Any], names: Sequence[str], folder: Path, *, always: bool, keep_going: bool
    ) -> None:
        self._control = TaskControl(tasks)
        self._control.process(list(names))
        self._folder = folder
        self._always = always
        self._keep_going = keep_going
        self._statuses: dict[str, str] = {}
        self._outcome = Outcome(0, list(self._control.selected_tasks))

    def needed(self) -> list[str]:
        """Return the names of the requested tasks and their known dependencies, each after those that it needs."""
        names: list[str] = []
        visited = set()

        def visit(name: str) -> None:
            if name not in visited:
                visited.add(name)
                task = self._control.tasks[name]
                for dependency in (*sorted(task.calc_dep), *task.task_dep):
                    visit(dependency)
                names.append(name)

        for name in self._outcome.selected:
            visit(name)
        return names

    def start_with(self, names: Sequence[str]) -> bool:
        """Run some of the needed tasks. Return whether they have succeeded."""
        self._run(names)
        return not self._outcome.exit_code

    def complete(self) -> Outcome:
        """Run the remaining tasks, and return the result of the whole run."""
        if self._keep_going or not self._outcome.exit_code:
            self._run(self._outcome.selected)
        return self._outcome

    def _run(self, names: Sequence[str]) -> None:
        dispatcher = TaskDispatcher(self._control.tasks, self._control.targets, list(names))
        try:
            state = Dependency(State, str(self._folder / _STATE), checker_cls=Checker)
            reporter = Reporter(state.backend)
            runner = Runner(state, reporter, self._keep_going, self._always, Stream(verbosity=2))
            runner.earlier_statuses = self._statuses
            exit_code = runner.run_all(dispatcher)
        except (sqlite3.DatabaseError, DatabaseException) as error:
            check_space(self._folder)  # SQLite reports a full disk as an I/O error, and doit as a corrupt file
            reason = error.__context__ if isinstance(error, DatabaseException) else error
            remedy = f"free some disk space, repair the file system, or delete a damaged {_STATE}. Then run doit again"
            raise BakeError(f"cannot write the build state: {reason}", where=self._folder, remedy=remedy) from error
        self._statuses |= {name: node.run_status for name, node in dispatcher.nodes.items()}
        self._outcome = Outcome(
            max(exit_code, self._outcome.exit_code),
            self._outcome.selected,
            [task.values for task in self._control.tasks.values() if task.values],
            self._outcome.has_worked or reporter.has_worked,
            [*self._outcome.errors, *reporter.errors],
        )


class Runner(DoitRunner):  # type: ignore[misc]
    """Run tasks in order, and those whose `meta` is PARALLEL in several processes.

    doit's own parallel runner would run every task in a process, and leaves processes behind when it is killed.

    Attributes:
        earlier_statuses: doit's status of each task that an earlier part of the run has dealt with.
    """

    earlier_statuses: Mapping[str, str]

    def select_task(self, node: Any, tasks_dict: Any) -> bool:
        if status := self.earlier_statuses.get(node.task.name):
            node.run_status = status
            return False
        return bool(super().select_task(node, tasks_dict))

    def run_tasks(self, task_dispatcher: Any) -> None:
        self._tasks = task_dispatcher.tasks
        parallel_tasks = sum(task.meta is PARALLEL for task in self._tasks.values())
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
                    if node.task.meta is PARALLEL:
                        self.reporter.execute_task(node.task)
                        self._nodes[node.task.name] = node
                        pool.begin(node.task.name)
                        node = self._finish_next(pool) if pool.busy else None
                    else:
                        self.process_task_result(node, self.execute_task(node.task))
            while pool:
                self._finish_next(pool)

    def _handle_task_error(self, node: Any, base_fail: Any) -> None:
        # With --continue, doit counts a task that it skips after a failure as an unexpected error.
        super()._handle_task_error(node, _SKIPPED if isinstance(base_fail, UnmetDependency) else base_fail)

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


class Reporter(ZeroReporter):  # type: ignore[misc]
    """Print a line for each task that runs, and collect the errors."""

    def __init__(self, state: State) -> None:
        super().__init__(sys.stdout, {})
        self._state = state
        self.has_worked = False
        self.errors: list[str] = []

    def execute_task(self, task: Any) -> None:
        self._state.remove(task.name)
        if task.actions and not task.name.startswith("_"):
            self.has_worked = True
            print(task.title(), flush=True)

    def add_failure(self, task: Any, fail: Any) -> None:
        if fail is not _SKIPPED:
            self.errors.append(f"{fail.message}\n{''.join(fail.traceback)}".rstrip())

    def runtime_error(self, msg: str) -> None:
        self.errors.append(msg)
