"""The result of a command that people read as text, and that pipelines read as JSON."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum

from nodebake.builder.util.errors import BakeError, Location, printable


class ExitCode(IntEnum):
    """The exit codes of `doit`. Its engine also returns 1 for a failed task."""

    SUCCESS = 0
    DIFFERENCES = 1  # also between the wanted and the observed workloads of a rehearsal
    BUILD_ERROR = 2
    ERROR = 3
    INTERRUPTED = 130


@dataclass(frozen=True)
class Result:
    """The output of a command with the option --json. recipes/docs/git-and-ci.md has the formats.

    Attributes:
        text: For people. It does not contain the errors.
        document: The same for programs, as JSON values. The key "errors" is added when it is printed.
        errors: Mistakes that make the command fail after it has printed its result.
        has_failures: The command has worked, and its result lists failed workloads.
    """

    text: str
    document: Mapping[str, object]
    errors: Sequence[BakeError] = ()
    has_failures: bool = False


def error_document(error: BakeError) -> dict[str, object]:
    """Return an error as JSON values. Its texts have no passwords of URLs, as on the terminal."""
    where = error.where
    place = where.file if isinstance(where, Location) else where
    return {
        "where": None if place is None else printable(str(place)),
        "line": getattr(where, "line", None),
        "column": getattr(where, "column", None),
        "problem": printable(error.problem),
        "remedy": printable(error.remedy) if error.remedy else None,
    }
