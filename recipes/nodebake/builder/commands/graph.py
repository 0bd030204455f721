"""Load dodo.py, and implement the commands that work on its tasks: `run`, `list` and `clean`."""

import os
import shutil
import sys
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

from nodebake.builder.commands import one_build, sites
from nodebake.builder.commands.arguments import argument, command_line
from nodebake.builder.commands.parser import suggest
from nodebake.builder.commands.result import Result
from nodebake.builder.commands.site_builds import SiteBuilds
from nodebake.builder.formats import update_directory
from nodebake.builder.lab.host import offer_packages
from nodebake.builder.site.context import Build
from nodebake.builder.site.paths import BUILD
from nodebake.builder.sources import replaced_layers
from nodebake.builder.tasks.doit_plugin import runner
from nodebake.builder.util.atomic import disk_errors
from nodebake.builder.util.errors import BakeError, BakeErrors
from nodebake.builder.util.interrupts import safe_interrupts
from nodebake.builder.util.locks import locked
from nodebake.protocol.tables import table

Implementation = Callable[..., Result | None]


def enter_site() -> Path:
    """Change to the directory of dodo.py, and return that file."""
    file = Path(argument("file") or os.environ.get("DOIT_FILE", "dodo.py")).absolute()
    if not file.is_file():
        remedy = "run doit in a site directory. To create one: doit new DIR"
        raise BakeError("cannot load the tasks: this file does not exist", where=file, remedy=remedy)
    os.chdir(file.parent)
    # A site's dodo.py may import the modules next to it. They must not replace those that Nodebake imports later.
    sys.path.append(str(file.parent))
    return file


def load(file: Path) -> dict[str, Any]:
    """Run a dodo.py, which reads the cluster file. Return its global names."""
    names = {"__name__": "dodo", "__file__": str(file)}
    exec(compile(file.read_bytes(), file, "exec"), names)  # noqa: S102 - a site's dodo.py is a program
    return names


def with_build(implementation: Implementation, *, takes_sites: bool = False) -> Implementation:
    """Return a command that passes the site's Build to its implementation, before the operands.

    Args:
        takes_sites: Whether the implementation also handles a directory of sites. It gets the first site's Build.
    """
    return lambda *operands: implementation(_load_site(takes_sites=takes_sites)["build"], *operands)


def with_lock(implementation: Implementation, *, takes_sites: bool = False) -> Implementation:
    """Return a command as with_build() does. The command waits for a running build, and keeps other builds waiting."""

    def command(build: Build, *operands: object) -> Result | None:
        with _build_lock():
            return implementation(build, *operands)

    return with_build(command, takes_sites=takes_sites)


def with_each_site(implementation: Implementation, *, takes_lock: bool = False) -> Implementation:
    """Return a command whose implementation passes a directory to sites.run_each(), which reports broken sites."""
    loading = (with_lock if takes_lock else with_build)(implementation, takes_sites=True)

    def command(*operands: object) -> Result | None:
        command_line.allows_broken_sites = True
        return loading(*operands)

    return command


def _load_site(*, takes_sites: bool) -> dict[str, Any]:
    dodo = load(enter_site())
    if command_line.directory and not takes_sites:
        raise sites.only_for_one("run this command", dodo["build"])
    return dodo


def _build_lock() -> AbstractContextManager[None]:
    message = "Another build is running in this directory. Waiting for it to finish."
    return locked(BUILD / ".lock", waiting=lambda: print(message, file=sys.stderr, flush=True))


def run(names: Sequence[str], commands: Collection[str]) -> int:
    """Run tasks, and print what they have built. Return the exit code.

    Args:
        names: Tasks, patterns with "*", or paths of targets. Empty for the default tasks.
        commands: The names of all commands, to suggest for an unknown task.
    """
    file = enter_site()
    with safe_interrupts(), _build_lock():
        dodo = load(file)
        names = names or dodo["DOIT_CONFIG"]["default_tasks"]
        command_line.tasks = names
        if not command_line.directory:
            if "lab" in names:  # a task cannot ask, because the progress display has the terminal
                offer_packages()
            return one_build.complete(dodo["build"], _plan(dodo, names, commands))
        if any(fnmatch(task, name) for task in ("lab", "lab:down") for name in names):
            raise sites.only_for_one("run a lab", dodo["build"])

        def plan_site(build: Build) -> runner.Run:
            command_line.build = build
            return _plan(load(file), names, commands)

        return SiteBuilds(command_line.directory.builds, plan_site).run()


def _plan(dodo: dict[str, Any], names: Sequence[str], commands: Collection[str]) -> runner.Run:
    tasks = runner.create_tasks(dodo)
    _check_names(tasks, names, commands)
    return one_build.plan(dodo["build"], tasks, names)


def list_tasks(names: Sequence[str]) -> None:
    """Print the named tasks, or all public ones."""
    dodo = load(enter_site())
    shows_subtasks = "all" in command_line.options
    if not shows_subtasks and not names:
        command_line.tasks = ()
    tasks = [task for task in _select(dodo, names) if shows_subtasks or not task.subtask_of or task.name in names]
    rows = sorted((task.name, task.doc) for task in tasks if not task.name.startswith("_"))
    if "quiet" in command_line.options:
        print("\n".join(name for name, _ in rows))
    else:
        cluster = dodo["build"].cluster.name
        print(f"Nodebake's tasks for the cluster {cluster}. `doit help` shows the commands.\n\n{table(rows)}")


def clean(names: Sequence[str]) -> None:
    """Remove the targets of the named tasks, or all artifacts. The secret store and the cache are not targets."""
    if "cache" in command_line.options:
        _clean_cache(names)
        return
    dodo = _load_site(takes_sites=False)
    is_dry_run = "dry_run" in command_line.options
    with _build_lock():
        tasks = _select(dodo, names)
        dodo["build"].ownership.check()
        for task in reversed(tasks):
            task.clean(sys.stdout, is_dry_run)
        targets = {target for task in tasks for target in task.targets}
        for path in [] if names else [path for path in dodo["build"].paths.artifacts if str(path) not in targets]:
            print(f"file of an earlier build - removing '{path}'")
            if not is_dry_run:
                remove = shutil.rmtree if path.is_dir() else os.unlink
                remove(path)
        if not is_dry_run:
            update_directory.prune(dodo["build"].paths.shared_updates)


def _clean_cache(names: Sequence[str]) -> None:
    if names:
        raise BakeError("cannot use --cache with a task", remedy="run doit clean --cache by itself")
    cache = _load_site(takes_sites=True)["build"].host.cache
    is_dry_run = "dry_run" in command_line.options
    with _build_lock(), disk_errors(cache.root):
        paths = replaced_layers.find(cache)
        megabytes = sum(path.stat().st_size for path in paths) / 1e6
        for path in paths:
            print(f"replaced layer - removing '{path}'")
            if not is_dry_run:
                path.unlink(missing_ok=True)
    print(f"{'This would free' if is_dry_run else 'Freed'} {megabytes:,.0f} MB in the download cache.")


def _select(dodo: dict[str, Any], names: Sequence[str]) -> list[Any]:
    """Return the named tasks with their subtasks, or all tasks if there are no names."""
    tasks = runner.create_tasks(dodo)
    _check_names(tasks, names)
    return [task for task in tasks if not names or any(_matches(task, name) for name in names)]


def _matches(task: Any, name: str) -> bool:
    return name in (task.name, task.subtask_of, *task.targets) or ("*" in name and fnmatch(task.name, name))


def _check_names(tasks: Sequence[Any], names: Sequence[str], commands: Collection[str] = ()) -> None:
    """Raise BakeErrors with an error for each name that matches no task."""
    kinds = sorted(task.name for task in tasks if ":" not in task.name and not task.name.startswith("_"))
    errors = []
    for name in names:
        if any(_matches(task, name) for task in tasks):
            continue
        kind, colon, _ = name.partition(":")
        if subtasks := [task.name for task in tasks if colon and task.name.startswith(f"{kind}:")]:
            remedy = f"{suggest(name, subtasks)}Tasks: {', '.join(subtasks)}"
        elif name in commands:
            remedy = f"{name} is a command: run doit {name} by itself"
        else:
            remedy = f"{suggest(name, [*kinds, *commands])}Tasks: {', '.join(kinds)}. doit help shows the commands"
        errors.append(BakeError(f"unknown task {name}", remedy=remedy))
    if errors:
        raise BakeErrors(errors)
