"""Read and write YAML that has the same meaning for every reader.

Python's reader follows YAML 1.1, Go's reader YAML 1.2. A bare word needs quotes if one of them reads the word as a
number or a boolean.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import yaml

if TYPE_CHECKING:
    from yaml import SafeDumper as Emitter
else:  # libyaml, if PyYAML was built with it, writes the same bytes 40 times faster. 5,000 machines need that.
    Emitter = getattr(yaml, "CSafeDumper", yaml.SafeDumper)


def document(content: Any) -> bytes:
    """Return one YAML document. Keys keep their order."""
    return _dumped([content], explicit_start=False)


def documents(contents: Iterable[Any]) -> bytes:
    """Return several YAML documents, each with a line "---" before it."""
    return _dumped(contents, explicit_start=True)


def _dumped(contents: Iterable[Any], *, explicit_start: bool) -> bytes:
    text: str = yaml.dump_all(
        contents,
        Dumper=_Dumper,
        explicit_start=explicit_start,
        sort_keys=False,
        width=1 << 20,
    )
    return text.encode()


class _Dumper(Emitter):
    """Writes an object in full wherever it occurs, without anchors and aliases."""

    def ignore_aliases(self, data: Any) -> bool:
        return True


def _text(dumper: Emitter, text: str) -> yaml.ScalarNode:
    """Represent text with several lines as a block, which is easier to read. Quote an ambiguous word."""
    if "\n" in text:
        style = "|"
    elif is_text(text):
        style = None
    else:
        style = '"'
    return dumper.represent_scalar("tag:yaml.org,2002:str", text, style=style)


_Dumper.add_representer(str, _text)


LOADER: Final = getattr(yaml, "CSafeLoader", yaml.SafeLoader)  # libyaml, if PyYAML was built with it, is 8 times faster
_INTEGER: Final = re.compile(r"0|-?[1-9][0-9]{0,17}")
# Patterns of bare words that a reader of YAML 1.1 or 1.2 may not take for text. The first match counts.
_AMBIGUOUS: Final = tuple(
    (re.compile(pattern, re.IGNORECASE), meaning)
    for pattern, meaning in (
        (r"~|null|", "nothing"),
        (r"y|n|yes|no|on|off|true|false", "true or false"),
        (r"[0-9]{4}-[0-9]{1,2}-[0-9]{1,2}([Tt\s].*)?", "a date"),
        (r"[-+]?[0-9][0-9_]*(:[0-9]{1,2})+(\.[0-9_]*)?", "a number in base 60"),
        (r"[-+]?0[0-9_]+|[-+]?0o[0-7_]+", "an octal number"),
        (r"[-+]?0x[0-9a-f_]+|[-+]?0b[01_]+", "a number in another base"),
        (r"[-+]?([0-9][0-9_]*)(\.[0-9_]*)?(e[-+]?[0-9]+)?|[-+]?\.[0-9][0-9_]*(e[-+]?[0-9]+)?", "a number"),
        (r"[-+]?\.(inf|nan)", "a number"),
    )
)


@dataclass(frozen=True, slots=True)
class AmbiguousScalar:
    """A bare word that not every YAML reader takes for text.

    Attributes:
        raw: The word as it is written.
        meaning: What some readers take the word for, such as "an octal number".
    """

    raw: str
    meaning: str


def is_text(raw: str) -> bool:
    """Return whether every YAML reader takes this bare word for text. The word may still need quotes for its syntax."""
    return isinstance(resolve(raw), str)


def resolve(raw: str) -> str | int | bool | AmbiguousScalar:
    """Return the value of a bare word, or AmbiguousScalar if YAML readers disagree about the word."""
    if raw in ("true", "True", "TRUE", "false", "False", "FALSE"):
        return raw.lower() == "true"
    if _INTEGER.fullmatch(raw):
        return int(raw)
    # No pattern matches a word that begins with another character. This check saves most of the time.
    if raw and raw[0] not in "~.+-0123456789nNyYoOtTfF":
        return raw
    return next((AmbiguousScalar(raw, meaning) for pattern, meaning in _AMBIGUOUS if pattern.fullmatch(raw)), raw)
