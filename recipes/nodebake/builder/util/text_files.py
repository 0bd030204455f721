"""Read the text files that an operator provides.

PyYAML's reader decodes all of them, YAML or not. It takes the encodings that editors and PowerShell write: UTF-8 with
or without a byte order mark, and UTF-16 with one. No message quotes a file's content, which may be secret.
"""

import re
import unicodedata
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from yaml.reader import Reader, ReaderError

from nodebake.builder.util.errors import BakeError, Location

MIB: Final = 1 << 20
MAX_BYTES: Final = 64 * MIB

_LINE_END: Final = re.compile(r"\r\n?")
_CONTROL: Final = re.compile("[\x00-\x08\x0b\x0e-\x1a\x1c-\x1f]")  # a login banner may contain ESC and form feeds
_CONTROL_NAMES: Final = {"\0": "NULL", "\t": "TAB", "\n": "LINE FEED", "\r": "CARRIAGE RETURN", "\x1b": "ESCAPE"}
_SAVE_AS_UTF_8: Final = "Save the file as UTF-8. In PowerShell, write it with Set-Content -Encoding utf8."


class _Decoder(Reader):
    def check_printable(self, data: str) -> None:
        """Leave control characters to decode(), which knows their lines."""


def read(file: Path, what: str, *, limit: int = MAX_BYTES) -> str:
    """Return a file's text, without a byte order mark and with LF as the line end.

    Args:
        what: The kind of file, for "cannot read ...", such as "the values file".
        limit: The largest allowed size in bytes, a multiple of MIB.

    Raises:
        BakeError: The file is unreadable, too large, or not text.
    """
    try:
        with file.open("rb") as stream:
            data = stream.read(limit + 1)
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        remedy = "Specify the path of a file that you can read."
        raise BakeError(f"cannot read {what}: {reason}", where=Location(file), remedy=remedy) from None
    if len(data) > limit:
        problem = f"cannot read {what}: the file is larger than {limit // MIB} MiB"
        raise BakeError(problem, where=Location(file), remedy="Check that this is the right file, or make it smaller.")
    return decode(data, file, what)


def decode(data: bytes, file: Path, what: str) -> str:
    """Return the text in a file's bytes, as read() does."""
    try:
        text = _normalized(_Decoder(data).prefix(len(data) + 1).removesuffix("\0"))
    except ReaderError as error:
        start = _normalized(data[: error.position].decode(error.encoding))
        problem = f"cannot read {what}: the file is not valid {error.encoding.upper()} text"
        raise BakeError(problem, where=location(file, start, len(start)), remedy=_SAVE_AS_UTF_8) from None
    if control := _CONTROL.search(text):
        problem = f"cannot read {what}: the file contains {describe(control[0])}"
        remedy = _SAVE_AS_UTF_8 if control[0] == "\0" else "Remove the character."
        raise BakeError(problem, where=location(file, text, control.start()), remedy=remedy)
    return text


def entries(file: Path, what: str) -> Iterator[tuple[Location, str]]:
    """Yield the place and the stripped text of each line of a list, except empty lines and lines that begin with #.

    Raises:
        BakeError: As for read(), or an entry contains an invisible character.
    """
    for number, line in enumerate(read(file, what).split("\n"), 1):
        entry = line.removeprefix("\ufeff").strip()  # joined files keep their byte order marks
        if not entry or entry.startswith("#"):
            continue
        if character := first_invisible(entry.replace("\t", " ")):
            problem = f"cannot read {what}: the line contains {describe(character)}"
            where = Location(file, number, line.index(character) + 1)
            raise BakeError(problem, where=where, remedy="Remove the character.")
        yield Location(file, number), entry


def read_password(file: Path, what: str) -> str:
    """Return the first line of a file.

    Raises:
        BakeError: As for read(), or the line is empty, or it has a character that its author probably cannot see.
    """
    password = read(file, what, limit=MIB).partition("\n")[0]
    if not password.strip():
        problem = f"cannot read {what}: the first line is empty"
        raise BakeError(problem, where=Location(file, 1), remedy="Write the password on the first line.")
    if character := first_invisible(password):
        problem = f"cannot read {what}: the first line contains {describe(character)}"
        raise BakeError(problem, where=Location(file, 1), remedy="Remove the character.")
    if password != password.strip():
        problem = f"cannot read {what}: the first line begins or ends with a space"
        remedy = "Remove the space. In cmd.exe, echo also writes the space before the > sign."
        raise BakeError(problem, where=Location(file, 1), remedy=remedy)
    return password


def first_invisible(text: str) -> str:
    """Return the first character that shows nothing or only looks like a space. The result may be empty."""
    return "" if text.isprintable() else next(character for character in text if not character.isprintable())


def describe(character: str) -> str:
    """Return a phrase such as "the invisible character U+00A0 (NO-BREAK SPACE)"."""
    name = "BYTE ORDER MARK" if character == "\ufeff" else unicodedata.name(character, _CONTROL_NAMES.get(character))
    return f"the invisible character U+{ord(character):04X}" + (f" ({name})" if name else "")


def syntax_error(problem: str, where: Location, text: str, remedy: str) -> BakeError:
    """Return a YAML parser's error, with the likely cause if an editor hides it or it comes from copying the text."""
    number = where.line or 1
    lines = dict(enumerate(text.split("\n", number), 1))
    if re.match(" *\t", lines.get(number, "")):
        return BakeError(f"{problem}. The line is indented with a tab", where=where, remedy="Use spaces, no tabs.")
    if lines.get(number, "").startswith("```"):
        return BakeError(f"{problem}. The line is a Markdown code fence", where=where, remedy="Remove the fences.")
    for nearby in (number, number - 1):
        line = lines.get(nearby, "")
        if character := first_invisible(line.partition("#")[0].replace("\t", " ")):
            cause = f"Line {nearby} contains {describe(character)} in column {line.index(character) + 1}"
            return BakeError(f"{problem}. {cause}", where=where, remedy="Remove it, or replace it with a space.")
    return BakeError(problem, where=where, remedy=remedy)


def location(file: Path, text: str, offset: int) -> Location:
    """Return the line and column of a character in a file's text."""
    return Location(file, text.count("\n", 0, offset) + 1, offset - text.rfind("\n", 0, offset))


def _normalized(text: str) -> str:
    return _LINE_END.sub("\n", text.removeprefix("\ufeff"))
