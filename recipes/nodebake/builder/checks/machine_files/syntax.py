"""Check files without the machines' programs: the syntax of TOML, JSON, YAML and shell, and what units start."""

import json
import re
import tomllib
from collections.abc import Iterator, Mapping
from typing import Final

import yaml

from nodebake.builder.checks import shell
from nodebake.builder.checks.machine_files.objection import Objection
from nodebake.builder.model.files import File
from nodebake.builder.util import machine_content
from nodebake.builder.util.warning_kinds import Kind

# Elsewhere, a file with such a name may be a template, or in a dialect with comments.
_TOML: Final = re.compile(r"/etc/.*\.toml")
_JSON: Final = re.compile(r"/(etc/(cdi|containers|docker)|var/lib/kubelet/seccomp)/.*\.json|/etc/cni/.*\.conf(list)?")
_YAML: Final = re.compile(r"/etc/(cdi|kubernetes)/.*\.ya?ml")
_UNIT: Final = re.compile(r"/(etc|usr/lib|usr/local/lib)/systemd/system/.*")
_COMMAND: Final = re.compile(rb"""\s*Exec\w+\s*=\s*["']?[-@:+!|]*["']?([\w/.@:+-]+)""")
_SEARCH_PATH: Final = ("", "/usr/local/sbin/", "/usr/local/bin/")


def of_data(path: str, data: bytes) -> Iterator[Objection]:
    """Yield the first syntax error of a TOML, JSON or YAML file."""
    try:
        if _TOML.fullmatch(path):
            tomllib.loads(data.decode())
        elif _JSON.fullmatch(path):
            json.loads(data.decode())
        elif _YAML.fullmatch(path):
            list(yaml.parse(data, Loader=yaml.SafeLoader))
    except tomllib.TOMLDecodeError as error:
        reason, _, place = str(error).rpartition(" (at ")
        line = int(number[1]) if (number := re.match(r"line (\d+)", place)) else len(data.splitlines())
        yield Objection(path, line, f"cannot parse this TOML file: {reason}")
    except json.JSONDecodeError as error:
        yield Objection(path, error.lineno, f"cannot parse this JSON file: {error.msg}")
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        yield Objection(path, mark.line + 1 if mark else None, f"cannot parse this YAML file: {error.problem}")
    except UnicodeDecodeError, yaml.YAMLError:
        yield Objection(path, None, "cannot parse this file: it is not UTF-8 text", "Save the file as UTF-8.")
    except RecursionError, ValueError:
        yield Objection(path, None, "cannot parse this file: a value is too deeply nested or too long")


def of_script(path: str, data: bytes) -> Iterator[Objection]:
    """Yield the first syntax error of a shell script. It is no error, because a shell stops reading at `exit`."""
    if machine_content.is_shell_script(data) or re.fullmatch(r"/etc/profile\.d/.*\.sh", path):
        try:
            shell.commands(data.decode(errors="replace"))
        except shell.InvalidScript as error:
            place = re.match(r"\D*(\d+):\d+: ", str(error))
            problem = f"cannot parse this shell script: {str(error)[place.end() if place else 0 :]}"
            yield Objection(path, int(place[1]) if place else None, problem, warning=Kind.FAULTY_LINE)


def of_started_files(files: Mapping[str, File]) -> Iterator[Objection]:
    """Yield an error for each of a machine's files that one of its units starts, and that cannot start."""
    for unit in filter(_UNIT.fullmatch, files):
        for command in filter(None, map(_COMMAND.match, (files[unit].data or b"").splitlines())):
            paths = (f"{folder}{command[1].decode()}" for folder in _SEARCH_PATH)
            file = next((files[path] for path in paths if path in files), None)
            if file is None or file.data is None:
                continue
            problem = f"{unit.rpartition('/system/')[2]} cannot start {file.path}"
            if not machine_content.is_program(file.data):
                remedy = "Add a first line such as #!/bin/sh."
                yield Objection(file.path, 1, f"{problem}: the file does not begin with #!", remedy)
            elif not file.mode & 0o100:
                remedy = 'Remove permissions from its entry, or write "0755".'
                yield Objection(file.path, None, f'{problem}: its permissions are "{file.mode:04o}"', remedy)
