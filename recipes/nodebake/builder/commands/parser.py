"""Turn the rows of table.py into argparse's parsers, for command lines and for the help."""

import difflib
import re
from argparse import SUPPRESS, ArgumentParser
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NoReturn

from nodebake.builder.commands.result import Result
from nodebake.builder.util.errors import BakeError, BakeErrors


@dataclass(frozen=True)
class Option:
    """A flag --NAME, or an argument that is written as NAME=VALUE or as --NAME VALUE.

    Attributes:
        value: A placeholder such as "FILE", or lowercase choices such as "current|locked". Empty for a flag.
        aliases: Short forms, such as "-f".
    """

    name: str
    value: str
    help: str
    aliases: Sequence[str] = ()

    @property
    def choices(self) -> list[str]:
        return self.value.split("|") if self.value == self.value.lower() else []

    def check(self, text: str) -> str:
        """Return a value unchanged. Raise BakeError if the value is empty, or not one of the choices."""
        if self.choices and text not in self.choices:
            remedy = f"use one of: {', '.join(self.choices)}"
            raise BakeError(f"cannot use {self.name}={text}: unknown value", remedy=remedy)
        if not text:
            raise BakeError(
                f"cannot use {self.name}=: the value is empty", remedy="add a value, or remove the argument"
            )
        return text


@dataclass(frozen=True)
class Command:
    """A command of `doit`.

    Attributes:
        run: Takes the value of each operand. Returns a result to print, an exit code, or None for success.
        summary: A phrase for lists of commands.
        details: Further sentences for the command's own help.
        operands: Placeholder -> argparse's nargs, for each positional argument.
        options: The options that the command's help shows.
    """

    name: str
    run: Callable[..., Result | int | None]
    summary: str
    details: str = ""
    operands: Mapping[str, str | None] = field(default_factory=dict)
    options: Sequence[Option] = ()

    def parser(self) -> Parser:
        """Return the parser for the words after the command's name."""
        parser = Parser(f"doit {self.name}", self.options)
        parser.description = f"{self.summary[0].upper()}{self.summary[1:]}. {self.details}".strip()
        for placeholder, nargs in self.operands.items():
            parser.add_argument(placeholder, nargs=nargs, default=[] if nargs == "*" else None, help=SUPPRESS)
        parser.usage = f"{self.usage} [OPTION ...]" if self.options else self.usage
        return parser

    @property
    def usage(self) -> str:
        forms = {None: "{}", "?": "[{}]", "*": "[{} ...]", "+": "{} ..."}
        return " ".join(["doit", self.name, *(forms[nargs].format(name) for name, nargs in self.operands.items())])


class Parser(ArgumentParser):
    """A parser that also understands NAME=VALUE, and raises BakeError."""

    def __init__(self, prog: str, options: Iterable[Option]) -> None:
        super().__init__(prog, add_help=False, allow_abbrev=False, argument_default=SUPPRESS)
        self._names = []
        for option in options:
            flags = (*option.aliases, f"--{option.name}")
            if option.value:
                action = "append" if option.name == "accept" else "store"  # each error says to add its own accept=
                self.add_argument(*flags, action=action, metavar=option.value, type=option.check, help=option.help)
                self._names.append(f"{option.name}=")
                self.epilog = "You can also write --NAME VALUE as NAME=VALUE."
            else:
                self.add_argument(*flags, action="store_true", help=option.help)

    def error(self, message: str) -> NoReturn:
        raise BakeError(f"cannot read the command line: {message}", remedy=f"see {self.prog} --help")

    def read(self, words: Sequence[str]) -> dict[str, Any]:
        """Return the operands by placeholder, and the options that are present by name."""
        if "" in words:
            remedy = "remove the argument, or set the shell variable that it comes from"
            raise BakeError("cannot read the command line: an argument is empty", remedy=remedy)
        known = f"Arguments: {', '.join(self._names)}"
        unknown = [name for word in words if (name := assigned_name(word)) and name not in self._names]
        if errors := [
            BakeError(f"unknown argument {name}", remedy=suggest(name, self._names) + known) for name in unknown
        ]:
            raise BakeErrors(errors)
        values = vars(self.parse_intermixed_args([f"--{word}" if assigned_name(word) else word for word in words]))
        if "accept" in values:
            values["accept"] = ",".join(values["accept"])
        return values


def assigned_name(word: str) -> str:
    """Return "NAME=" of a word NAME=VALUE, or an empty string for other words."""
    match = re.match(r"\w[\w-]*=", word)
    return match[0] if match else ""


def suggest(name: str, valid_names: Iterable[str]) -> str:
    """Return "Did you mean ...? " if there are similar names, else an empty string."""
    similar = difflib.get_close_matches(name, valid_names, n=3)
    return f"Did you mean {' or '.join(similar)}? " if similar else ""
