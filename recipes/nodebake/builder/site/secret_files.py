"""Keep the operator's keys and passwords out of git and out of images."""

import os
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Iterable
from functools import cache
from pathlib import Path

from nodebake.builder.credentials.encryption import ENCRYPTED
from nodebake.builder.model.site_files import NamedFile, StoredPath
from nodebake.builder.site import tracked_keys, written_secrets
from nodebake.builder.site.context import Build
from nodebake.builder.util import samples
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning

_IGNORED = 0  # exit codes of `git check-ignore`
_NOT_IGNORED = 1
_NO_REPOSITORY = 128  # also for a file outside the repository, or in a submodule


def warnings(build: Build, *, may_download: bool = False) -> list[BakeWarning]:
    """Return a warning for each secret file that git tracks or does not ignore.

    Args:
        may_download: See written_secrets.in_values().
    """
    # A rehearsal is root, and git runs commands from the repository's configuration.
    if build.scratch:
        return []
    in_charts = written_secrets.in_charts(build)
    in_values = written_secrets.in_values(build, may_download=may_download)
    manifests = written_secrets.in_manifests(build) | in_values | in_charts
    files = _secret_files(build) | manifests
    # Whoever has acknowledged all password files has not accepted a leak of these.
    own_kinds = dict.fromkeys(manifests, Kind.SECRET_MANIFEST_IN_GIT)
    own_kinds[build.site_key.path()] = Kind.CLUSTER_KEYS_IN_GIT
    if not shutil.which("git"):
        return _without_git(build, files, own_kinds)
    tracked = _tracked_files(build.cluster.file.resolve().parent)
    found = list(tracked_keys.warnings(build, tracked - {str(path.resolve()) for path in files}))
    codes = _check_ignore((path.resolve() for path in files if path.is_file()), build)
    for path, content in files.items():
        if str(path.resolve()) in tracked:
            problem = f"git tracks {path}, which contains {content}. If it was committed, replace the secret"
            remedy = "Remove the file from the repository with `git rm --cached`, add it to .gitignore"
        elif codes.get(path.resolve()) == _NOT_IGNORED:
            problem = f"git does not ignore {path}, which contains {content}, so the next commit would publish it"
            remedy = "Add the file to .gitignore"
        else:
            continue
        if path in in_charts:
            remedy = "Move the secret from the chart to a valuesFile that git ignores"
        text = f"{problem}. {remedy}"
        found.append(BakeWarning(own_kinds.get(path, Kind.SECRET_IN_GIT), text, path.name))
    return found + _ignored_in_charts(build, in_charts) + _ignored_store(build) + _refused_repository(build)


def _ignored_in_charts(build: Build, files: dict[Path, str]) -> list[BakeWarning]:
    """Return a warning for each secret that a clone's copy of a chart would lack."""
    folders = {chart.file for chart in build.cluster.helm_charts}
    found = []
    for path, content in files.items():
        is_chart_in_git = any(would_be_committed(top / "Chart.yaml", build) for top in path.parents if top in folders)
        if is_chart_in_git and _is_ignored(path.resolve(), build):
            text = (
                f"git ignores {path}, which contains {content}, so a Git clone would build the chart without it. "
                "Move the secret to a valuesFile or to extraObjects, whose files the secret store keeps"
            )
            found.append(BakeWarning(Kind.SECRET_NOT_STORED, text, path.name))
    return found


@cache
def missing_in_clones(build: Build, stored: frozenset[str]) -> list[NamedFile]:
    """Return the uses of the files that git ignores, and of the secret files outside the repository.

    Args:
        stored: The names of the files that the store has. Only a commit ends that, because hosts differ in their rules.
    """
    cluster = build.cluster
    files = [file for file in dict.fromkeys(cluster.named_files) if is_readable(file.path)]
    if not files:
        return []
    tracked = _tracked_files(cluster.file.resolve().parent) if shutil.which("git") else set()
    is_in_git = would_be_committed(cluster.file.resolve(), build)
    secrets = {*_secret_files(build), *written_secrets.in_manifests(build)}
    # The search can miss a secret with an unusual key.
    values = {path for chart in cluster.helm_charts for path in chart.values_files}
    secrets |= values if is_in_git else set(written_secrets.in_values(build, may_download=False))
    codes = _check_ignore((file.path.resolve() for file in files), build)

    def is_missing(file: NamedFile) -> bool:
        if str(file.path.resolve()) in tracked and not isinstance(file.path, StoredPath):
            return False
        if file.name in stored:
            return True
        code = codes[file.path.resolve()]
        return code != _NOT_IGNORED if file.path in secrets else code == _IGNORED and is_in_git

    return list(filter(is_missing, files))


def is_readable(path: Path) -> bool:
    """Return False for a pipe, and for a missing file that the store does not have for this setting."""
    return isinstance(path, StoredPath) or (path.is_file() and os.access(path, os.R_OK))


def _without_git(build: Build, files: dict[Path, str], own_kinds: dict[Path, Kind]) -> list[BakeWarning]:
    """Return a warning for each secret file in the site, which somebody will commit later or from another computer."""
    site = build.cluster.file.resolve().parent
    top = next((folder for folder in (site, *site.parents) if (folder / ".git").exists()), site)
    found = []
    for path, content in files.items():
        if path.is_file() and path.resolve().is_relative_to(top):
            text = f"cannot check that git ignores {path}, which contains {content}. Install git"
            found.append(BakeWarning(own_kinds.get(path, Kind.SECRET_IN_GIT), text, path.name))
    return found


def _refused_repository(build: Build) -> list[BakeWarning]:
    """Return a warning if git refuses another user's repository, which then seems to track no file."""
    if b"safe.directory" not in _git(build.cluster.file.resolve().parent, "rev-parse").stderr:  # in any language
        return []
    text = (
        "cannot check whether git tracks a secret: the repository belongs to another user. Build as that user. "
        "If you trust that user, you can instead run the command that `git status` prints"
    )
    return [BakeWarning(Kind.SKIPPED_CHECK, text, "git")]


def ignores_store(build: Build) -> bool:
    """Return whether a rule of git keeps the encrypted store out of the site's repository."""
    file = (build.store_dir / ENCRYPTED).resolve()
    if not (build.has_store_in_site and file.exists()):
        return False
    return _is_ignored(file, build)


def _ignored_store(build: Build) -> list[BakeWarning]:
    """Return a warning if git ignores the encrypted store, except that of an unmodified sample.

    If git also ignores the cluster file and the ID, the site is not a part of the repository.
    """
    if not ignores_store(build) or samples.is_unmodified(build.cluster.file):
        return []
    if not any(would_be_committed(path.resolve(), build) for path in (build.cluster.file, build.ownership.id_path)):
        return []
    text = (
        f"git ignores {build.store_dir}, so the repository lacks the cluster's keys. Remove the rule that "
        f"`git check-ignore -v {shlex.quote(str(build.store_dir))}` shows. The store's own .gitignore admits only "
        "encrypted keys"
    )
    if samples.is_among_samples(build.cluster.file):
        text += ". This sample was edited: for a new cluster of your own, run `doit new NAME` instead"
    return [BakeWarning(Kind.STORE_NOT_IN_GIT, text)]


def check_image_folders(build: Build) -> None:
    """Raise BakeError if a directory in `images` contains secrets, which bundles and pods would then reveal."""
    cluster = build.cluster
    secrets = {build.store_dir: "the secret store", build.host.build: "the build directory", **_secret_files(build)}
    if cluster.image_folders:
        secrets |= written_secrets.in_manifests(build) | written_secrets.in_values(build, may_download=False)
    for source, folder in cluster.image_folders:
        for path, content in secrets.items():
            if Path(os.path.realpath(path)).is_relative_to(folder.path.resolve()):
                raise BakeError(
                    f"cannot pack {folder.path}: it contains {content} ({path})",
                    where=cluster.origin_of(source).where,
                    remedy="move the image's files into a directory of their own",
                )


def _secret_files(build: Build) -> dict[Path, str]:
    """Return path -> description of the content."""
    files: dict[Path | None, str] = {file.path: file.secret for file in build.cluster.named_files if file.secret}
    files[build.site_key.path()] = "the site key"
    files[build.key.file] = "the key of the secret store"
    return {path: content for path, content in files.items() if path}


def _tracked_files(folder: Path) -> set[str]:
    """Return the files in the index of the repository that contains a directory. Return none outside a repository."""
    up = os.fsdecode(_git(folder, "rev-parse", "--show-cdup").stdout).strip()
    top = (folder / up).resolve()
    prefix = f"{top}/".replace("//", "/")  # the repository may be at the root
    return {prefix + name for name in os.fsdecode(_git(top, "ls-files", "-z").stdout).split("\0") if name}


def would_be_committed(file: Path, build: Build) -> bool:
    """Return whether `git add` would take a file, which need not exist. The path must have its links resolved."""
    return _check_ignore([file], build)[file] == _NOT_IGNORED


def _is_ignored(file: Path, build: Build) -> bool:
    return _check_ignore([file], build)[file] == _IGNORED


def _check_ignore(files: Iterable[Path], build: Build) -> dict[Path, int]:
    """Return the exit code that `git check-ignore` has for each file. A tracked file is never ignored."""
    codes = dict.fromkeys(files, _NO_REPOSITORY)
    if not shutil.which("git"):
        return codes
    site = build.cluster.file.resolve().parent
    # Beside the file, git could find a supplier's repository, whose configuration names commands to run.
    codes |= _ask_git(site, list(codes))
    top = site if (site / ".gitignore").exists() else (build.cluster.base_file or build.cluster.file).resolve().parent
    unanswered = [file for file, code in codes.items() if code == _NO_REPOSITORY and file.is_relative_to(top)]
    if unanswered and (top / ".gitignore").exists():
        # A new site becomes a repository later. Until then, git needs an empty repository to read the site's rules.
        with tempfile.TemporaryDirectory() as repository:
            _git(top, "init", "--bare", repository)
            codes |= _ask_git(top, unanswered, f"--git-dir={repository}", "--work-tree=.")
    return codes


def _ask_git(folder: Path, files: list[Path], *options: str) -> dict[Path, int]:
    """Return the codes of the files in the repository. git stops at any other file, and then gets the rest again."""
    codes = {}
    while files:
        names = b"\0".join(map(os.fsencode, files))
        result = _git(folder, *options, "check-ignore", "--stdin", "-z", "--verbose", "--non-matching", stdin=names)
        patterns = result.stdout.split(b"\0")[2::4]  # an answer has a source, its line, the pattern and the file
        for file, pattern in zip(files, patterns, strict=False):
            codes[file] = _IGNORED if pattern and not pattern.startswith(b"!") else _NOT_IGNORED
        files = files[len(patterns) + 1 :]
    return codes


def _git(folder: Path, *words: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(["git", *words], cwd=folder, input=stdin, capture_output=True, check=False)
