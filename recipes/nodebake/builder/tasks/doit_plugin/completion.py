"""Shell completion. The shell runs `doit --complete LINE` for each Tab, so the names are always current.

doit's own `tabcompletion` knows neither NAME=VALUE arguments nor machines. The doit of another project rejects the
option --complete before it loads any task.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from doit import doit_cmd
from doit.cmd_base import Command
from doit.exceptions import InvalidCommand
from doit.loader import load_tasks

from nodebake.builder.commands.new import SETTINGS
from nodebake.builder.tasks.arguments import ARGUMENTS
from nodebake.builder.tasks.doit_plugin.loader import Loader
from nodebake.builder.util.errors import BakeError

_SHELLS = ("bash", "zsh")
_MACHINE_TASKS = ("node", "disk")


class Completion(Command):  # type: ignore[misc]
    """`doit completion SHELL`: print the script that a shell loads."""

    doc_purpose = "print the shell completion script for tasks, arguments and machines"
    doc_usage = "|".join(_SHELLS)
    doc_description = "To use it in this shell: source <(doit completion bash)"

    def execute(self, params: Any, args: list[str]) -> int:
        if len(args) != 1 or args[0] not in _SHELLS:
            remedy = "run doit completion bash, or doit completion zsh"
            raise InvalidCommand(f"cannot print the completion script: specify one supported shell\n  -> {remedy}")
        print(Path(__file__).with_suffix(f".{args[0]}").read_text(), end="")
        return 0


def complete(line: str, commands: Mapping[str, Any]) -> list[str]:
    """Return the sorted words that can replace the last word of a command line. Return none for a file's name.

    Args:
        line: The command line up to the cursor, with the program's name.
        commands: Name -> class of each command. The class's `doc_usage` says which words the command takes.
    """
    beginning, _, word = line.rpartition(" ")
    try:
        earlier = shlex.split(beginning)[1:]
    except ValueError:  # the cursor is between quotes
        return []
    first = next((name for name in earlier if "=" not in name), None)
    command = commands.get(first or "run", commands["run"])
    if word.startswith("-"):
        candidates = ["--help", *(f"--{option['long']}" for option in command.cmd_options if option.get("long"))]
    else:
        usage = command.doc_usage if first else "COMMAND|TASK"
        names = {"COMMAND": list(commands), **_cluster_names(earlier)}
        candidates = []
        for placeholder in re.findall(r"(?<![\w-])\w[\w.-]*", usage):
            candidates += [placeholder] if placeholder.islower() else names.get(placeholder, [])
        # Where a path is expected, "s" must not become "secrets=". "=" shows that an argument is meant.
        expects_path = "FILE" in usage or earlier == ["new"]
        if "=" in word or (word and not expects_path):
            candidates += _arguments([setting.help[0] for setting in SETTINGS] if first == "new" else ARGUMENTS)
    if word.endswith("=") and word in candidates:  # the value is free, and may be a file
        return []
    return sorted({_next_part(candidate, word) for candidate in candidates if candidate.startswith(word)})


def _arguments(forms: Iterable[str]) -> list[str]:
    """Return NAME=CHOICE for each choice in a form like "os=current|locked", and NAME= for one like "key=FILE"."""
    words = []
    for form in forms:
        name, _, values = form.partition("=")
        words += [f"{name}={value if value == value.lower() else ''}" for value in values.split("|")]
    return words


def _next_part(candidate: str, word: str) -> str:
    """Cut a candidate after the next ":" or "=", so that the list of tasks does not name every machine."""
    return word + re.split(r"(?<=[:=])", candidate.removeprefix(word))[0]


def _cluster_names(words: Sequence[str]) -> dict[str, list[str]]:
    """Return the names for each placeholder that depends on the cluster file. An invalid file gives no names."""
    doit_cmd.reset_vars()
    for word in words:
        if word.startswith("cluster="):
            file = os.path.expanduser(word.removeprefix("cluster="))  # noqa: PTH111 - never raises
            doit_cmd.set_var("cluster", file)
    with suppress(InvalidCommand, BakeError):
        loader = Loader()
        loader.setup({"dodoFile": "dodo.py", "cwdPath": None, "seek_file": False})
        Loader.requested = ()
        cluster = loader.namespace["build"].cluster
        machines = [node.name for node in cluster.nodes]
        tasks = [task.name for task in load_tasks(loader.namespace) if not task.name.startswith("_")]
        tasks += [f"{kind}:{name}" for kind in _MACHINE_TASKS for name in machines]
        return {"TASK": tasks, "NODE": machines, "ADMIN.conf": [f"{name}.conf" for name in cluster.admins]}
    return {}
