"""Let Debian's systemd, udev, sudo and sshd check their files. They start no service."""

import glob
import re
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from nodebake.builder.checks.machine_files.objection import Objection
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.files import File
from nodebake.builder.model.machine import UNIT_FOLDER, unit_file_names
from nodebake.builder.sources.debian import packages
from nodebake.builder.sources.debian.tools import Tools
from nodebake.builder.sources.golang import native_arch
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.warning_kinds import Kind

_TYPES: Final = "automount|mount|path|service|slice|socket|swap|target|timer"
_UNIT: Final = re.compile(rf"{UNIT_FOLDER}/(?P<name>([^/]+\.)?({_TYPES}))(\.d/[^/]+\.conf)?")
_IGNORED: Final = re.compile(r"(?i)ignoring|invalid|neither|failed|unknown|unbalanced")  # other lines are advice
_KEPT: Final = "Ignoring unknown escape sequences"  # systemd passes the backslash on, and runs the command
_SSHD_ADVICE: Final = re.compile("(?i)deprecated|unsupported option")


class _Checker(NamedTuple):
    """A program that checks one file, and fails if the file has a mistake.

    Attributes:
        name: The program that reads the file on the machines.
        paths: The pattern of these files.
        command: The file's path is appended. {root} stands for the temporary directory.
        warning: None if a mistake makes the program fail on the machines, and does not only skip a line.
    """

    name: str
    paths: str
    command: str
    warning: Kind | None


_CHECKERS: Final = (
    _Checker("sshd", r"/etc/ssh/sshd_config(\.d/[^/]+\.conf)?", "usr/sbin/sshd -G -f", None),
    _Checker("sudo", r"/etc/sudoers\.d/[^/.]+", "usr/sbin/visudo --check --file", None),
    _Checker(
        "udev",
        r"/etc/udev/rules\.d/[^/]+\.rules",
        "usr/bin/udevadm verify --resolve-names=never --no-style",
        Kind.FAULTY_LINE,
    ),
    _Checker(
        "systemd-tmpfiles",
        r"/etc/tmpfiles\.d/[^/]+\.conf",
        "usr/bin/systemd-tmpfiles --root={root} --dry-run --clean --graceful",
        Kind.FAULTY_LINE,
    ),
    _Checker(
        "systemd-sysusers", r"/etc/sysusers\.d/[^/]+\.conf", "usr/bin/systemd-sysusers --root={root} --dry-run", None
    ),
)


def request(cluster: Cluster) -> packages.Request:
    """Return the packages that objections() runs."""
    names = ["openssh-server", "sudo", "systemd", "udev"]
    return packages.Request.of(names, "whole", native_arch() or cluster.nodes[0].arch)


def can_check(path: str) -> bool:
    """Return whether one of the programs reads the file at this path."""
    return bool(_UNIT.fullmatch(path)) or any(re.fullmatch(checker.paths, path) for checker in _CHECKERS)


def objections(tools: Tools, files: Mapping[str, File], checked: Collection[str], root: Path) -> Iterator[Objection]:
    """Yield the mistakes in some of a machine's files.

    Args:
        files: Path -> file, for the whole machine. A drop-in is checked together with its unit.
        checked: The paths of the files to check.
        root: An empty directory.

    Raises:
        BakeError: A program does not work on this host.
    """
    for path in filter(can_check, files):
        _write(root, path, files[path].data or b"")
    for path in sorted(checked):
        if unit := _UNIT.fullmatch(path):
            yield from _of_unit(tools, unit["name"], path, files, root)
        for checker in _CHECKERS:
            if re.fullmatch(checker.paths, path):
                yield from _of_file(tools, checker, path, root)


def _of_file(tools: Tools, checker: _Checker, path: str, root: Path) -> Iterator[Objection]:
    program, *options = (word.format(root=root) for word in checker.command.split())
    status, output = _call(tools, program, *options, f"{root}{path}")
    if status == 0:
        return
    messages = [(line, text) for line, text in _messages(output, root, path) if not _SSHD_ADVICE.match(text)]
    if not messages and checker.name == "sshd" and not _drop_ins_pass_together(tools, program, options, path, root):
        yield Objection(path, None, f"sshd rejects this file: {output.strip().replace(str(root), '')}")
    for line, text in messages:
        yield Objection(path, line, f"{checker.name} rejects this line: {text}", warning=checker.warning)


def _drop_ins_pass_together(tools: Tools, sshd: str, options: list[str], path: str, root: Path) -> bool:
    """Return whether sshd accepts a drop-in with the others, which may have a setting that the drop-in needs."""
    folder = path.rpartition("/")[0]
    if not folder.endswith(".d"):
        return False
    _write(root, "sshd_config", f'Include "{glob.escape(str(root))}{folder}/*.conf"\n'.encode())
    status, _ = _call(tools, sshd, *options, str(root / "sshd_config"))
    return status == 0


def _of_unit(tools: Tools, written: str, path: str, files: Collection[str], root: Path) -> Iterator[Objection]:
    # Templates and the directories for several units, such as service.d, need the name of one unit.
    name = re.sub(r"(?<=[@-])(?=\.\w+$)", "example", written) if "." in written else f"example.{written}"
    is_complete = any(f"{UNIT_FOLDER}/{file}" in files for file in unit_file_names(name))
    if not is_complete:  # a unit of the operating system
        _write(root, f"{UNIT_FOLDER}/{name}", b"[Unit]\n")
    options = (f"--root={root}", "--man=no", "--generators=no", "--recursive-errors=no")
    _, output = _call(tools, "usr/bin/systemd-analyze", "verify", *options, "--", name)
    messages = [
        (line, text)
        for line, text in _messages(output, root, path)
        if _IGNORED.search(text) and not text.startswith(_KEPT)
    ]
    refusal = re.search(rf"(?m)^{re.escape(name)}: (.*?)\.? Refusing|failed to load properly|has fatal error", output)
    if refusal and is_complete and (messages or refusal[1]):
        line, text = messages[0] if messages else (None, "")
        reasons = ". ".join(filter(None, [text, refusal[1]]))
        yield Objection(path, line, f"systemd cannot load {written}: {reasons}")
        return
    for line, text in messages:
        yield Objection(path, line, f"systemd rejects this line: {text}", warning=Kind.FAULTY_LINE)


def _call(tools: Tools, program: str, *arguments: str) -> tuple[int, str]:
    """Return the exit status and the messages of a program."""
    result = tools.call(program, *arguments, SYSTEMD_OFFLINE="1", SYSTEMD_LOG_TARGET="console")
    if result.returncode < 0 or result.returncode == 127:  # a signal, or the loader's status
        problem = f"cannot run {Path(program).name}: {result.stderr.strip()[-500:] or result.returncode}"
        raise BakeError(problem, remedy=f"check that this host can run programs in {tools.folder.parent}")
    return result.returncode, result.stderr


def _messages(output: str, root: Path, path: str) -> list[tuple[int, str]]:
    """Return line and text of each message about a file."""
    pattern = rf"(?m)^{re.escape(f'{root}{path}')}(?::|:? line )(\d+)(?::\d+)?:? (?!style:)(.*?)\.?\s*$"
    return [(int(line), text.replace(str(root), "")) for line, text in re.findall(pattern, output)]


def _write(root: Path, path: str, data: bytes) -> None:
    file = root / path.lstrip("/")
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(data)
