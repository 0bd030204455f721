"""Find versions of a site's files in git. Nothing is found without git, or outside a repository that git accepts."""

from __future__ import annotations

import shlex
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path


def reverted_version(file: Path) -> str | None:
    """Return the object ID of a file's newest version on this branch, if the file is back at an earlier version."""
    versions = list(dict.fromkeys(_versions([file], "HEAD").values()))
    return versions[-1] if len(versions) > 1 and object_id(file, file.parent) in versions[:-1] else None


def content(version: str, repository: Path) -> bytes:
    """Return the lines of the text file with this object ID."""
    return "\n".join(_git(repository, "cat-file", "blob", version)).encode()


def object_id(file: Path, repository: Path) -> str:
    """Return the ID that a file's content has in a repository, or ""."""
    return "".join(_git(repository, "hash-object", str(file.absolute())))


def restore_command(files: Sequence[Path], version: str) -> str | None:
    """Return the command that takes files from a commit or stash in which the first file has this object ID."""
    folder = files[0].parent
    tracked = [file for file in files if file == files[0] or _git(folder, "ls-files", str(file.absolute()))]
    for commit, blob in reversed(_versions(tracked, "--all", "--reflog", "--full-history").items()):
        if blob == version:
            names = [str(file.absolute()).removeprefix(f"{folder.absolute()}/") for file in tracked]
            # Without --overlay, git would delete the files that the commit lacks.
            return shlex.join(["git", "-C", str(folder), "restore", "--overlay", f"--source={commit[:12]}", *names])
    return None


def _versions(files: Sequence[Path], *revisions: str) -> dict[str, str]:
    """Return commit -> object ID of the first file, for the commits that changed any of the files, oldest first."""
    folder = files[0].parent
    paths = [str(file.absolute()) for file in files]
    commits = _git(folder, "rev-list", "--reverse", "--topo-order", *revisions, "--", *paths)
    names = "".join(f"{commit}:./{files[0].name}\n" for commit in commits)
    blobs = _git(folder, "cat-file", "--batch-check=%(objectname)", stdin=names) if commits else []
    return {commit: blob for commit, blob in zip(commits, blobs, strict=False) if not blob.endswith(" missing")}


def _git(folder: Path, *words: str, stdin: str = "") -> list[str]:
    if not shutil.which("git"):
        return []
    result = subprocess.run(["git", *words], cwd=folder, input=stdin, capture_output=True, text=True, check=False)
    return result.stdout.splitlines()
