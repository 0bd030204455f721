"""Accept the usual spellings of booleans, whole numbers and choices, where the key's type leaves one meaning.

Each function returns any other value unchanged, so that the schema reports it.
"""

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from ipaddress import ip_interface
from types import UnionType
from typing import Any, Final, Literal, Union, get_args, get_origin

from nodebake.builder.util.portable_yaml import AmbiguousScalar

_BOOLEANS: Final = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
# A choice without separators -> the choice that it means. The roles are those of kubeadm, k0s, K3s and Kubespray.
_OTHER_NAMES: Final = {
    "x8664": "amd64",
    "aarch64": "arm64",
    **dict.fromkeys(("control plane", "master", "controller", "server", "kubecontrolplane"), "controlplane"),
    **dict.fromkeys(("agent", "node", "kubenode"), "worker"),
}


def for_type(annotation: Any) -> Callable[[object], object] | None:
    """Return the function for the values of a required or optional key with this type, if there is one."""
    options = get_args(annotation) if get_origin(annotation) in (Union, UnionType) else (annotation,)
    if bool in options:
        return boolean
    if int in options:
        return _whole_number
    if words := [word for option in options if get_origin(option) is Literal for word in get_args(option)]:
        return partial(choice, words)
    return None


def _whole_number(value: object) -> object:
    return int(value) if isinstance(value, str) and re.fullmatch("0|[1-9][0-9]{0,17}", value) else value


def as_written(value: object) -> object:
    """Return a word or number without quotes as text. An empty value stays an error."""
    if isinstance(value, AmbiguousScalar) and value.meaning != "nothing":
        return value.raw
    return str(value) if type(value) is int else value


def boolean(value: object) -> object:
    word = as_written(value)
    return _BOOLEANS.get(word.lower(), value) if isinstance(word, str) else value


def without_prefix[Address](parse: Callable[[str], Address]) -> Callable[[str], Address]:
    """Return a parser that also accepts a prefix length or netmask. network_rules.py compares it with the subnet."""

    def parse_address(text: str) -> Address:
        with suppress(ValueError):
            ip_interface(text)  # an invalid prefix stays, for the parser's error
            text = text.partition("/")[0]
        return parse(text)

    return parse_address


def choice(words: Sequence[str], value: object) -> object:
    """Return the usual spelling of a word in a list of choices, such as amd64 for X86_64."""
    if not isinstance(value, str) or value in words:
        return value
    letters = _letters(value)
    return next((word for word in words if _letters(word) == _OTHER_NAMES.get(letters, letters)), value)


def _letters(word: str) -> str:
    return re.sub("[-_]", "", word.lower())
