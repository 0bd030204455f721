"""Generate the reference of `doit` and `nodebake` from the code.

It does not use argparse's own help, whose text depends on the version of Python and on the terminal's width.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from nodebake.agent.cli import parser as agent_parser
from nodebake.builder.commands.parser import Option
from nodebake.builder.commands.table import ARGUMENTS, COMMANDS, tasks

ROOT = Path(__file__).parents[2]
FIRST_BOOT = ROOT / "overlays/common/opt/nodebake/first-boot"


def doit() -> str:
    """Return the section about `doit`."""
    paragraphs = [
        "## `doit`",
        "[doit](https://pydoit.org) is a build tool like make: it builds only what has changed. Run it on the build\n"
        "host, in [your site](install.md#site-directory) or in Nodebake's checkout.\n"
        "`doit --version` shows Nodebake's version.",
        "```text\n.venv/bin/doit [TASK ...] [NAME=VALUE ...]\n.venv/bin/doit COMMAND ... [NAME=VALUE ...]\n```",
        "You can interrupt a build at any time, and the next one continues. Proxies and private CAs come from the\n"
        "usual environment variables. See also the [exit codes](#doit-exit-codes).",
        "### Tasks",
        "Without a task, `doit` builds all machines, the administrators' files and the report. A task runs what it\n"
        "needs. `node:NAME` and `disk:NAME` build one machine.",
        _table("task", ((f"doit {name}", task.summary) for name, task in tasks().items())),
        "### Arguments",
        "All tasks and commands except `doit new` accept these arguments, as `NAME=VALUE` or `--NAME VALUE`.",
        _table("argument", map(_describe_option, ARGUMENTS)),
        "### Commands",
    ]
    for name, command in COMMANDS.items():
        description = command.parser().description or ""
        options = [_describe_option(option) for option in command.options if option not in ARGUMENTS]
        paragraphs += _command(f"doit {name}", command.usage, description, options)
    return "\n\n".join(paragraphs) + "\n"


def _describe_option(option: Option) -> tuple[str, str]:
    form = f"{option.name}={option.value}" if option.value else f"--{option.name}"
    return ", ".join([*option.aliases, form]), option.help


def nodebake_commands() -> dict[str, argparse.ArgumentParser]:
    """Return the parser of each command of `nodebake`, by name."""
    return {name: parser for name, parser, _ in _subcommands(agent_parser.build())}


def whole_usage(parser: argparse.ArgumentParser) -> str:
    """Return the usage of a command, followed by those of its subcommands."""
    return parser.format_usage() + "".join(whole_usage(command) for _, command, _ in _subcommands(parser))


def nodebake() -> str:
    """Return the section about `nodebake`."""
    root = agent_parser.build()
    commands = list(_subcommands(root))
    paragraphs = [
        "## `nodebake`",
        f"{root.description} Run the commands on the machine, as root.",
        "See also the [exit codes](#nodebake-exit-codes).",
        "```text\nnodebake [OPTION ...] COMMAND ...\n```",
        _table("option", (_describe(action) for action in root._actions if action.option_strings)),
        "`--help` and `--debug` also work after each command.",
        "### Administrator commands",
    ]
    for name, parser, summary in commands:
        if summary:
            paragraphs += _section(f"nodebake {name}", parser, summary)
    internal = ", ".join(f"`{name}`" for name, _, summary in commands if not summary)
    paragraphs += [
        "### Internal commands",
        "[Systemd units](files.md#machine-services) and other programs run these commands."
        f" Do not run them by hand:\n{internal}.",
    ]
    usage = "\n".join(re.findall(r"^#   (.+)$", FIRST_BOOT.read_text().partition("\n\n")[0], re.MULTILINE))
    paragraphs += [
        "### `first-boot`",
        "This script is on each ISO. It works before the agent is installed.",
        f"```text\n{usage}\n```",
    ]
    return "\n\n".join(paragraphs) + "\n"


def _subcommands(parser: argparse.ArgumentParser) -> Iterator[tuple[str, argparse.ArgumentParser, str]]:
    """Yield the name, the parser and the summary of each subcommand. Programs of units have an empty summary."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            summaries = {choice.dest: choice.help for choice in action._choices_actions}
            for name, subparser in action.choices.items():
                yield name, subparser, summaries.get(name) or ""


def _section(command: str, parser: argparse.ArgumentParser, summary: str) -> list[str]:
    """Return the paragraphs about a command and its subcommands."""
    actions = [
        action
        for action in parser._actions
        if action.dest not in ("help", "debug") and not isinstance(action, argparse._SubParsersAction)
    ]
    usage = " ".join([command, *(_usage(action) for action in actions if action.required or not action.option_strings)])
    description = parser.description or f"{summary[0].upper()}{summary[1:]}."
    paragraphs = _command(command, usage, _escape(description), [_describe(action) for action in actions])
    if parser.epilog:
        paragraphs.append(_escape(parser.epilog))
    for name, subparser, subsummary in _subcommands(parser):
        paragraphs += _section(f"{command} {name}", subparser, subsummary)
    return paragraphs


def _command(name: str, usage: str, description: str, arguments: list[tuple[str, str]]) -> list[str]:
    """Return the paragraphs about one command. The usage is left out if it only repeats the heading."""
    paragraphs = [f"#### `{name}`"]
    if usage != name:
        paragraphs.append(f"```text\n{usage}\n```")
    paragraphs.append(description)
    if arguments:
        paragraphs.append("\n".join(f"- `{form}`: {_escape(meaning)}" for form, meaning in arguments))
    return paragraphs


def _form(action: argparse.Action) -> str:
    """Return an argument as it is typed, such as `--timeout SECONDS` or `FILE ...`."""
    value = "|".join(action.choices) if action.choices else str(action.metavar or action.dest.upper())
    if action.nargs in ("+", "*", argparse.REMAINDER):
        value += " ..."
    if not action.option_strings:
        return value
    flag = action.option_strings[-1]
    return flag if action.nargs == 0 else f"{flag} {value}"


def _usage(action: argparse.Action) -> str:
    # Python 3.12 changed `required` of positional arguments, so nargs decides for them.
    is_required = action.required if action.option_strings else action.nargs not in ("?", "*")
    return _form(action) if is_required else f"[{_form(action)}]"


def _describe(action: argparse.Action) -> tuple[str, str]:
    return _form(action), (action.help or "") % vars(action)


def _escape(text: str) -> str:
    """Keep Markdown from reading placeholders such as <node> as HTML."""
    return re.sub(r"`[^`]*`|<", lambda match: r"\<" if match[0] == "<" else match[0], text)


def _table(kind: str, rows: Iterable[tuple[str, str]]) -> str:
    lines = [f"| {kind} | meaning |", "|---|---|"]
    for name, meaning in rows:
        cells = (cell.replace("|", r"\|") for cell in (f"`{name}`", _escape(meaning)))
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)
