"""Read the command line: the Build from its arguments, and the machines from its task names."""

from __future__ import annotations

import atexit
import os
import re
from collections.abc import Collection
from datetime import UTC, datetime
from pathlib import Path
from typing import cast, get_args

from nodebake.builder.clusterfile import validation
from nodebake.builder.credentials import store
from nodebake.builder.credentials.encryption import Key
from nodebake.builder.model.cluster import Node, Source
from nodebake.builder.model.history import ID_DIGITS
from nodebake.builder.site import lock_file, ownership, site_version
from nodebake.builder.site.context import Build
from nodebake.builder.site.paths import BUILD
from nodebake.builder.site.shared_cache import DOWNLOADS
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.tasks.doit_plugin.loader import Loader, argument, check_argument_names, requested_names
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.progress import for_this_terminal
from nodebake.protocol.generation import Generation

# NAME=VALUE -> description, for `doit help` and the reference
ARGUMENTS = {
    "cluster=FILE": "the cluster file. Default: the site's, or the sample in Nodebake's checkout",
    "secrets=DIR": "the secret store, if it is not next to the cluster file",
    "key=FILE": "the passphrase or the key of an encrypted secret store",
    "source=release|modules": "download the components, or build them from Go modules",
    "mirror=URL-or-DIR": "one file tree in place of all hosts: `https://HOST/PATH` becomes `MIRROR/HOST/PATH`",
    "images=DIR": "for `doit lab`: a directory with image archives to load on all nodes",
    "include=all": "for `doit update`: also include the software and key rotations that machines should have",
    "os=current|locked": "with or without Debian's updates. "
    "Default: `downloads.debianVersions` for `doit update` and `doit export` on a connected host, otherwise `locked`",
    "accept=KEY[,KEY]": "override a failed check. The check's error names the key",
    "round=0|1|2": "build artifacts for a cluster that has not finished replacing its keys",
    "since=N": "the cluster has finished generation N, so bundles can leave out its software. The history keeps N",
    "after=N-ID": "continue from this installed generation, whose history is lost",
}


def read_build(*, default: Path) -> Build:
    """Read name=value arguments and the cluster file.

    Args:
        default: The cluster file, if no argument names one.

    Raises:
        BakeErrors: If they are invalid.
    """
    check_argument_names(*(form.partition("=")[0] for form in ARGUMENTS))
    now = datetime.now(UTC)
    file = Path(argument("cluster") or default)
    key = argument("key")
    number = argument("round", one_of=["0", "1", "2"])
    since = argument("since")
    if since and not since.isdecimal():
        raise BakeError(f"cannot use since={since}: it is not a number", remedy="use the number of a generation")
    accepted = frozenset((argument("accept") or "").split(",")) - {""}
    site_version.check(file, accepted)  # first, because a newer cluster file may have keys that are unknown here
    cluster = validation.load(file, now=now)
    store_dir = Path(argument("secrets") or store.default_directory(file))
    host = BuildHost(
        build=BUILD.absolute(),
        mirror=argument("mirror"),
        hosts=cluster.download_hosts,
        source=cast(Source | None, argument("source", one_of=get_args(Source))),
        progress=for_this_terminal(cluster.acknowledged_warnings),
        choices=lock_file.beside(file),
        accepted=accepted,
    )
    atexit.register(_return_to_user, store_dir, file)
    return Build(
        cluster,
        host,
        store_dir,
        now,
        key=Key(Path(os.path.expanduser(key)) if key else None),  # noqa: PTH111 - never raises
        round=int(number) if number else None,
        after=_second_parent(),
        since=int(since) if since else None,
        debian=argument("os", one_of=["current", "locked"]),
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
    return "update" in (Loader.requested or ())


def requested_machines(build: Build, *kinds: str, needed_by: Collection[str] = ()) -> list[Node] | None:
    """Return the machines that the command line names as `doit KIND:MACHINE`; None if all may be needed.

    Args:
        needed_by: Names of tasks that need all machines.
    """
    names = requested_names(*kinds, needed_by=needed_by)
    return None if names is None else [build.cluster.node(name) for name in names]


def _return_to_user(store_dir: Path, cluster_file: Path) -> None:
    """Under sudo, give the files that root created in the user's folders to the user.

    build/lab stays as it is: it holds machines' disks.
    """
    user, group = (int(os.environ.get(name, "0")) for name in ("SUDO_UID", "SUDO_GID"))
    if os.geteuid() != 0 or user == 0:
        return
    shared_cache = [DOWNLOADS.resolve()] if DOWNLOADS.is_symlink() else []
    for top in (BUILD, store_dir, *shared_cache):
        if top.absolute().parent.stat().st_uid != user:
            continue
        for folder, folders, files in os.walk(top):
            if Path(folder) == BUILD and "lab" in folders:
                folders.remove("lab")
            for path in (Path(folder), *(Path(folder, file) for file in files)):
                if path.lstat().st_uid == 0:
                    os.chown(path, user, group, follow_symlinks=False)
    for path in (ownership.beside(cluster_file, suffix) for suffix in (".id", ".history", ".lock")):
        if path.exists() and path.lstat().st_uid == 0 and path.absolute().parent.stat().st_uid == user:
            os.chown(path, user, group, follow_symlinks=False)
