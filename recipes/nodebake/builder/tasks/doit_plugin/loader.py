"""Load dodo.py, and check the arguments and task names on the command line."""

from __future__ import annotations

import difflib
import os
from collections.abc import Collection, Sequence
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

from doit import doit_cmd, get_var
from doit.cmd_base import DodoTaskLoader

from nodebake.builder.tasks.doit_plugin.commands import Command
from nodebake.builder.tasks.doit_plugin.errors import without_traceback
from nodebake.builder.util.errors import BakeError, BakeErrors


def argument(name: str, *, one_of: Sequence[str] = ()) -> str | None:
    """Return the value of `name=value` on doit's command line, or None.

    Raises:
        BakeError: If the value is empty, or not in one_of.
    """
    value: str | None = get_var(name)
    if value is not None and one_of and value not in one_of:
        raise BakeError(f"cannot use {name}={value}: unknown value", remedy=f"use one of: {', '.join(one_of)}")
    if value == "":
        raise BakeError(f"cannot use {name}=: the value is empty", remedy=f"add a value, or remove {name}=")
    return value


def check_argument_names(*allowed: str) -> None:
    """Check the names of all name=value arguments, so that a misspelled one is not silently ignored.

    Raises:
        BakeErrors: With an error for each unknown name.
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

    Attributes:
        requested: The tasks on the command line; None if any task may be needed. dodo.py creates sub-tasks for these
            only: creating those of 5,000 machines takes longer than building one machine.
    """

    requested: tuple[str, ...] | None = None

    def enter_folder(self, options: Any) -> None:
        """Change to the folder that doit works in, as its options -f, -d and -k say. Later calls change nothing.

        doit would do so when it loads dodo.py, but a build must lock the folder before that.

        Raises:
            BakeError: If dodo.py or the folder does not exist.
        """
        parents = Path.cwd().parents if options["seek_file"] else ()
        candidates = [folder / options["dodoFile"] for folder in (Path.cwd(), *parents)]
        file = next((path for path in candidates if path.is_file()), None)
        if file is None:
            remedy = "run doit in the directory of a site. To create one: doit new DIR"
            raise BakeError("cannot load the tasks: this file does not exist", where=candidates[0], remedy=remedy)
        try:
            os.chdir(options["cwdPath"] or file.parent)
        except OSError as error:
            raise BakeError(f"cannot work in this directory: {error.strerror}", where=error.filename) from error
        options["dodoFile"] = str(file)
        options["cwdPath"] = str(Path.cwd())

    def setup(self, opt_values: Any) -> None:
        self._needs_subtasks = opt_values.get("subtasks", True)  # only `doit list` has this option
        with without_traceback():
            self.enter_folder(opt_values)
            super().setup(opt_values)

    def load_tasks(self, cmd: Any, pos_args: list[str]) -> Any:
        names = [argument for argument in pos_args if not argument.startswith("-")]
        selected = names or cmd.sel_tasks or ()
        # A name with a slash is the path of a target, which any task may have.
        if cmd.execute_tasks and selected and not any("*" in name or "/" in name for name in selected):
            Loader.requested = tuple(selected)
        elif not self._needs_subtasks and not names:
            Loader.requested = ()
        with without_traceback():
            tasks = super().load_tasks(cmd, pos_args)
            if not isinstance(cmd, Command):  # the arguments of these are not task names
                _check_task_names(tasks, names, self.cmd_names)
            return tasks


def requested_names(*kinds: str, needed_by: Collection[str] = ()) -> list[str] | None:
    """Return NAME of each `kind:NAME` on the command line, or None if all sub-tasks of these kinds may be needed.

    Args:
        kinds: Names of tasks, such as "node".
        needed_by: Names of tasks that depend on every sub-task of these kinds.
    """
    if Loader.requested is None or not {*kinds, *needed_by}.isdisjoint(Loader.requested):
        return None
    parts = (task.partition(":") for task in Loader.requested)
    return list(dict.fromkeys(name for kind, _, name in parts if kind in kinds))


def _check_task_names(tasks: Sequence[Any], names: Sequence[str], commands: Sequence[str]) -> None:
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
        elif name in commands:
            remedy = f"{name} is a command: run doit {name} by itself"
        else:
            suggestion = _suggestion(name, [*kinds, *commands])
            remedy = f"{suggestion}Tasks: {', '.join(kinds)}. Commands: {', '.join(commands)}"
        errors.append(BakeError(f"unknown task {name}", remedy=remedy))
    if errors:
        raise BakeErrors(errors)
