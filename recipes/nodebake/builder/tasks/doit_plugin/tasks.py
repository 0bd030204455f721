"""Create doit's tasks from the steps of a build."""

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache
from pathlib import Path
from typing import Any

from doit.exceptions import TaskFailed

from nodebake.builder.site import handover
from nodebake.builder.site.fingerprint import digest
from nodebake.builder.tasks.steps.step import Step
from nodebake.builder.util.atomic import full_disk_errors
from nodebake.builder.util.errors import BakeError, single_errors
from nodebake.builder.util.hashing import sha256_of
from nodebake.builder.util.warnings import BakeWarning

Task = dict[str, Any]
Tasks = Iterator[Task]
PARALLEL: dict[str, str] = {}  # the `meta` of tasks that may run in parallel; compared by identity


def tasks[Key](
    step: Step[Key], *, needs: Sequence[Step[Any]] = (), after: Sequence[str] = (), keys: Iterable[Key] | None = None
) -> Tasks:
    """Yield one doit task for each key of a step.

    Args:
        needs: Steps whose outputs this step reads.
        after: Names of tasks that have to run before.
        keys: The keys to create tasks for; None for all. Creating 5,000 tasks takes longer than building one machine.
    """
    for key in step.keys() if keys is None else keys:
        yield {"name": step.name(key), **_task(step, key, needs, after)}


def task(step: Step[None], *, after: Sequence[str] = ()) -> Task:
    """Return the doit task of a step that runs once."""
    return _task(step, None, (), after)


def _task(step: Step[Any], key: Any, needs: Sequence[Step[Any]], after: Sequence[str]) -> Task:
    actions = [action(_run, step, key)]
    if step.uses_lock:
        actions.append(action(step.build.remember_lock))
    needed_files = [_first_output(earlier, earlier_key) for earlier in needs for earlier_key in earlier.keys_for(key)]
    return {
        "actions": actions,
        "task_dep": list(after),
        "file_dep": needed_files,
        "targets": list(step.outputs(key)),
        "uptodate": [_UpToDate(step, key, needed_files)],
        "clean": True,
        "meta": PARALLEL if step.parallel else None,
    }


def _run[Key](step: Step[Key], key: Key) -> dict[str, str]:
    """Run a step. Return its checksums, and its warnings for the builds that find the step up to date."""
    warnings = step.build.host.progress.warning_log.entries
    earlier = len(warnings)
    step.run(key)
    return {**handover.checksums(step.build, step.deliverables(key)), "warnings": json.dumps(warnings[earlier:])}


@cache  # thousands of machines need the same payload
def _first_output[Key](step: Step[Key], key: Key) -> Path:
    return step.outputs(key)[0]


class _UpToDate:
    """Check for doit's `uptodate`: whether the inputs are those of the last run, and the outputs are intact.

    doit calls the check just before it would run the task, when everything that the task depends on has run.
    """

    def __init__(self, step: Step[Any], key: Any, needed_files: Sequence[Path]) -> None:
        self._step = step
        self._key = key
        self._needed_files = needed_files

    def __call__(self, task: Any, values: dict[str, Any]) -> bool:
        inputs = self._step.inputs(self._key)
        if inputs is None:
            return False
        build = self._step.build
        # doit compares these files too, but no MAC covers its record of them. It also reports those that are missing.
        needed = [sha256_of(path) for path in self._needed_files if path.exists()]
        current = digest({"code": build.code, "needed files": needed, **inputs})
        task.value_savers.append(lambda: {"inputs": current, **handover.seal(build, task.values, current)})
        if values.get("inputs") != current or handover.is_forged(build, values, current):
            return False
        if not self._step.is_intact(self._key) or handover.has_changed_files(build, values):
            return False
        build.host.progress.warning_log.entries += map(BakeWarning.from_json, json.loads(values.get("warnings", "[]")))
        return True


def action(run: Callable[..., dict[str, Any] | None], *arguments: object) -> Callable[[], object]:
    """Return a doit action. A BakeError fails the task with its message, any other exception with a traceback.

    doit stores what `run` returns as the task's values, and restores them in each build that finds the task up to date.
    """

    def act() -> object:
        try:
            with full_disk_errors():
                return run(*arguments)
        except BakeError as error:
            return TaskFailed(error_message(error))

    return act


def error_message(error: BakeError) -> str:
    """Return the text to print after "ERROR: ". Each further error of a BakeErrors gets an "ERROR: " of its own."""
    return "\nERROR: ".join(map(str, single_errors(error)))
