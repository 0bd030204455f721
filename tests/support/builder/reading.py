"""Parse a machine's files as the programs that read them do, with one parser for each format.

The result is a tree of dict, list, tuple and str. Text without a known format becomes lines of words. A comparison of
two trees shows every additional key, line, directive or word.
"""

import base64
import json
import re
import shlex
import subprocess
import tomllib
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

import yaml
from cryptography import x509

from nodebake.builder.model.files import File
from nodebake.builder.util import portable_yaml

YAML = re.compile(r"/etc/(kubernetes|nodebake/objects)/.*\.(yaml|conf)|(user|meta)-data|network-config")
INI = re.compile(r"/etc/systemd/.*\.(service|timer|conf)")
# Digests, and IDs that are made from digests. They change with every byte of an artifact, so replaced() masks them.
_FOLLOWS = re.compile(r"\b[0-9a-f]{64}\b|\b[0-9a-f]{16}\b|\b[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}\b")


@lru_cache(maxsize=1024)
def content(file: File) -> Any:
    """Parse a file. Its path determines the format.

    Raises AssertionError, or the parser's own exception, if the file is invalid or two readers would disagree about it.
    """
    if file.data is None:
        return ("link to", file.link)
    text = file.data.decode("utf-8", "surrogateescape")
    if file.path.endswith((".key", ".sig", ".pub", "ssh_host_ed25519_key")):
        return "a key or a signature"
    if file.path.endswith("/console-password") and text.startswith("$7$"):
        return "the hash of a generated password"
    is_of_registry = "/certs.d/" in file.path
    if file.path.endswith((".crt", "/machine.pem", "/machine-ca.pem")) and not is_of_registry:
        return certificate(file.data)
    if file.path.endswith(".json"):
        return of_json(json.loads(text, object_pairs_hook=_unique))
    if file.path.endswith(".toml"):
        return tomllib.loads(text)
    if file.path.endswith(".env"):
        return environment(text)
    if YAML.fullmatch(file.path) and text.startswith('{"apiVersion":'):  # JSON, whatever the file name says
        return of_json(json.loads(text, object_pairs_hook=_unique))
    if YAML.fullmatch(file.path):
        return [of_yaml(node) for node in yaml.compose_all(text, Loader=portable_yaml.LOADER)]
    if INI.fullmatch(file.path):
        return ini(text)
    return words(text)


def words(text: str) -> Any:
    """Split text into lines of words. A string in double quotes is one word, without its quotes and escapes."""
    return tuple(tuple(map(_meant, _WORD.findall(line))) for line in text.split("\n"))


_WORD = re.compile(r'"(?:[^"\\]|\\.)*"|\S+')


def _meant(word: str) -> str:
    try:
        return str(json.loads(word)) if word.startswith('"') else word
    except ValueError:
        return word


def leaf(text: str) -> Any:
    """Return a text value; split into lines of words if it has several lines, like an embedded file."""
    if "\n" in text:
        return words(text)
    return text


def of_json(value: Any) -> Any:
    """Convert parsed JSON to a tree. Leave out sizes, which change with the content."""
    if isinstance(value, Mapping):
        tree = {key: of_json(item) for key, item in value.items() if key != "size"}
        if value.get("kind") == "ConfigMap":
            embedded = {name: text for name, text in value.get("data", {}).items() if name.endswith(".json")}
            for name, text in embedded.items():
                tree["data"][name] = of_json(json.loads(text, object_pairs_hook=_unique))
        if set(tree) == {"auth"}:  # a registry's user and password
            return base64.b64decode(tree["auth"]).decode().split(":", 1)
        if "ref" in tree and "dependsOn" in tree:  # a dependency in an SBOM; a dict compares without regard to order
            tree["dependsOn"] = dict.fromkeys(tree["dependsOn"])
        return tree
    if isinstance(value, list):
        items = [of_json(item) for item in value]
        named = all(isinstance(item, dict) and "ref" in item for item in items)
        return _unique([(item["ref"], item) for item in items]) if items and named else items
    return leaf(value) if isinstance(value, str) else value


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    assert len(dict(pairs)) == len(pairs), f"a key stands twice: {[key for key, _ in pairs]}"
    return dict(pairs)


def of_yaml(node: yaml.Node | None) -> Any:
    """Convert a YAML node to a tree. Raises AssertionError if YAML 1.1 and YAML 1.2 disagree about a scalar's type."""
    if isinstance(node, yaml.MappingNode):
        return {
            key: _embedded(item) if key.endswith("-data") else item
            for key, item in _unique([(_text(key), of_yaml(value)) for key, value in node.value]).items()
        }
    if isinstance(node, yaml.SequenceNode):
        return [of_yaml(item) for item in node.value]
    assert isinstance(node, yaml.ScalarNode)
    return leaf(_text(node)) if node.tag == "tag:yaml.org,2002:str" else (node.tag, node.value)


def _text(node: yaml.Node) -> str:
    assert isinstance(node, yaml.ScalarNode)
    bare = not node.style  # libyaml says "", PyYAML None
    assert not bare or portable_yaml.is_text(node.value), (
        f"some readers take {node.value!r} for something else than text"
    )
    return str(node.value)


def _embedded(data: str) -> Any:
    decoded = base64.b64decode(data)
    return "a key" if b"PRIVATE KEY" in decoded else certificate(decoded)


def certificate(data: bytes) -> Any:
    loaded = x509.load_pem_x509_certificate(data)
    if loaded.extensions.get_extension_for_class(x509.BasicConstraints).value.ca:
        return "a CA"  # it comes from the secret store and does not depend on the cluster file
    subject = [(part.oid.dotted_string, str(part.value)) for part in loaded.subject]
    try:
        names = loaded.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return {"subject": subject}
    return {"subject": subject, "names": {str(name.value): type(name).__name__ for name in names}}


_LINE = re.compile(r"[A-Z_]+='[^'\\]*'")


def environment(text: str) -> dict[str, Any]:
    """Parse a file of environment variables. Raises AssertionError if systemd and a shell would disagree about it."""
    lines = [line for line in text.split("\n") if line and not line.startswith("#")]
    assert all(_LINE.fullmatch(line) for line in lines), lines
    variables = _unique([(line.partition("=")[0], line.partition("=")[2][1:-1]) for line in lines])
    clean = ["env", "-i", "PATH=/usr/bin:/bin", "sh", "-euc", "set -a; . /dev/stdin; env -0"]
    done = subprocess.run(clean, input=text.encode("utf-8", "surrogateescape"), capture_output=True)
    assert done.returncode == 0 and not done.stderr, done.stderr
    sourced = dict(entry.split("=", 1) for entry in done.stdout.decode("utf-8", "surrogateescape").split("\0") if entry)
    assert {
        key: value for key, value in sourced.items() if key not in ("PATH", "PWD", "OLDPWD", "SHLVL", "_")
    } == variables
    if "NODE_LABELS" not in variables:
        return variables
    labels = [label.split("=", 1) for label in variables["NODE_LABELS"].split(",") if label]
    return {**variables, "NODE_LABELS": dict(labels)}


def ini(text: str) -> Any:
    """Parse a systemd unit. Return section, key and the value's words for each directive.

    The words of a command line (Exec...) are split by shell quoting.
    """
    section = ""
    sections = []
    for line in text.replace("\\\n", " ").split("\n"):
        line = line.strip()
        if line.startswith("["):
            section = line
        elif line and not line.startswith(("#", ";")):
            key, equals, value = line.partition("=")
            assert equals, line
            split = shlex.split(value) if key.startswith("Exec") else value.split()
            sections.append((section, key, tuple(word.replace("%%", "%").replace("$$", "$") for word in split)))
    return tuple(sections)


def replaced(tree: Any, changes: Mapping[str, str]) -> Any:
    """Return a copy of the tree with changed texts, in which "#" replaces digests and IDs made from them.

    changes: the new text for each old text
    """
    if isinstance(tree, str):
        return leaf(_swapped(tree, changes))
    if isinstance(tree, dict):
        return {_swapped(key, changes): replaced(item, changes) for key, item in tree.items()}
    if isinstance(tree, tuple) and not any(old in _all_text(tree) for old in changes):
        return _masked_tuple(tree)
    if isinstance(tree, (list, tuple)):
        return type(tree)([replaced(item, changes) for item in tree])
    return tree


@lru_cache(maxsize=10_000)
def _all_text(tree: object) -> str:
    return " ".join(map(_all_text, tree)) if isinstance(tree, tuple) else str(tree)


@lru_cache(maxsize=10_000)  # most words are in tuples, and a change concerns few of them
def _masked_tuple(tree: tuple[Any, ...]) -> tuple[Any, ...]:
    return tuple(replaced(item, {}) for item in tree)


def _swapped(text: str, changes: Mapping[str, str]) -> str:
    """Apply the changes to one text. This runs for each word of each file, so it avoids needless searches."""
    if changes and any(map(text.__contains__, changes)):
        text = re.sub("|".join(map(re.escape, changes)), lambda match: changes[match[0]], text)
    return _masked(text)


@lru_cache(maxsize=10_000)
def _masked(text: str) -> str:
    return _FOLLOWS.sub("#", text)
