"""Replace doit's main program by one with Nodebake's commands, help and version."""

from __future__ import annotations

import getopt
import os
import sys
from collections.abc import Sequence
from importlib.metadata import version
from typing import Any

from doit import loader as doit_loader
from doit.cmdparse import CmdParse, CmdParseError
from doit.doit_cmd import DoitMain

from nodebake.builder.sources.components import load_components
from nodebake.builder.tasks.doit_plugin import commands
from nodebake.builder.tasks.doit_plugin.completion import Completion, complete
from nodebake.builder.tasks.doit_plugin.help import Help, List
from nodebake.builder.tasks.doit_plugin.loader import Loader
from nodebake.builder.tasks.doit_plugin.new import New
from nodebake.builder.tasks.doit_plugin.runner import Run
from nodebake.protocol.versions import NODEBAKE_VERSION


class Main(DoitMain):  # type: ignore[misc]
    """The program `doit` in Nodebake's checkout and in a site.

    Attributes:
        has_started: Whether this program runs, and not doit's own.
    """

    BIN_NAME = "doit"
    # The other commands of doit serve only to debug doit itself.
    DOIT_CMDS = (
        New,
        Run,
        List,
        commands.Validate,
        commands.Info,
        commands.Diff,
        commands.Outdated,
        commands.Verify,
        commands.Export,
        commands.Import,
        commands.Rekey,
        commands.Encrypt,
        commands.Decrypt,
        commands.Reveal,
        commands.Clean,
        Completion,
        Help,
    )
    has_started = False

    def __init__(self) -> None:
        super().__init__(
            Loader(), extra_config={"BACKEND": {"state": "nodebake.builder.tasks.doit_plugin.state:State"}}
        )

    def run(self, all_args: Sequence[str]) -> int:
        Main.has_started = True
        if len(all_args) == 2 and all_args[0] == "--complete":
            for word in complete(all_args[1], self.get_cmds().to_dict()):
                print(word)
            return 0
        if "--version" in all_args:
            kubernetes = load_components()["kubernetes"].version
            print(f"Nodebake {NODEBAKE_VERSION} (Kubernetes {kubernetes}, doit {version('doit')})")
            return 0
        if "-h" in all_args or "--help" in all_args:
            topics = [word for word in all_args if word in self.get_cmds()]
            all_args = ["help", *topics[:1]]
        if "" in all_args:  # doit would end with a traceback, and with the exit code for differences
            remedy = "remove the argument, or set the shell variable that it comes from"
            print(f"ERROR: cannot read the command line: an argument is empty\n  -> {remedy}", file=sys.stderr)
            return 3
        return int(super().run(all_args) or 0)  # `doit clean` returns None


def ensure_main() -> None:
    """Start again with Nodebake's main program, if doit's own is loading dodo.py.

    That happens with `doit -f FOLDER/dodo.py`, because doit reads its configuration only in the working directory.
    """
    if Main.has_started or doit_loader.initial_workdir is None:
        return
    os.chdir(doit_loader.initial_workdir)
    program = f"import sys, {__name__} as main; sys.exit(main.Main().run(sys.argv[1:]))"
    os.execv(sys.executable, [sys.executable, "-P", "-c", program, *sys.argv[1:]])  # noqa: S606 - it is this Python


def _parse_options(parser: CmdParse, *arguments: Any) -> Any:
    """Parse options as doit does. For an unknown option, doit's own message would list its Python objects."""
    try:
        return _doits_parse_options(parser, *arguments)
    except CmdParseError as error:
        if not isinstance(error.__context__, getopt.GetoptError):
            raise
        remedy = "write arguments as NAME=VALUE, and options before the names of tasks. See doit help"
        raise CmdParseError(f"cannot read the command line: {error.__context__}\n  -> {remedy}") from None


_doits_parse_options = CmdParse.parse_only
CmdParse.parse_only = _parse_options  # doit has no option for this
