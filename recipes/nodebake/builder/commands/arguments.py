"""Read the command line: the Build from its arguments, and the machines from its task names."""

import atexit
import os
import re
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Any, cast

from nodebake.builder.clusterfile import validation
from nodebake.builder.commands import sites
from nodebake.builder.credentials import store
from nodebake.builder.credentials.store_key import Key
from nodebake.builder.model.cluster import Node, Source
from nodebake.builder.model.history import ID_DIGITS
from nodebake.builder.site import lock_file, ownership, site_version, stored_files
from nodebake.builder.site.context import Build
from nodebake.builder.site.paths import BUILD
from nodebake.builder.site.shared_cache import DOWNLOADS, link_shared_cache
from nodebake.builder.sources.binaries import with_sources
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.http import known_hosts
from nodebake.builder.util import sudo
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.progress import for_this_terminal
from nodebake.protocol.updates.generation import Generation


@dataclass
class CommandLine:
    """The parsed command line. dodo.py takes no parameters, so the one instance is global.

    Attributes:
        options: The values of the options that the command line or the site's dodo.py sets, by name.
        tasks: The requested tasks, patterns or targets. dodo.py creates subtasks for these only: creating those of
            5,000 machines takes longer than building one machine.
        build: The build for dodo.py in place of the site's: during a rehearsal, or for one of several sites.
        directory: The sites if `cluster=` names a directory, after dodo.py has run.
        allows_broken_sites: Whether the command reports a site that cannot be read, and continues with the others.
        needs_all_files: Whether the command asks for the store's passphrase to look for secret files.
    """

    options: dict[str, Any] = field(default_factory=dict)
    tasks: Sequence[str] = ("*",)
    build: Build | None = None
    directory: sites.Directory | None = None
    allows_broken_sites: bool = False
    needs_all_files: bool = False

    @property
    def sites(self) -> Sequence[Build]:
        """The builds of the directory, if there is one."""
        return self.directory.builds if self.directory else ()


command_line = CommandLine()


def argument(name: str) -> str | None:
    """Return the value of an argument of table.ARGUMENTS, or None."""
    return command_line.options.get(name)


def read_build(*, default: Path) -> Build:
    """Read name=value arguments and the cluster file. For a directory, read all sites, and return the first one.

    Args:
        default: The cluster file, if no argument names one.

    Raises:
        BakeErrors: If they are invalid.
    """
    if command_line.build:
        return command_line.build
    atexit.register(_return_to_user, BUILD)  # even if the cluster file is invalid, because the build's lock is there
    path = Path(argument("cluster") or default)
    key_file = argument("key")
    key = Key(Path(os.path.expanduser(key_file)) if key_file else None)  # noqa: PTH111 - never raises
    read_site = partial(_read_site, key)  # all sites share the key, because a pipe can be read only once
    if not path.is_dir():
        return read_site(path)
    allows_broken = command_line.allows_broken_sites
    command_line.directory = sites.read(path, read_site, command_line.options, allows_broken=allows_broken)
    return command_line.directory.builds[0]


def _read_site(key: Key, file: Path) -> Build:
    now = datetime.now(UTC)
    number = argument("round")
    receipts = argument("receipts")
    since = argument("since")
    if since and not since.isdecimal():
        raise BakeError(f"cannot use since={since}: it is not a number", remedy="use the number of a generation")
    accepted = frozenset((argument("accept") or "").split(",")) - {""}
    site_version.check(file, accepted)  # first, because a newer cluster file may have keys that are unknown here
    store_dir = Path(argument("secrets") or store.default_directory(file))
    stored = stored_files.Source(file, store_dir, key, accepted, may_ask=command_line.needs_all_files)
    cluster = validation.load(file, now=now, stored=stored)
    link_shared_cache()
    host = BuildHost(
        build=BUILD.absolute(),
        mirror=argument("mirror"),
        hosts=cluster.download_hosts,
        named_hosts=known_hosts.named_in(cluster),
        source=cast(Source | None, argument("source")),
        progress=for_this_terminal(cluster.acknowledged_warnings),
        choices=lock_file.of(cluster) if cluster.base_file else lock_file.beside(file),
        site=cluster.name if cluster.base_file else "",
        accepted=accepted,
    )
    with suppress(BakeError):  # only the commands that need the lock file report a damaged one
        cluster = with_sources(cluster, host)
    site_files = [store_dir, ownership.beside(file, ".id"), ownership.beside(file, ".history"), host.choices.path]
    atexit.register(_return_to_user, DOWNLOADS.resolve(), *site_files)
    return Build(
        cluster,
        host,
        store_dir,
        now,
        key=stored.key,
        round=int(number) if number else None,
        after=_second_parent(),
        since=int(since) if since else None,
        receipts=Path(receipts) if receipts else None,
        debian=argument("os"),
    )


def _second_parent() -> Generation | None:
    if (after := argument("after")) is None:
        return None
    if match := re.fullmatch(rf"([0-9]{{1,9}})-([0-9a-f]{{{ID_DIGITS}}})", after):
        return Generation(int(match[1]), match[2])
    raise BakeError(
        f"cannot use after={after}: it is not the number and the ID of a generation",
        remedy="copy the argument from the cluster's refusal, such as after=7-0a1b2c3d4e5f",
    )


def is_update() -> bool:
    """Return whether the command line asks for an update bundle."""
    return any(fnmatchcase("update", task) for task in command_line.tasks)


def requested_machines(build: Build, *kinds: str, needed_by: Collection[str] = ()) -> list[Node] | None:
    """Return the machines that the command line names as `doit KIND:MACHINE`; None if all may be needed.

    Args:
        needed_by: Names of tasks that need all machines.
    """
    if any("*" in task or "/" in task or task in (*kinds, *needed_by) for task in command_line.tasks):
        return None
    parts = (task.partition(":") for task in command_line.tasks)
    names = dict.fromkeys(name for kind, _, name in parts if kind in kinds)
    return [build.cluster.node(name) for name in names]


def _return_to_user(*tops: Path) -> None:
    """Under sudo, give these files and directories to the user, if root has created them in the user's folders.

    The folders in build/lab/runs stay as they are: they hold machines' disks.
    """
    for top in tops:
        if not (top.exists() and (user := sudo.owner_for(top))):
            continue
        paths = [top]
        for folder, folders, files in os.walk(top):
            if Path(folder).is_relative_to(BUILD / "lab"):
                folders[:] = {"runs"}.intersection(folders)
            paths += [Path(folder, name) for name in (*folders, *files)]
        for path in paths:
            with suppress(FileNotFoundError):  # a running lab replaces its files
                if path.lstat().st_uid == 0:
                    sudo.give(path, user)
