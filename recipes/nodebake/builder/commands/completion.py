"""Shell completion. The shell runs `doit --complete LINE` for each Tab, so the names are always current.

doit's own `tabcompletion` knows neither NAME=VALUE arguments nor machines. The doit of another project rejects the
option --complete before it loads any task.
"""

import os
import re
import shlex
from collections.abc import Sequence
from contextlib import suppress

from nodebake.builder.commands import graph, table
from nodebake.builder.commands.arguments import command_line
from nodebake.builder.tasks.doit_plugin.runner import create_tasks
from nodebake.builder.util.errors import BakeError

_MACHINE_TASKS = ("node", "disk")


def complete(line: str) -> list[str]:
    """Return the sorted words that can replace the last word of a command line. Return none for a file's name.

    Args:
        line: The command line up to the cursor, with the program's name.
    """
    beginning, _, word = line.rpartition(" ")
    try:
        earlier = shlex.split(beginning)[1:]
    except ValueError:  # the cursor is between quotes
        return []
    command, _ = table.select(earlier)
    arguments = [option for option in command.options if option.value]
    if word.startswith("-"):
        candidates = ["--help", *(f"--{option.name}" for option in command.options)]
    elif pending := [option for option in arguments if earlier[-1:] == [f"--{option.name}"]]:
        candidates = pending[0].choices
    else:
        operands = "COMMAND|TASK" if table.find_name(earlier) is None else "|".join(command.operands)
        names = {"COMMAND": list(table.COMMANDS), **_cluster_names(earlier)}
        candidates = []
        for placeholder in operands.split("|"):
            candidates += [placeholder] if placeholder.islower() else names.get(placeholder, [])
        # Where a path is expected, "s" must not become "secrets=". "=" shows that an argument is meant.
        expects_path = "FILE" in operands or earlier == ["new"]
        if "=" in word or (word and not expects_path):
            candidates += [f"{option.name}={value}" for option in arguments for value in option.choices or [""]]
    if word.endswith("=") and word in candidates:  # the value is free, and may be a file
        return []
    return sorted({_next_part(candidate, word) for candidate in candidates if candidate.startswith(word)})


def _next_part(candidate: str, word: str) -> str:
    """Cut a candidate after the next ":" or "=", so that the list of tasks does not name every machine."""
    return word + re.split(r"(?<=[:=])", candidate.removeprefix(word))[0]


def _cluster_names(words: Sequence[str]) -> dict[str, list[str]]:
    """Return the names for each placeholder that depends on the cluster file. An invalid file gives no names."""
    files = re.findall(r"(?m)^(?:--)?cluster[=\n](.+)", "\n".join(words))
    command_line.options = {"cluster": os.path.expanduser(files[-1])} if files else {}  # noqa: PTH111 - never raises
    command_line.tasks = ()
    with suppress(BakeError):
        dodo = graph.load(graph.enter_site())
        cluster = dodo["build"].cluster
        machines = [node.name for node in cluster.nodes]
        tasks = [task.name for task in create_tasks(dodo) if not task.name.startswith("_")]
        tasks += [f"{kind}:{name}" for kind in _MACHINE_TASKS for name in machines]
        return {"TASK": tasks, "NODE": machines, "ADMIN.conf": [f"{name}.conf" for name in cluster.admins]}
    return {}
