"""`doit new`, the only command that works in a folder without Nodebake's configuration.

The command is an entry point of the wheel, so `doit help` imports this module in every project that uses the same
environment. The module therefore imports the rest of Nodebake only when the command is used.
"""

from __future__ import annotations

import sys
from pathlib import Path

from doit.cmd_base import Command


class New(Command):  # type: ignore[misc]
    """`doit new DIR [NAME=VALUE ...]`: write a cluster file, and the other files of a site."""

    doc_purpose = "create a site: a directory of your own with a Nodebake cluster file"
    doc_usage = "DIR [NAME=VALUE ...]"

    @property
    def doc_description(self) -> str:
        from nodebake.builder.commands.new import SETTINGS
        from nodebake.protocol.tables import table

        arguments = table([setting.help for setting in SETTINGS], indent=2)
        return f"Without subnet=, the command asks for all missing values.\n\nArguments:\n{arguments}"

    def help(self) -> str:
        from nodebake.builder.tasks.doit_plugin.help import describe

        return describe(self)

    def parse_execute(self, in_args: list[str]) -> int:
        from nodebake.builder.commands.new import SETTINGS, create_site
        from nodebake.builder.tasks.doit_plugin.errors import without_traceback
        from nodebake.builder.tasks.doit_plugin.loader import argument, check_argument_names
        from nodebake.builder.util.errors import BakeError

        if "-h" in in_args or "--help" in in_args:
            print(self.help())
            return 0
        with without_traceback():
            if len(in_args) != 1 or in_args[0].startswith("-"):
                raise BakeError(
                    "cannot create a site: the command takes one directory, and NAME=VALUE arguments",
                    remedy="run doit new DIR, for example doit new fra1 subnet=192.168.10.0/24",
                )
            names = [setting.name for setting in SETTINGS]
            check_argument_names(*names)
            arguments = {name: value for name in names if (value := argument(name))}
            try:
                print(create_site(Path(in_args[0]), arguments))
            except KeyboardInterrupt:
                print("\nInterrupted.", file=sys.stderr)
                return 130
        return 0
