"""Generate the reference of `doit`, `kubectl nodebake` and `nodebake` from the code.

It does not use argparse's own help, whose text depends on the version of Python and on the terminal's width.
"""

import argparse
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from nodebake import kubectl_plugin
from nodebake.agent.cli import parser as agent_parser
from nodebake.builder.commands.parser import Option
from nodebake.builder.commands.table import ARGUMENTS, COMMANDS, tasks

ROOT = Path(__file__).parents[3]
FIRST_BOOT = ROOT / "overlays/common/opt/nodebake/first-boot"


def doit() -> str:
    """Return the tasks, arguments and commands of `doit`."""
    paragraphs = [
        "### Tasks",
        _list((f"doit {name}", task.summary) for name, task in tasks().items()),
        "### Arguments",
        "All tasks and commands except `doit new` accept these arguments, as `NAME=VALUE` or `--NAME VALUE`.",
        _list(map(_describe_option, ARGUMENTS)),
    ]
    for name, command in COMMANDS.items():
        description = command.parser().description or ""
        options = [_describe_option(option) for option in command.options if option not in ARGUMENTS]
        paragraphs += _command(f"doit {name}", command.usage, description, options)
    return "\n\n".join(paragraphs) + "\n"


def plugin() -> str:
    """Return the commands and options of `kubectl nodebake`."""
    commands = ", ".join(f"[`{name}`](#nodebake-{name})" for name in kubectl_plugin.COMMANDS)
    actions = kubectl_plugin.build_parser()._actions
    options = [_describe(action) for action in actions if action.option_strings and action.help != argparse.SUPPRESS]
    paragraphs = [
        f"It runs these commands: {commands}. It has these options of its own:",
        _list(options),
        *_command("kubectl nodebake grant", kubectl_plugin.GRANT_USAGE, kubectl_plugin.GRANT_HELP, []),
    ]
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
    """Return the options and commands of `nodebake`, and the usage of `first-boot`."""
    root = agent_parser.build()
    commands = list(_subcommands(root))
    paragraphs = [_list(_describe(action) for action in root._actions if action.option_strings)]
    for name, parser, summary in commands:
        if summary:
            paragraphs += _section(f"nodebake {name}", parser, summary)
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
    paragraphs = _command(command, usage, escape(description), [_describe(action) for action in actions])
    if parser.epilog:
        paragraphs.append(escape(parser.epilog))
    for name, subparser, subsummary in _subcommands(parser):
        paragraphs += _section(f"{command} {name}", subparser, subsummary)
    return paragraphs


def _command(name: str, usage: str, description: str, arguments: list[tuple[str, str]]) -> list[str]:
    """Return the paragraphs about one command. The usage is left out if it only repeats the heading."""
    paragraphs = [f"### `{name}`", description if usage == name else f"`{usage}`: {description}"]
    if arguments:
        paragraphs.append(_list(arguments))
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
    return _form(action) if action.required else f"[{_form(action)}]"


def _describe(action: argparse.Action) -> tuple[str, str]:
    return _form(action), (action.help or "") % vars(action)


def escape(text: str) -> str:
    """Keep Markdown from reading placeholders such as <node> as HTML."""
    return re.sub(r"`[^`]*`|<", lambda match: r"\<" if match[0] == "<" else match[0], text)


def _list(rows: Iterable[tuple[str, str]]) -> str:
    return "\n".join(f"- `{form}`: {escape(meaning)}" for form, meaning in rows)
