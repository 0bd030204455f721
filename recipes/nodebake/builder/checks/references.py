"""Find what the files of an artifact refer to: paths, programs, systemd units, credentials and images.

The closure check compares these references with the contents of the artifact.
"""

import json
import posixpath
import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache, lru_cache
from pathlib import Path

import yaml

from nodebake.builder.checks import shell
from nodebake.builder.checks.machine_files import syntax
from nodebake.builder.checks.objects import named_images
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.files import FROM_CLUSTER_FILE, USERS, File
from nodebake.builder.render import kinds
from nodebake.builder.render.overlays import CURRENT
from nodebake.builder.util.portable_yaml import LOADER
from nodebake.protocol.images.image_names import containerd_name

SYSTEM = Path(__file__).with_name("system.yaml")

_UNIT_LIST = (
    "After",
    "BindsTo",
    "OnFailure",
    "OnSuccess",
    "PartOf",
    "RequiredBy",
    "Requires",
    "Requisite",
    "Sockets",
    "Unit",
    "Upholds",
    "WantedBy",
    "Wants",
)
_TOP_FOLDERS = "bin|dev|etc|home|lib|mnt|opt|proc|root|run|sbin|srv|sys|tmp|usr|var"
# An absolute path below one of the top-level directories. The lookbehind excludes the tail of a URL or variable.
_PATH = re.compile(rf"(?<![\w.+/:}}\])@%-])(-?)(/(?:{_TOP_FOLDERS})(?![\w.-])(?:/[A-Za-z0-9._+@:*?-]*)*)([$%{{<@\\]?)")
_TESTED_PATH = re.compile(r"""(?:\[|\btest) (?:! )?-[a-z] "?(/[^\s"]+)""")
_SANDBOX = re.compile(r"""^\s*sandbox(?:_image)?\s*=\s*['"]([^'"]+)['"]""", re.MULTILINE)
_LINE_COMMENT = re.compile(r"#(?<!\S#).*")  # "#" at the start of a word; a leading lookbehind would be far slower
_CONDITION = re.compile(r"\s*(Condition|Assert)\w+=")
_NOT_SEARCHED = (
    "/etc/kubernetes/audit-policy.yaml",  # its paths are those of URLs
    "/etc/nodebake/objects",
    "/etc/nodebake/charts",
    "/etc/nodebake/facts.json",
    "/etc/nodebake/inventory.json",
    "/etc/nodebake/rclone.conf",
    "/etc/ssh",
    "/etc/nodebake/node.json",
    "/etc/nodebake/node-settings",
    "/etc/nodebake/settings",
    "/etc/nodebake/node.cdx.json",
    # These also name paths on machines of other roles.
    "/opt/nodebake/runbook/",
    f"{CURRENT}/nodebake/",
)
_OBJECTS = "/etc/nodebake/objects"
_UNITS = "/etc/systemd/system"
_PEM = re.compile(rb"^-----BEGIN ", re.MULTILINE)  # a program may contain the words elsewhere in a line
_CREDENTIAL = re.compile(r"%d/([\w.-]+)")
_SHELLS = ("#!/bin/sh", "#!/bin/bash")
_CONSTANT = re.compile(r"^\s*(\w+)=(/[\w./-]+)$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Requirement:
    """Something that a file refers to and that the machine must have.

    Attributes:
        problem: The error message if the requirement is not satisfied.
        where: Path of the file that has the reference.
        any_of: Paths on the machine, or full names of images. One of them must exist. An empty tuple is never
            satisfied.
        reader: Name of a user who must be able to read the one path in any_of. A path that is not in the artifact's own
            files satisfies this.
        remedy: The remedy of the error.
    """

    problem: str
    where: str
    any_of: tuple[str, ...] = ()
    reader: str | None = None
    remedy: str = "add the missing part to the artifact, or correct the reference"


@cache
def system_list(key: str) -> frozenset[str]:
    """Return one of the lists in system.yaml."""
    return frozenset(yaml.load(SYSTEM.read_text(encoding="utf-8"), Loader=LOADER)[key].split())  # noqa: S506 - safe


def requirements_of(file: File, cluster: Cluster) -> Iterator[Requirement]:
    """Yield a requirement for everything that a file refers to. The operator's own files are not searched."""
    if file.origin == FROM_CLUSTER_FILE:
        return
    yield from _cached_requirements(file, tuple(f"{host}/" for host in cluster.pulled_registries))


@lru_cache(maxsize=8192)  # sites share the thousands of files in a payload, and machines most node files
def _cached_requirements(file: File, pullable: tuple[str, ...]) -> tuple[Requirement, ...]:
    return tuple(_requirements(file, pullable))


def _requirements(file: File, pullable: tuple[str, ...]) -> Iterator[Requirement]:
    if file.link is not None:
        target = posixpath.normpath(posixpath.join(posixpath.dirname(file.path), file.link))
        yield Requirement(f"this link points to {file.link}, which is not in the artifact", file.path, (target,))
    for mistake in syntax.of_data(file.path, file.data) if file.data else ():
        where = f"{file.path}:{mistake.line}" if mistake.line else file.path
        yield Requirement(mistake.problem, where, remedy="correct the file or its template in overlays")
    text = _searchable_text(file)
    if text is not None:
        text = _with_constants(text) if text.startswith(_SHELLS) else text
        yield from _paths(file, text)
        if text.startswith(_SHELLS) or file.path.startswith("/etc/profile.d/"):
            yield from _commands(file, (file.data or b"").decode())
        if posixpath.dirname(file.path) == _UNITS or re.search(r"\.(service|timer|path)\.d/", file.path):
            yield from _unit(file, text)
    for kind, reference in _images(file):
        name = containerd_name(reference)
        if name.startswith(pullable):
            continue
        problem = f"this file refers to {kind} {reference}, which is not in the artifact"
        remedy = "add the image to images, or its registry to registries with machinesPull: all, or correct the name"
        yield Requirement(problem, file.path, (name,), remedy=remedy)


def _searchable_text(file: File) -> str | None:
    """Return the text of a configuration file, unit or program, without comments.

    Return None for files that are not searched: secrets, cluster objects and binaries.
    """
    if not file.data or file.path.startswith(_NOT_SEARCHED) or _PEM.search(file.data):
        return None
    try:
        text = file.data.decode("utf-8")
    except UnicodeDecodeError:
        return None
    first, _, _ = text.partition("\n")
    lines = ("" if line.lstrip().startswith((";", "!")) else _LINE_COMMENT.sub("", line) for line in text.splitlines())
    return "\n".join([first, *list(lines)[1:]] if first.startswith("#!") else lines)


def _with_constants(text: str) -> str:
    """Replace each shell variable that is set only once, to a constant path, with that path ("$payload/bin/ctr")."""
    for name, path in _CONSTANT.findall(text):
        if len(re.findall(rf"\b{name}=|\bread\b.*\b{name}\b|\bfor {name}\b", text)) == 1:
            text = re.sub(rf"\$(?:{name}\b|{{{name}}})", path, text)
    return text


def _paths(file: File, text: str) -> Iterator[Requirement]:
    reported: set[str] = set()
    if text.startswith("#!") or file.path.endswith(".sh"):
        reported.update(_TESTED_PATH.findall(text))  # a program that tests whether a file exists can run without it
    for line in text.splitlines():
        if "/" not in line or _CONDITION.match(line):
            continue
        for optional, path, continuation in _PATH.findall(line.replace("unix://", " ")):
            if optional:
                continue
            # A variable or a systemd specifier completes this path, so only its directory must exist.
            path = path.rpartition("/")[0] if continuation else path
            if ":/" in path:  # a value of PATH, whose directories are all optional
                continue
            path = path.partition(":")[0].rstrip("/.") or "/"
            if path not in reported:
                reported.add(path)
                yield Requirement(f"this file refers to {path}, which is not in the artifact", file.path, (path,))


def _commands(file: File, text: str) -> Iterator[Requirement]:
    try:
        names = shell.commands(text)
    except shell.InvalidScript as error:
        yield Requirement(f"cannot parse this shell script: {error}", file.path, remedy="correct the script's syntax")
        return
    for name in sorted(names - system_list("programs")):
        paths = tuple(f"{folder}/{name}" for folder in (f"{CURRENT}/bin", "/usr/bin", "/usr/sbin"))
        yield Requirement(f"this file calls the program {name}, which is not in the artifact", file.path, paths)


def _unit(file: File, text: str) -> Iterator[Requirement]:
    name = re.sub(r"\.d/.*", "", file.path.removeprefix(f"{_UNITS}/"))
    if "/" not in name and name not in system_list("units"):
        problem = f"this file extends the unit {name}, which is not in the artifact"
        yield Requirement(problem, file.path, _unit_paths(name))
    settings = [line.partition("=") for line in text.replace("\\\n", " ").splitlines()]
    for key, _, value in settings:
        if key.strip() in _UNIT_LIST:
            for unit in value.split():
                if unit == name:
                    problem = f"{key}= refers to the unit itself: systemd would silently not start the unit at boot"
                    yield Requirement(problem, file.path)
                elif unit not in system_list("units") and "%" not in unit:
                    problem = f"{key}= refers to the unit {unit}, which is not in the artifact"
                    yield Requirement(problem, file.path, _unit_paths(unit))
    credentials = {}
    for key, _, value in settings:
        if key.strip() == "LoadCredential":
            credential, _, path = value.strip().partition(":")
            credentials[credential] = path
    for path in credentials.values():
        yield Requirement(f"this file refers to {path}, which is not in the artifact", file.path, (path,))
    for credential in sorted(set(_CREDENTIAL.findall(text)) - set(credentials)):
        problem = f"this unit uses the credential {credential}, but does not load it"
        yield Requirement(problem, file.path, remedy=f"add LoadCredential={credential}:PATH")
    user = next((value.strip() for key, _, value in settings if key.strip() == "User"), "root")
    if user == "root" or user not in USERS:
        return
    for key, _, value in settings:
        if not key.startswith("Exec"):
            continue
        for _, path, _ in _PATH.findall(value):
            problem = f"this unit runs as the user {user}, who cannot read {path}"
            remedy = "change the file's owner or mode, or use LoadCredential="
            yield Requirement(problem, file.path, (path.rstrip("/"),), reader=user, remedy=remedy)


def _unit_paths(name: str) -> tuple[str, ...]:
    """Return the paths that systemd reads a unit from, including those of its template ("getty@.service")."""
    units = dict.fromkeys((name, re.sub(r"@[^.]*\.", "@.", name)))
    return tuple(f"{folder}/{unit}" for folder in (_UNITS, "/usr/lib/systemd/system") for unit in units)


# -- images -----------------------------------------------------------------------------------------------------------


def _images(file: File) -> Iterator[tuple[str, str]]:
    """Find the images in containerd's configuration or in Nodebake's own cluster objects.

    Yields:
        A noun for error messages (such as "the sandbox image"), and the image's reference.
    """
    if file.data is None:
        return
    if file.path.startswith("/etc/containerd/") and file.path.endswith(".toml"):
        for reference in _SANDBOX.findall(file.data.decode()):
            yield "the sandbox image", reference
    elif file.path.startswith(f"{_OBJECTS}/") and not file.path.endswith("-tokens.yaml"):
        document = json.loads(file.data)
        items = document["items"]
        if of_operator := document.get("digests"):  # named_images.check() reports these with their file and line
            items = [item for item in items if kinds.title(item) not in of_operator]
        for reference in sorted({reference for reference, _, _ in named_images.references(items)}):
            yield "the image", reference
