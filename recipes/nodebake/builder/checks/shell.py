"""Find the programs that a shell script calls by name. The closure check needs them.

shfmt parses the script. Its syntax tree is described at https://pkg.go.dev/mvdan.cc/sh/v3/syntax.
"""

import json
import re
import subprocess
import sysconfig
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path
from typing import Any

from nodebake.builder.util.errors import BakeError

# Not searched on PATH, because `.venv/bin/doit` runs without an activated environment.
_SHFMT = Path(sysconfig.get_path("scripts")) / "shfmt"

_BUILTIN_NAMES = """
alias bg break cd continue declare echo eval exit export false fg getopts hash jobs let local mapfile printf pwd read
readonly return set shift shopt source test times trap true type ulimit umask unalias unset wait
"""
_BUILTINS = frozenset(_BUILTIN_NAMES.split())
_WRAPPERS = ("command", "exec")  # builtins whose first argument is the name of a program
_PROGRAM_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._+-]*")


class InvalidScript(ValueError):
    """A script has a syntax error. The message begins with its line and column."""


@lru_cache(maxsize=256)  # each call starts a process, and many payloads and machines have the same scripts
def commands(script: str) -> frozenset[str]:
    """Return the names of the commands in a script, except builtins and the script's own functions.

    Names that are quoted or built at run time are not found. Neither are commands that are arguments (of xargs,
    timeout).

    Args:
        script: Source text for a POSIX shell or Bash.

    Raises:
        InvalidScript: The script has a syntax error.
        BakeError: shfmt is not installed.
    """
    called = set()
    functions = set()
    for node in _walk(_parse(script)):
        if node.get("Type") == "CallExpr":
            called.add(_command_name(node))
        elif node.get("Type") == "FuncDecl":
            functions.add(node["Name"]["Value"])
    return frozenset(name for name in called - functions - _BUILTINS if _PROGRAM_NAME.fullmatch(name))


def _parse(script: str) -> Any:
    """Return the syntax tree of a script."""
    try:
        result = subprocess.run(
            [_SHFMT, "--language-dialect=bash", "--to-json"], input=script, capture_output=True, encoding="utf-8"
        )
    except OSError as error:
        raise BakeError(
            f"cannot run shfmt, which parses shell scripts: {error.strerror}",
            where=_SHFMT,
            remedy=f"install Nodebake's dependencies again: {_SHFMT.with_name('pip')} install -e .",
        ) from error
    if result.returncode:
        raise InvalidScript(result.stderr.strip())
    return json.loads(result.stdout)


def _walk(tree: Any) -> Iterator[dict[str, Any]]:
    """Yield all nodes of a syntax tree, in no particular order."""
    pending = [tree]
    while pending:
        value = pending.pop()
        if isinstance(value, dict):
            yield value
            pending.extend(value.values())
        elif isinstance(value, list):
            pending.extend(value)


def _command_name(call: dict[str, Any]) -> str:
    """Return the name that a simple command calls, or "" if the command has no literal name."""
    for word in call.get("Args", ()):
        text = _literal(word)
        if text not in _WRAPPERS and not text.startswith("-"):
            return text
    return ""


def _literal(word: dict[str, Any]) -> str:
    """Return the text of a word, or "" if the word contains quotes or expansions."""
    if any(part["Type"] != "Lit" for part in word["Parts"]):
        return ""
    return "".join(part["Value"] for part in word["Parts"]).replace("\\", "")
