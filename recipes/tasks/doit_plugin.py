"""Adapt doit (0.37) to Nodebake. Only this module and dodo.py know doit.

Three parts of doit are replaced:

- State is committed while a build runs. doit's SQLite backend writes at exit, so SIGKILL would lose all of it.
- Files are compared by SHA-256, computed once per run. doit computes an MD5 for each task.
- Errors that the user can correct are printed without a traceback.
"""

from __future__ import annotations

import atexit
import difflib
import gc
import os
import shutil
import signal
import sqlite3
import sys
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from fnmatch import fnmatch
from functools import cache
from pathlib import Path
from typing import Any, TypeVar

from doit import cmd_run, doit_cmd, get_var
from doit.cmd_base import DodoTaskLoader, DoitCmdBase
from doit.cmd_clean import Clean as DoitClean
from doit.cmd_run import Run as DoitRun
from doit.dependency import FileChangedChecker, SqliteDB
from doit.exceptions import InvalidCommand, InvalidTask, TaskFailed
from doit.reporter import ConsoleReporter
from doit.runner import Runner as DoitRunner

from recipes.tasks.fingerprint import digest
from recipes.tasks.steps.step import Step
from recipes.util.atomic import defer_syncs, pending_syncs, sync_pending
from recipes.util.errors import BakeError, BakeErrors
from recipes.util.hashing import sha256_of
from recipes.util.interrupts import safe_interrupts
from recipes.util.locks import locked
from recipes.util.workers import CORES, WorkerPool

Task = dict[str, Any]
Tasks = Iterator[Task]
Key = TypeVar("Key")

BUILD = Path("build")
COMMIT_INTERVAL = 2.0  # seconds between two commits of the state; SIGKILL loses the work since the last one
PARALLEL: dict[str, str] = {}  # the `meta` of tasks that may run in parallel; compared by identity
MIN_PARALLEL_TASKS = 20  # fewer are finished before a pool of processes has started
# The remaining commands of doit serve only to debug doit itself.
COMMANDS = ("bump", "clean", "decrypt", "diff", "encrypt", "help", "info", "list", "rekey", "verify")

# Machines and tasks live until the process ends, so garbage collection would scan thousands of them and free nothing.
# gc.freeze() also keeps them out of the last collection, which Python runs at exit.
gc.set_threshold(100_000)
atexit.register(gc.freeze)


def argument(name: str, *, one_of: Sequence[str] = ()) -> str | None:
    """Return the value of `name=value` on doit's command line, or None.

    Raises BakeError if the value is empty, or not in one_of.
    """
    value: str | None = get_var(name)
    if value is not None and one_of and value not in one_of:
        raise BakeError(f"cannot use {name}={value}: unknown value", remedy=f"use one of: {', '.join(one_of)}")
    if value == "":
        raise BakeError(f"cannot use {name}=: the value is empty", remedy=f"add a value, or remove {name}=")
    return value


def check_argument_names(*allowed: str) -> None:
    """Check the names of all name=value arguments, so that a misspelled one is not silently ignored.

    Raises BakeErrors with an error for each unknown name.
    """
    arguments: dict[str, str] = doit_cmd._CMDLINE_VARS or {}
    names = [f"{name}=" for name in allowed]
    errors = [
        BakeError(f"unknown argument {name}=", remedy=f"{_suggestion(f'{name}=', names)}Arguments: {', '.join(names)}")
        for name in arguments
        if name not in allowed
    ]
    if errors:
        raise BakeErrors(errors)


def _suggestion(name: str, valid_names: Sequence[str]) -> str:
    """Return "Did you mean ...? " if there are similar names, else an empty string."""
    similar = difflib.get_close_matches(name, valid_names, n=3)
    return f"Did you mean {' or '.join(similar)}? " if similar else ""


class Loader(DodoTaskLoader):  # type: ignore[misc]
    """Load dodo.py and report user errors without a traceback.

    requested: the tasks on the command line; None if any task may be needed. dodo.py creates sub-tasks for these only:
    creating those of 5,000 machines takes longer than building one machine.
    """

    requested: tuple[str, ...] | None = None

    def setup(self, opt_values: Any) -> None:
        self._needs_subtasks = opt_values.get("subtasks", True)  # only `doit list` has this option
        with _without_traceback():
            super().setup(opt_values)

    def load_tasks(self, cmd: Any, pos_args: list[str]) -> Any:
        names = [argument for argument in pos_args if not argument.startswith("-")]
        selected = names or cmd.sel_tasks or ()
        # A name with a slash is the path of a target, which any task may have.
        if cmd.execute_tasks and selected and not any("*" in name or "/" in name for name in selected):
            Loader.requested = tuple(selected)
        elif not self._needs_subtasks and not names:
            Loader.requested = ()
        with _without_traceback():
            tasks = super().load_tasks(cmd, pos_args)
            if not isinstance(cmd, _Command) and cmd.get_name() != "help":  # the arguments of these are not task names
                _check_task_names(tasks, names)
            return tasks


def requested_names(*kinds: str, needed_by: Collection[str] = ()) -> list[str] | None:
    """Return NAME of each `kind:NAME` on the command line, or None if all sub-tasks of these kinds may be needed.

    kinds: names of tasks, such as "node"
    needed_by: names of tasks that depend on every sub-task of these kinds
    """
    if Loader.requested is None or not {*kinds, *needed_by}.isdisjoint(Loader.requested):
        return None
    parts = (task.partition(":") for task in Loader.requested)
    return list(dict.fromkeys(name for kind, _, name in parts if kind in kinds))


def _check_task_names(tasks: Sequence[Any], names: Sequence[str]) -> None:
    """Raise BakeErrors with an error for each name that is neither a task nor a target."""
    valid_names = {task.name for task in tasks} | {target for task in tasks for target in task.targets}
    kinds = sorted(task.name for task in tasks if ":" not in task.name and not task.name.startswith("_"))
    errors = []
    for name in names:
        if name in valid_names or ("*" in name and any(fnmatch(task.name, name) for task in tasks)):
            continue
        kind, colon, _ = name.partition(":")
        if subtasks := [task.name for task in tasks if colon and task.name.startswith(f"{kind}:")]:
            remedy = f"{_suggestion(name, subtasks)}Tasks: {', '.join(subtasks)}"
        else:
            suggestion = _suggestion(name, [*kinds, *COMMANDS])
            remedy = f"{suggestion}Tasks: {', '.join(kinds)}. Commands: {', '.join(COMMANDS)}"
        errors.append(BakeError(f"unknown task {name}", remedy=remedy))
    if errors:
        raise BakeErrors(errors)


@contextmanager
def _without_traceback() -> Iterator[None]:
    """Replace a BakeError by doit's InvalidCommand, which doit prints without a traceback."""
    try:
        yield
    except BakeError as error:
        raise InvalidCommand(_message(error)) from error


def _message(error: BakeError) -> str:
    """Return the message of an error for doit, which prints "ERROR: " before it.

    BakeErrors hold several errors: each one after the first gets an "ERROR: " of its own.
    """
    return "\nERROR: ".join(map(str, error.errors)) if isinstance(error, BakeErrors) else str(error)


class Run(DoitRun):  # type: ignore[misc]
    """`doit` and `doit TASK`. Allow one build at a time in a folder, and handle SIGTERM like Ctrl-C."""

    def execute(self, params: Any, args: list[str]) -> int:
        try:
            with safe_interrupts(), locked(BUILD / ".lock", waiting=_report_waiting):
                return int(super().execute(params, args))
        except (BakeError, sqlite3.OperationalError) as error:  # State raises the second
            if not isinstance(error, BakeError):
                remedy = "free some disk space, or repair the file system, then run doit again"
                error = BakeError(f"cannot write the build state: {error}", where=BUILD, remedy=remedy)
            print(f"ERROR: {_message(error)}", file=sys.stderr)
            return 2
        except KeyboardInterrupt:
            print("Interrupted. Run doit again to continue: it builds unfinished files again.", file=sys.stderr)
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

    def _execute_in_worker(self, name: str) -> tuple[Any, list[Path]]:
        """Run a task in a worker process. Return its failure or None, and the files that are not yet synced."""
        return self._tasks[name].execute(self.stream), pending_syncs()

    def _finish_next(self, pool: WorkerPool[tuple[Any, list[Path]]]) -> Any:
        """Wait until a parallel task has finished, and return its node in doit's graph."""
        try:
            name, (failure, unsynced) = pool.next()
        except BakeError as error:
            raise InvalidTask(_message(error)) from error
        defer_syncs(unsynced)
        node = self._nodes.pop(name)
        self.process_task_result(node, failure)
        return node


cmd_run.Runner = Runner  # doit has no option for this


class Clean(DoitClean):  # type: ignore[misc]
    """`doit clean`. Wait for a running build first. The secret store and the cache are not targets, so they stay."""

    def execute(self, params: Any, args: list[str]) -> Any:
        if not args:  # clean every task, also those that `doit` without arguments does not run
            params["cleanall"] = True
        with _without_traceback(), locked(BUILD / ".lock", waiting=_report_waiting):
            result = super().execute(params, args)
            targets = {target for task in self.task_list for target in task.targets}
            artifacts = [] if args else self.loader.namespace["build"].paths.artifacts
            for path in [path for path in artifacts if str(path) not in targets]:
                self.outstream.write(f"file of an earlier build - removing '{path}'\n")
                if not params["dryrun"]:
                    shutil.rmtree(path) if path.is_dir() else path.unlink()
            return result

    def clean_tasks(self, tasks: Any, dryrun: bool, cleanforget: bool) -> None:
        self.loader.namespace["build"].ownership.check()
        super().clean_tasks(tasks, dryrun, cleanforget)


def _report_waiting() -> None:
    print("Another build is running in this folder. Waiting for it to finish.", file=sys.stderr, flush=True)


class State(SqliteDB):  # type: ignore[misc]
    """doit's state database, committed every few seconds instead of at exit.

    The state of a task is deleted when the task begins. If the task is interrupted, some targets may be new and others
    old, so it has to run again. The new state is written only after the task's outputs are synced to the disk. A crash
    can therefore lose state, which costs a rebuild, but it never leaves state that is wrong.
    """

    opened: State | None = None

    def __init__(self, name: str, codec: Any, *, module_name: str | None = None) -> None:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        super().__init__(name, codec, module_name=module_name)
        self._finished: list[str] = []
        self._committed = time.monotonic()
        State.opened = self

    def _sqlite3(self, name: str) -> sqlite3.Connection:
        connection: sqlite3.Connection = super()._sqlite3(name)
        connection.execute("pragma journal_mode=wal")
        connection.execute("pragma synchronous=off")
        return connection

    def set(self, task_id: str, dependency: str, value: Any) -> None:
        super().set(task_id, dependency, value)
        if dependency == "deps:":  # the last value that doit stores for a finished task
            self._finished.append(task_id)
            if time.monotonic() - self._committed > COMMIT_INTERVAL:
                self._write()

    def remove(self, task_id: str) -> None:
        super().remove(task_id)
        self._conn.commit()

    def dump(self) -> None:
        self._write()
        super().dump()

    def _write(self) -> None:
        sync_pending()
        rows = [(task_id, self.codec.encode(self._cache[task_id])) for task_id in self._finished]
        self._conn.executemany("insert or replace into doit values (?,?)", rows)
        self._conn.commit()
        self._dirty.difference_update(self._finished)
        self._finished.clear()
        self._committed = time.monotonic()


class Checker(FileChangedChecker):  # type: ignore[misc]
    """Compare files by size and modification time. If only the time differs, compare their SHA-256.

    Each file is hashed once per run. The state of a file is (modification time in ns, size in bytes, SHA-256 in hex).
    """

    def check_modified(self, file_path: str, file_stat: os.stat_result, state: Sequence[Any]) -> bool:
        time, size, digest = state
        if file_stat.st_size != size:
            return True
        return file_stat.st_mtime_ns != time and sha256_of(Path(file_path)) != str(digest)

    def get_state(self, dep: str, current_state: Sequence[Any] | None) -> tuple[int, int, str] | None:
        path = Path(dep)
        stat = path.stat()
        if current_state and tuple(current_state[:2]) == (stat.st_mtime_ns, stat.st_size):
            return None
        return stat.st_mtime_ns, stat.st_size, sha256_of(path)


def tasks(
    step: Step[Key], *, needs: Sequence[Step[Any]] = (), after: Sequence[str] = (), keys: Iterable[Key] | None = None
) -> Tasks:
    """Yield one doit task for each key of a step.

    needs: steps whose outputs this step reads
    after: names of tasks that have to run before
    keys: the keys to create tasks for; None for all. Creating 5,000 tasks takes longer than building one machine.
    """
    for key in step.keys() if keys is None else keys:
        yield {"name": step.name(key), **_task(step, key, needs, after)}


def task(step: Step[None], *, after: Sequence[str] = ()) -> Task:
    """Return the doit task of a step that runs once."""
    return _task(step, None, (), after)


def _task(step: Step[Any], key: Any, needs: Sequence[Step[Any]], after: Sequence[str]) -> Task:
    return {
        "actions": [action(step.run, key)],
        "task_dep": list(after),
        "file_dep": [_first_output(earlier, earlier_key) for earlier in needs for earlier_key in earlier.keys_for(key)],
        "targets": list(step.outputs(key)),
        "uptodate": [_UpToDate(step, key)],
        "clean": True,
        "meta": PARALLEL if step.parallel else None,
    }


@cache  # thousands of machines need the same payload
def _first_output(step: Step[Key], key: Key) -> Path:
    return step.outputs(key)[0]


class _UpToDate:
    """Check for doit's `uptodate`: whether the inputs are those of the last run, and the outputs are intact.

    doit calls the check just before it would run the task, when everything that the task depends on has run.
    """

    def __init__(self, step: Step[Any], key: Any) -> None:
        self._step = step
        self._key = key

    def __call__(self, task: Any, values: dict[str, Any]) -> bool:
        inputs = self._step.inputs(self._key)
        if inputs is None:
            return False
        current = digest({"code": self._step.build.code, **inputs})
        task.value_savers.append(lambda: {"inputs": current})
        return values.get("inputs") == current and self._step.is_intact(self._key)


def action(run: Callable[..., object], *arguments: object) -> Callable[[], TaskFailed | None]:
    """Return a doit action. A BakeError fails the task with its message, any other exception with a traceback."""

    def act() -> TaskFailed | None:
        try:
            run(*arguments)
        except BakeError as error:
            return TaskFailed(_message(error))
        return None

    return act


class Reporter(ConsoleReporter):  # type: ignore[misc]
    """Print a line for each task that runs, and errors in Nodebake's format.

    at_end: called with the names of the selected tasks after a build without failures
    """

    desc = "one line for each task that runs"
    at_end: Callable[[list[str]], None] | None = None

    def initialize(self, tasks: Any, selected_tasks: list[str]) -> None:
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
            Reporter.at_end(self._selected)


class _Command(DoitCmdBase):  # type: ignore[misc]
    """A command that runs no tasks. It calls the function of the same name in recipes/tasks/commands/main.py."""

    doc_description = None
    execute_tasks = False

    def _execute(self, pos_args: list[str]) -> int:
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # `doit info | head` must not end with a traceback
        with _without_traceback():
            getattr(self.loader.namespace["commands"], self.get_name())(self.loader.namespace["build"], pos_args)
        return 0


class Info(_Command):
    """`doit info [NODE]`: show the contents, sources and expiry dates of the cluster or of one machine's artifact."""

    doc_purpose = "show the cluster or one machine: contents, sources and expiry dates"
    doc_usage = "[NODE]"


class _ExclusiveCommand(_Command):
    """A command that waits for a running build, and keeps other builds waiting."""

    def _execute(self, pos_args: list[str]) -> int:
        with _without_traceback(), locked(BUILD / ".lock", waiting=_report_waiting):
            return super()._execute(pos_args)


class Rekey(_ExclusiveCommand):
    """`doit rekey NODE ...`: generate new keys, tokens and dates in the secret store, for the next build."""

    doc_purpose = "generate new keys, tokens and dates for machines, administrators or the whole cluster"
    doc_usage = "NODE|ADMIN.conf|ca|service-account|encryption ..."


class Encrypt(_ExclusiveCommand):
    """`doit encrypt [RECIPIENT ...]`: encrypt the secret store into one file with age."""

    doc_purpose = "encrypt the secret store with a passphrase, with key=FILE, or for age recipients"
    doc_usage = "[RECIPIENT ...]"


class Decrypt(_ExclusiveCommand):
    """`doit decrypt`: write the plain files of the secret store again."""

    doc_purpose = "decrypt the secret store into plain files"
    doc_usage = ""


class Bump(_ExclusiveCommand):
    """`doit bump COMPONENT VERSION`: change the version of a component in components.yaml and modules/."""

    doc_purpose = "change the version of a component, with its digests, Go modules and pins"
    doc_usage = "COMPONENT VERSION"


class Diff(_ExclusiveCommand):
    """`doit diff [FILE]`: show what an update would change."""

    doc_purpose = "show what would change on the machines since the last build, or since another cluster file"
    doc_usage = "[FILE]"


class Verify(_ExclusiveCommand):
    """`doit verify FILE ...`: check that artifacts are unchanged and belong to this cluster."""

    doc_purpose = "check that artifacts are unchanged and belong to this cluster"
    doc_usage = "FILE ..."


CONFIG = {"backend": "state", "check_file_uptodate": Checker, "reporter": Reporter, "verbosity": 2}
