"""Write values into configuration files so that every reader takes them as the same text."""

import json
import re

# Text that systemd (EnvironmentFile) and a POSIX shell read the same way between single quotes.
_PLAIN = re.compile(r"[^'\\\x00-\x1f\x7f]*")
# Text without quotes that every configuration format reads as one word.
_WORD = re.compile(r"[A-Za-z0-9/][A-Za-z0-9._:/-]*")


def word(value: object) -> str:
    """Return the value as a bare word, for formats without quotes or with quoting rules of their own.

    Raises:
        ValueError: The value could be read as something other than one word.
    """
    text = str(value)
    if not _WORD.fullmatch(text):
        raise ValueError(f"{text!r} is not a single word, as required here")
    return text


def quoted(value: object) -> str:
    """Return the value in double quotes, so that JSON, YAML and TOML read the same string.

    Raises:
        ValueError: The value contains a character that is not printable.
    """
    text = str(value)
    if not text.isprintable():
        raise ValueError(f"{text!r} has characters that a configuration file cannot contain")
    return json.dumps(text, ensure_ascii=False)


def env_value(value: object) -> str:
    """Return the value in single quotes, for an environment file that systemd and sh read the same way.

    Raises:
        ValueError: The value contains a single quote, a backslash or a control character.
    """
    text = str(value)
    if not _PLAIN.fullmatch(text):
        raise ValueError(f"{text!r} has characters that an environment file cannot contain")
    return f"'{text}'"


def unit_argument(value: object) -> str:
    """Return the value as one argument for an Exec line of a systemd unit.

    "%" and "$" are escaped, so that systemd expands no specifiers and variables.

    Raises:
        ValueError: The value contains a control character.
    """
    text = str(value)
    if any(ord(char) < 32 for char in text):
        raise ValueError(f"{text!r} has characters that a systemd unit cannot contain")
    escaped = text.replace("%", "%%").replace("$", "$$")
    if re.fullmatch(r"[\w@%+=:,./$-]+", escaped, re.ASCII):
        return escaped
    escaped = escaped.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"'
