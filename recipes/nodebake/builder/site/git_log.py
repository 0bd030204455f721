"""Find versions of a site's files in git. Nothing is found without git, or outside a repository that git accepts."""

import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

from nodebake.builder.util.errors import BakeError

# A repository's configuration can name commands, and a rehearsal runs as root. With these settings, only object_id()
# may run such a command: a filter.
_GIT = ("env", "GIT_ALLOW_PROTOCOL=none", "git", "-c", "core.fsmonitor=false")
_FATAL = 128  # git's exit code
_LINK = b"120000"  # the mode of a symbolic link


def reverted_version(file: Path) -> str | None:
    """Return the object ID of a file's newest version on this branch, if the file is back at an earlier version."""
    blobs = list(dict.fromkeys(versions([file], "HEAD").values()))
    return blobs[-1] if len(blobs) > 1 and object_id(file, file.parent) in blobs[:-1] else None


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
    for commit, blob in reversed(versions(tracked, "--all", "--reflog", "--full-history").items()):
        if blob == version:
            names = [str(file.absolute()).removeprefix(f"{folder.absolute()}/") for file in tracked]
            # Without --overlay, git would delete the files that the commit lacks.
            return shlex.join(["git", "-C", str(folder), "restore", "--overlay", f"--source={commit[:12]}", *names])
    return None


def resolve(revision: str, folder: Path) -> str:
    """Return the ID of a revision's commit, or ""."""
    return "".join(_git(folder, "rev-parse", "--verify", "--quiet", "--end-of-options", f"{revision}^{{commit}}"))


def refusal(folder: Path) -> str:
    """Return why git refuses the repository of a directory, such as its owner. Return "" if there is no repository."""
    command = ["env", "LC_ALL=C", *_GIT, "rev-parse", "--git-dir"]
    result = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    is_refused = result.returncode == _FATAL and "not a git repository (or any" not in result.stderr
    return " ".join(result.stderr.removeprefix("fatal: ").split()) if is_refused else ""


def is_cut_off(commit: str, folder: Path) -> bool:
    """Return whether a commit begins a shallow clone. Such a commit seems to have added every file."""
    return _git(folder, "rev-parse", "--is-shallow-repository") == ["true"] and not resolve(f"{commit}^", folder)


def export(commit: str, folder: Path, target: Path) -> Path:
    """Write the files of a commit to a new directory, without submodules. Return the counterpart of `folder` there.

    Unlike `git archive` and `git checkout`, this runs no filter and no hook.

    Raises:
        BakeError: The repository is incomplete, or the commit has a path that could leave the directory.
    """
    try:
        listing = subprocess.check_output([*_GIT, "ls-tree", "-rz", "--full-tree", commit], cwd=folder)
        entries = re.findall(rb"(\d+) blob (\w+)\t([^\0]+)\0", listing)
        files = [(mode, blob.decode(), target / os.fsdecode(name)) for mode, blob, name in entries]
        for _, _, path in files:  # all directories come first, so that no link can take the place of one
            if ".." in path.relative_to(target).parts:
                raise ValueError(f"{path} leaves the directory")
            path.parent.mkdir(parents=True, exist_ok=True)
        for mode, blob, path in files:
            with path.open("xb") as file:
                subprocess.check_call([*_GIT, "cat-file", "blob", blob], cwd=folder, stdout=file)
            path.chmod(int(mode, 8) & 0o755 or 0o644)
            if mode == _LINK:
                destination = os.fsdecode(path.read_bytes())
                path.unlink()
                path.symlink_to(destination)
    except (OSError, ValueError, subprocess.CalledProcessError) as error:
        raise BakeError(f"cannot read the commit {commit[:12]}: {error}", where=folder) from error
    return target / "".join(_git(folder, "rev-parse", "--show-prefix"))


def versions(files: Sequence[Path], *revisions: str) -> dict[str, str]:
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
    result = subprocess.run([*_GIT, *words], cwd=folder, input=stdin, capture_output=True, text=True, check=False)
    return result.stdout.splitlines()
