"""`doit help` and `doit list`, which describe Nodebake instead of doit."""

from __future__ import annotations

import signal
import textwrap
from typing import Any

from doit.cmd_base import DoitCmdBase
from doit.cmd_help import Help as DoitHelp
from doit.cmd_list import List as DoitList
from doit.cmdparse import CmdOption
from doit.exceptions import InvalidCommand

from nodebake.builder.tasks.arguments import ARGUMENTS
from nodebake.builder.util.installation import with_installed_paths
from nodebake.protocol.tables import WIDTH, table


class Help(DoitHelp):  # type: ignore[misc]
    """`doit help [COMMAND|TASK]`. Only the help of a task needs a valid cluster file."""

    doc_purpose = "show all commands and arguments, or the help for one command or task"
    doc_usage = "[COMMAND|TASK]"

    def execute(self, params: Any, args: list[str]) -> int:
        if not args:
            print(self._overview())
        elif args[0] in self.cmds:
            print(describe(self.cmds[args[0]](cmds=self._cmds, **self.init_kwargs)))
        else:
            DoitCmdBase.execute(self, params, args)  # loads the tasks, and prints the description of one
        return 0

    def _overview(self) -> str:
        usage = [
            ("doit", "build all machines"),
            ("doit node:NAME", "build one machine"),
            ("doit update", "build the one file that updates a running cluster"),
        ]
        commands = [(f"doit {name}", command.doc_purpose) for name, command in self.cmds.items()]
        paragraphs = [
            "Nodebake builds one signed ISO per machine for an offline Kubernetes cluster.",
            f"Usage:\n{table(usage, indent=2)}",
            f"Commands (`doit help COMMAND` shows the usage):\n{table(commands, indent=2)}",
            f"Arguments, after any task or command:\n{table(ARGUMENTS.items(), indent=2)}",
            with_installed_paths("Documentation: recipes/docs/README.md"),
        ]
        return "\n\n".join(paragraphs)


class List(DoitList):  # type: ignore[misc]
    """`doit list`: doit's list of tasks, as a table with a heading unless a program may read the list."""

    doc_purpose = "list the tasks"
    # The status of a task depends on the secrets, so --status would generate the missing ones.
    # doit needs the option's default, so only its names are removed.
    cmd_options = tuple(
        {**option, "short": "", "long": ""} if option["name"] == "status" else option for option in DoitList.cmd_options
    )

    def execute(self, params: Any, args: list[str]) -> Any:
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # `doit list | head` must not end with a traceback
        _check_template(params["template"] or "")
        self._is_table = not (params["quiet"] or params["template"] or params["list_deps"])
        self._rows: list[tuple[str, str]] = []
        exit_code = super().execute(params, args)
        if self._is_table:
            name = self.loader.namespace["build"].cluster.name
            print(f"Nodebake's tasks for the cluster {name}. `doit help` shows the commands.\n\n{table(self._rows)}")
        return exit_code

    def _print_task(self, template: str, task: Any, *arguments: Any) -> None:
        if self._is_table:
            self._rows.append((task.name, task.doc))
        else:
            super()._print_task(template, task, *arguments)


def _check_template(template: str) -> None:
    """Raise InvalidCommand for a value of `doit list --template` that would end with a traceback."""
    try:
        template.format(name="", doc="")
    except (LookupError, ValueError, AttributeError, TypeError):
        remedy = "use only the fields {name} and {doc}"
        raise InvalidCommand(f"cannot read the command line: the template is invalid\n  -> {remedy}") from None


def describe(command: Any) -> str:
    """Return the help of a command. It leaves out doit's options for its database, which Nodebake sets itself."""
    paragraphs = [
        f"Usage: doit {command.name} {command.doc_usage}".rstrip(),
        textwrap.fill(f"Nodebake: {command.doc_purpose}.", WIDTH),
    ]
    if command.doc_description:
        paragraphs.append(command.doc_description)
    options = [option for option in map(CmdOption, command.cmd_options) if option.short or option.long]
    if options:
        rows = [(option.help_param(), option.help % {"default": option.default}) for option in options]
        paragraphs.append(f"Options:\n{table(rows, indent=2)}")
    return "\n\n".join(paragraphs)
