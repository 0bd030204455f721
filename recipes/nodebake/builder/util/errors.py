"""Errors for users: they say what is wrong, where, and what to do."""

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from nodebake.builder.util.installation import with_installed_paths
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.typed_json import UnreadableRecord


@dataclass(frozen=True, slots=True)
class Location:
    """A position in a text file. Lines and columns count from 1."""

    file: Path
    line: int | None = None
    column: int | None = None

    def __str__(self) -> str:
        return ":".join(str(part) for part in (self.file, self.line, self.column) if part is not None)


def printable(text: str) -> str:
    """Escape control characters so that untrusted text is safe to print, and leave out the passwords in URLs."""
    text = re.sub(r"(://)[^/\s]*@", r"\1", text)
    return "".join(char if char.isprintable() or char == "\n" else ascii(char)[1:-1] for char in text)


class BakeError(Exception):
    """An error that the user can correct. It is printed without a traceback.

    Attributes:
        problem: One sentence that describes the error: "cannot VERB OBJECT: REASON".
        where: The file (and line), machine or URL that the error is about.
        remedy: What the user should do, as an imperative.
    """

    def __init__(self, problem: str, *, where: Location | Path | str | None = None, remedy: str | None = None) -> None:
        super().__init__(problem)
        self.problem = problem
        self.where = where
        self.remedy = remedy and with_installed_paths(remedy)

    def __str__(self) -> str:
        text = f"{self.where}: {self.problem}" if self.where is not None else self.problem
        return printable(f"{text}\n  -> {self.remedy}" if self.remedy else text)


class BakeErrors(BakeError):
    """Several errors that were found together, such as all errors in a cluster file."""

    def __init__(self, errors: list[BakeError]) -> None:
        super().__init__(f"{len(errors)} errors" if len(errors) != 1 else "1 error")
        self.errors = tuple(errors)

    def __str__(self) -> str:
        return "\n".join(str(error) for error in self.errors)


@contextmanager
def record_errors(where: Path) -> Iterator[None]:
    """Turn an UnreadableRecord into a BakeError about a file."""
    try:
        yield
    except UnreadableRecord as error:
        raise BakeError(error.problem, where=where, remedy=error.remedy) from error


def single_errors(error: BakeError) -> Sequence[BakeError]:
    """Return the errors that a BakeErrors holds, or the error itself."""
    return error.errors if isinstance(error, BakeErrors) else [error]


def combined(errors: list[BakeError]) -> BakeError:
    """Return one error with the problems and remedies of several, each in a line of its own."""
    remedy = "\n  -> ".join(error.remedy for error in errors if error.remedy)
    return BakeError("\n  and ".join(error.problem for error in errors), remedy=remedy)


@contextmanager
def os_errors(problem: str, *, where: Path | None = None, remedy: str) -> Iterator[None]:
    """Turn an OSError into a BakeError about the OSError's file, or else about `where`. The reason is appended."""
    try:
        yield
    except OSError as error:
        place = Path(os.fsdecode(error.filename)) if error.filename else where
        raise BakeError(f"{problem}: {error.strerror or error}", where=place, remedy=remedy) from error


@contextmanager
def reported_for(path: Path, remedy: str) -> Iterator[None]:
    """Turn the verifier's refusal of a file into a BakeError, with a remedy for the build host."""
    try:
        yield
    except InstallError as error:
        if error.exit_code is ExitCode.UNKNOWN_FORMAT:
            remedy = "install that version on the build host"
        raise BakeError(error.problem, where=path, remedy=remedy) from error
