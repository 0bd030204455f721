"""Find the secrets that are written out in Helm values, chart templates, manifests and machines' files.

A finding stops the build, so a reference to a secret must not count: the name of a Secret or of its key, a file, a
variable or a template expression. YAML is only composed, which keeps the lines and the repeated keys of a template.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Final, NamedTuple

import yaml

from nodebake.builder.util.portable_yaml import LOADER
from nodebake.protocol.secret_patterns import AGE_KEY, ENCODED_KEYS, JWT, NAME_ENDING, PEM, URL_LOGIN

_NAME: Final = re.compile(rf"[\w./-]*(?:{NAME_ENDING})", re.IGNORECASE)
# A line of an embedded configuration file, or an argument
_ASSIGNMENT: Final = re.compile(
    r"""^[ \t]*(?:export |- )?"?([\w.-]+)"?[ \t]*(?:=|: )[ \t]*["']?([^\s"']+)["',]*$""", re.M
)
_LIST_IN_UNIT: Final = re.compile(r"^[ \t]*(?:Environment|Options)[ \t]*=(.*)", re.M)  # of assignments, for systemd
_LONG_OPTION: Final = re.compile(r"""(?<=\s)--[\w-]+=["']?[^\s"'$*][^\s"']*""")  # of a command, without a variable
_NETRC_ENTRY: Final = re.compile(r"^[ \t]*(?:machine\s+\S+|default)\s+(?:login\s+\S+\s+)?password\s+(\S+)", re.M)
_PLACEHOLDER: Final = re.compile(
    r"\{\{|\$[{(]|\$__|%\(|^(?:\$[A-Z_]+|\$[a-z_]+|<.*>|%.*%|%s|\*+|\.\.\.|\{\w*\})$"
    r"|^(?:/[\w.-]+){2,}$|^[a-z+]+://|^(?:vault|env|file):|^ENC\[|^[A-Z_]*(?:PASSWORD|SECRET|TOKEN)$"
    r"|^(?i:true|false|yes|no|on|off|none|null|auto|enabled|disabled|\d{1,3})$"
)
_REFERENCE_NAME: Final = re.compile(r"existing|(?:ref|secretKeys|keyMapping)$", re.IGNORECASE)
_SECRET_SELECTOR: Final = re.compile(r"(?:existing\w*Secret|secretName|ref)$", re.IGNORECASE)
# Other names that end in "secret", such as tlsSecret, usually have the name of a Secret.
_SECRET_ITSELF: Final = re.compile(r"(?:api|app|client|cookie|hmac|jwt|session|shared|signing)[._-]?secret$", re.I)
_OBJECT_NAME: Final = re.compile(r"(?!.*[a-z0-9]{24})[a-z0-9][a-z0-9./-]*")
_KEY_NAME: Final = re.compile(rf"(?:[a-z_.-]*(?:{NAME_ENDING}|key|key[_-]?id)|[a-z_-]+\.(?:pem|json))", re.IGNORECASE)
_KEY_BODY: Final = re.compile(r"[A-Za-z0-9+/]{40}")
_DOCUMENT_START: Final = re.compile(r"^(?=---\s)", re.MULTILINE)
_DEFINITION: Final = re.compile(r"^kind: CustomResourceDefinition$", re.MULTILINE)  # large, and has only examples
_ACTION: Final = re.compile(r"\{\{(?:-? ?/\*.*?\*/ ?-?|.*?)\}\}", re.DOTALL)
_LITERAL_ACTION: Final = re.compile(r'\{\{-?\s*(?:b64enc\s+)?"([^"\\\n]+)"\s*(?:\|\s*(?:b64enc|quote)\s*)*-?\}\}')
_COMPUTED: Final = "$(computed)"  # stands for a template's action
_ONLY_ACTIONS: Final = re.compile(rf"^[ \t]*(?:{re.escape(_COMPUTED)}[ \t]*)+$", re.MULTILINE)


class Finding(NamedTuple):
    """One secret.

    Attributes:
        description: For messages. It does not contain the secret.
        value: The secret.
        line: Counted from 1.
    """

    description: str
    value: str
    line: int


def in_yaml(text: str) -> Iterator[Finding]:
    """Yield the secrets in values or manifests. A document that is not valid YAML is searched line by line."""
    lines_before = 0
    for document in _DOCUMENT_START.split(text):
        if not _DEFINITION.search(document):
            yield from (item._replace(line=item.line + lines_before) for item in _in_document(document))
        lines_before += document.count("\n")


def in_template(text: str) -> Iterator[Finding]:
    """Yield the secrets in a chart's template."""
    text = _LITERAL_ACTION.sub(r"\1", text)
    text = _ACTION.sub(lambda action: _COMPUTED + "\n" * action[0].count("\n"), text)
    return in_yaml(_ONLY_ACTIONS.sub("", text))


def in_file(text: str) -> Iterator[Finding]:
    """Yield the secrets in a configuration file or script of any format."""
    yield from _in_lines(text)
    yield from in_yaml(text)
    for match in _LIST_IN_UNIT.finditer(text):
        for setting in re.split(r"[\s,]+", match[1]):
            yield from _in_text(setting, _line_at(text, match.start()))
    for number, line in enumerate(text.split("\n"), 1):
        for option in _LONG_OPTION.findall(line):
            yield from _in_text(option, number)
    for match in _NETRC_ENTRY.finditer(text):
        yield Finding("a password", match[1], _line_at(text, match.start(1)))


def _in_document(text: str) -> list[Finding]:
    with suppress(yaml.YAMLError, RecursionError):
        visited: set[int] = set()
        roots = list(yaml.compose_all(text, Loader=LOADER))
        return [finding for root in roots for finding in (*_in_secret(root), *_in_node(root, "", visited))]
    return _in_lines(text)


def _in_lines(text: str) -> list[Finding]:
    lines = enumerate(text.split("\n"), 1)
    return [finding for number, line in lines for finding in _in_text(line.partition("#")[0].rstrip(), number)]


def _in_secret(node: yaml.Node) -> Iterator[Finding]:
    """Yield a finding for a Secret whose values are all written out. A user name beside a computed password is none."""
    if _texts(node).get("kind") != "Secret":
        return
    for key, data in node.value:
        values = "".join(_texts(data).values())
        if key.value in ("data", "stringData") and values and _COMPUTED not in values:
            yield Finding("the values of a Secret", values, _line(key))


def _in_node(node: yaml.Node, parent: str, visited: set[int]) -> Iterator[Finding]:
    """Yield the secrets below a node, whose key is `parent`. An alias is followed only once."""
    if id(node) in visited:
        return
    visited.add(id(node))
    if isinstance(node, yaml.ScalarNode):
        yield from _in_text(node.value, _line(node))
    elif isinstance(node, yaml.SequenceNode):
        for item in node.value:
            yield from _in_node(item, parent, visited)
    else:
        texts = _texts(node)
        selects_secret = any(value and _SECRET_SELECTOR.search(key) for key, value in texts.items())
        selects_secret |= any(key.value == "remoteRef" for key, _ in node.value)
        for key, child in node.value:
            name = key.value if isinstance(key, yaml.ScalarNode) else ""
            if name in texts and isinstance(child, yaml.ScalarNode) and not _REFERENCE_NAME.search(parent):
                label = texts.get("name", "") if name == "value" else name  # as in a container's env
                if _is_secret(label, child.value) and not (selects_secret and label.lower().endswith("secretkey")):
                    yield Finding(f"a value for {label}", child.value, _line(child))
            yield from _in_node(child, name, visited)


def _in_text(text: str, line: int) -> Iterator[Finding]:
    """Yield the secrets that a text reveals by their form."""
    has_key = any(map(_KEY_BODY.search, PEM.findall(text) + AGE_KEY.findall(text)))
    if has_key or any(key in text for key in ENCODED_KEYS):
        yield Finding("a private key", text, line)
    if JWT.search(text):
        yield Finding("a token", text, line)
    if any(not _PLACEHOLDER.search(login.partition(":")[2]) for _, login in URL_LOGIN.findall(text)):
        yield Finding("a URL with a password", text, line)
    for name, value in _ASSIGNMENT.findall(text):
        if _is_secret(name, value) and not re.search(r"[(\[{`]|^[|>]", value):  # as in a script
            yield Finding(f"a value for {name}", value, line)


def _is_secret(name: str, value: str) -> bool:
    """Return whether a setting has a secret, and not a reference to one."""
    if not _NAME.fullmatch(name) or _REFERENCE_NAME.search(name) or not value.strip() or _PLACEHOLDER.search(value):
        return False
    if name.lower().endswith("secret") and not _SECRET_ITSELF.search(name):
        return not _OBJECT_NAME.fullmatch(value)
    if name.lower().endswith("key"):
        return not _KEY_NAME.fullmatch(value)
    return True


def _texts(node: yaml.Node) -> dict[str, str]:
    """Return the scalars of a mapping by their keys, without nulls. Return none for other nodes."""
    pairs = node.value if isinstance(node, yaml.MappingNode) else ()
    return {
        key.value: value.value
        for key, value in pairs
        if isinstance(key, yaml.ScalarNode) and isinstance(value, yaml.ScalarNode) and not value.tag.endswith(":null")
    }


def _line(node: yaml.Node) -> int:
    return node.start_mark.line + 1


def _line_at(text: str, position: int) -> int:
    return text.count("\n", 0, position) + 1
