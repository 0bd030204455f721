"""Implement `doit new`: write a cluster file, and the other files that a site needs."""

import json
import os
import re
import shlex
import shutil
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import UTC, datetime
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Any

from jinja2 import Environment, FileSystemLoader, StrictUndefined

from nodebake.builder.clusterfile import fields, free_ranges, schema, ssh_keys, validation
from nodebake.builder.clusterfile.fields import Malformed
from nodebake.builder.util import atomic, portable_yaml, text_files
from nodebake.builder.util.errors import BakeError, BakeErrors, Location, os_errors, printable, single_errors

TEMPLATES = Path(__file__).with_name("site_files")
IGNORED = ("/build/", "/.venv/", "__pycache__/")  # lines of .gitignore; the secret store has its own
MAX_WORKERS = 240  # with the control planes, they fit into a pod network of the size /16


def _count(lowest: int, highest: int) -> Callable[[str], int]:
    def parse(text: str) -> int:
        if not re.fullmatch("[0-9]{1,9}", text) or not lowest <= int(text) <= highest:
            raise Malformed(f'"{text}" is not a number from {lowest} to {highest}', "Enter a number in that range.")
        return int(text)

    return parse


def _subnet(text: str) -> IPv4Network:
    subnet = fields.subnet(text)
    if subnet.prefixlen > 30:
        raise Malformed(f"{subnet} has no room for machines", "Write the whole network, like 192.168.10.0/24.")
    return subnet


def _addresses(text: str) -> list[IPv4Address]:
    return [fields.address(word.strip()) for word in text.split(",")]


def _ssh_keys(text: str) -> list[str]:
    """Read the keys of a .pub file or of an authorized_keys file."""
    try:
        return ssh_keys.read(Path(os.path.expanduser(text)))  # noqa: PTH111 - never raises
    except BakeError as error:
        line = error.where.line if isinstance(error.where, Location) else None
        raise Malformed(f"line {line}: {error.problem}" if line else error.problem, error.remedy or "") from None


@dataclass(frozen=True)
class Setting:
    """A value that `doit new` takes as NAME=VALUE, or asks for.

    Attributes:
        placeholder: The word for the value in the help.
        parse: Converts the operator's text, or raises Malformed.
        default: The text if the operator gives none. Empty: the cluster file lacks the setting. None: it is required.
    """

    name: str
    placeholder: str
    description: str
    parse: Callable[[str], Any]
    default: str | None = ""

    @property
    def help(self) -> str:
        return f"{self.description}. Default: {self.default}" if self.default else self.description


SETTINGS = (
    Setting("name", "NAME", "cluster name, usually the directory name", fields.cluster_name),
    Setting("subnet", "CIDR", "machine network, like 192.168.10.0/24", _subnet, None),
    Setting("interface", "NAME", "network interface, like eno1, if several have a link", fields.interface_name),
    Setting("gateway", "ADDRESS", "default gateway", fields.address),
    Setting("ntp", "ADDRESS,...", "time server addresses", _addresses),
    Setting("controlPlanes", "N", "number of control planes", _count(1, validation.MAX_ETCD), "3"),
    Setting("workers", "N", "number of workers", _count(0, MAX_WORKERS), "3"),
    Setting("sshKey", "FILE", "file with your public SSH key, to log in to the machines", _ssh_keys),
)


def create_site(folder: Path, arguments: Mapping[str, str]) -> str:
    """Write the files of a site, or none of them. Return a text that says what was written, and what to do next.

    Args:
        folder: It is created if it is missing. It may contain other files, and an existing .gitignore is extended.
        arguments: Name of a setting -> text. If a required one is missing, a terminal is asked for all missing ones.

    Raises:
        BakeError: If a value is missing or invalid, or if a file exists or cannot be written.
    """
    with os_errors("cannot create a site directory", where=folder, remedy="choose another directory"):
        _refuse_existing(folder, ["dodo.py", "doit.cfg"])  # before the operator answers any question
        values = _values(folder, arguments)
        files = _render(values)
        _refuse_existing(folder, list(files))
        _write(folder, files | _gitignore(folder))
    return _next_steps(folder, f"{values['name']}.yaml")


def _refuse_existing(folder: Path, names: Sequence[str]) -> None:
    for path in (folder / name for name in names):
        if os.path.lexists(path):
            raise BakeError(
                "cannot create a site directory: this file already exists",
                where=path,
                remedy="choose another directory, or move the file away",
            )


def _values(folder: Path, arguments: Mapping[str, str]) -> dict[str, Any]:
    """Return the parsed value of each setting; None for an optional setting without a value."""
    defaults = {setting.name: setting.default for setting in SETTINGS} | {"name": folder.resolve().name}
    missing = [setting for setting in SETTINGS if setting.default is None and setting.name not in arguments]
    if missing and not sys.stdin.isatty():
        words = " ".join(f"{setting.name}={setting.placeholder}" for setting in missing)
        raise BakeError(
            "cannot create a site directory: arguments are missing, and there is no terminal to ask for them",
            remedy=f"add {words}. doit help new shows all arguments",
        )
    to_ask = [setting for setting in SETTINGS if missing and setting.name not in arguments]
    values = {}
    errors = []
    for setting in (setting for setting in SETTINGS if setting not in to_ask):
        text = arguments.get(setting.name, defaults[setting.name])
        try:
            values[setting.name] = setting.parse(text) if text else None
        except Malformed as error:
            remedy = error.remedy if setting.name in arguments else f"Add {setting.name}={setting.placeholder}."
            errors.append(BakeError(f"cannot use {setting.name}={text}: {error.problem}", remedy=remedy))
    if errors:
        raise BakeErrors(errors)
    return values | {setting.name: _ask(setting, defaults[setting.name]) for setting in to_ask}


def _ask(setting: Setting, default: str | None) -> Any:
    """Ask until the answer is valid. An empty answer takes the default."""
    hint = "" if default is None else f" [{default or 'none'}]"
    while True:
        try:
            text = input(f"{setting.description[0].upper()}{setting.description[1:]}{hint}: ").strip() or default
            if text is not None:
                return setting.parse(text) if text else None
        except EOFError:
            raise BakeError(
                "cannot create a site directory: unexpected end of input", remedy="run doit new again"
            ) from None
        except Malformed as error:
            print(printable(f"  {error.problem}. {error.remedy}"))


def _render(values: Mapping[str, Any]) -> dict[str, str]:
    """Return file name -> content. Raises BakeErrors if the cluster file would be invalid."""
    subnet = values["subnet"]
    first_control_plane, first_worker = _first_addresses(
        subnet, values["gateway"], values["controlPlanes"], values["workers"]
    )
    defaults = schema.Networking.model_validate({})
    used = [subnet, *(values["ntp"] or ())]
    pod_subnet = free_ranges.choose(defaults.pod_subnet, used)
    context = {
        **values,
        "first_control_plane": first_control_plane,
        "first_worker": first_worker,
        "pod_subnet": pod_subnet,
        "service_subnet": free_ranges.choose(defaults.service_subnet, [*used, pod_subnet]),
    }
    environment = Environment(  # noqa: S701 - the output is not HTML
        loader=FileSystemLoader(TEMPLATES), undefined=StrictUndefined, trim_blocks=True, keep_trailing_newline=True
    )
    environment.filters["scalar"] = _scalar
    files = {name: environment.get_template(f"{name}.j2").render(context) for name in ("dodo.py", "doit.cfg")}
    cluster_file = environment.get_template("cluster.yaml.j2").render(context)
    _validate(cluster_file)
    return {f"{values['name']}.yaml": cluster_file, **files}


def _first_addresses(
    subnet: IPv4Network, gateway: IPv4Address | None, control_planes: int, workers: int
) -> tuple[IPv4Address, IPv4Address]:
    """Return the addresses of control-1 and worker-1: the 11th and 21st of the network, or lower ones if necessary."""
    for control_plane, worker in ((11, 21), (2, 2 + control_planes), (1, 1 + control_planes)):
        offsets = [*range(control_plane, control_plane + control_planes), *range(worker, worker + workers)]
        if max(offsets) < subnet.num_addresses - 1 and gateway not in [subnet[offset] for offset in offsets]:
            return subnet[0] + control_plane, subnet[0] + worker
    raise BakeError(
        f"cannot create a site directory: {subnet} has no room for {control_planes + workers} machines in a row",
        remedy="choose a larger network, or start with fewer machines and add the others to the cluster file",
    )


def _scalar(text: str) -> str:
    """Return a text as a YAML scalar, in quotes unless it is a plain word."""
    is_plain = re.fullmatch(r"[a-z][a-z0-9-]*", text) and portable_yaml.is_text(text)
    return text if is_plain else json.dumps(text, ensure_ascii=False)


def _validate(cluster_file: str) -> None:
    """Check the rules between the settings, such as that the gateway is in the machines' network."""
    with tempfile.NamedTemporaryFile("w", encoding="utf-8", suffix=".yaml") as file:
        file.write(cluster_file)
        file.flush()
        try:
            validation.load(Path(file.name), now=datetime.now(UTC))
        except BakeError as error:  # its place is in a file that the operator never sees
            causes = single_errors(error)
            errors = [
                BakeError(f"cannot create a site directory: {cause.problem}", remedy=cause.remedy) for cause in causes
            ]
            raise BakeErrors(errors) from error


def _gitignore(folder: Path) -> dict[str, str]:
    """Return .gitignore with the lines that it has now, and with those that it lacks."""
    path = folder / ".gitignore"
    lines = text_files.read(path, "the file").splitlines() if path.exists() else []
    lines += [line for line in IGNORED if line not in lines]
    return {path.name: "".join(f"{line}\n" for line in lines)}


def _write(folder: Path, files: Mapping[str, str]) -> None:
    with ExitStack() as stack:  # the files get their names only when all of them are written
        for name, text in files.items():
            out = stack.enter_context(atomic.atomic_write(folder / name, mode=0o644))
            out.write(text.encode("utf-8", "surrogateescape"))
            out.flush()


def _next_steps(folder: Path, cluster_file: str) -> str:
    steps = [f"Check {cluster_file}, especially the machines' addresses.", f"Build the machines: {_doit_in(folder)}"]
    if folder.resolve() != Path.cwd():
        steps.insert(0, f"cd {shlex.quote(str(folder))}")
    lines = [
        f"Wrote {cluster_file}, dodo.py, doit.cfg and .gitignore to {folder.resolve()}. You can commit them.",
        "",
        "Next:",
        *(f"  {number}. {step}" for number, step in enumerate(steps, 1)),
    ]
    return "\n".join(lines)


def _doit_in(folder: Path) -> str:
    """Return the shortest command that starts this installation's doit in a folder."""
    program = Path(sys.executable).with_name("doit")
    if shutil.which("doit") == str(program) or not program.exists():
        return "doit"
    is_inside = program.is_relative_to(folder.resolve())
    return shlex.quote(str(program.relative_to(folder.resolve()) if is_inside else program))
