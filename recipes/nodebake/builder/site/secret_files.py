"""Keep the operator's keys and passwords out of git and out of images."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import tempfile
from contextlib import suppress
from pathlib import Path

import yaml

from nodebake.builder.clusterfile import locations
from nodebake.builder.credentials.encryption import ENCRYPTED
from nodebake.builder.formats.kubeyaml import read_values
from nodebake.builder.render import kinds, operator_objects
from nodebake.builder.site import tracked_keys
from nodebake.builder.site.context import Build
from nodebake.builder.util import text_files
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.portable_yaml import LOADER
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning

_MAY_HAVE_SECRET = re.compile(r"kind\W+Secret\b")  # parsing all manifests would slow down each build
_NOT_IGNORED = 1  # exit code of `git check-ignore`
_NO_REPOSITORY = 128  # also for a file outside the repository, or in a submodule


def warnings(build: Build) -> list[BakeWarning]:
    """Return a warning for each secret file that git tracks or does not ignore. Return none without git."""
    # A rehearsal is root, and git runs commands from the repository's configuration.
    if build.scratch or not shutil.which("git"):
        return []
    tracked = _tracked_files(build.cluster.file.resolve().parent)
    manifests = _secret_manifests(build) | _secret_values(build)
    files = _secret_files(build) | manifests
    # Whoever has acknowledged all password files has not accepted a leak of these.
    own_kinds = dict.fromkeys(manifests, Kind.SECRET_MANIFEST_IN_GIT)
    own_kinds[build.site_key.path()] = Kind.CLUSTER_KEYS_IN_GIT
    found = list(tracked_keys.warnings(build, tracked - {path.resolve() for path in files}))
    for path, content in files.items():
        if path.resolve() in tracked:
            problem = f"git tracks {path}, which contains {content}. If it was committed, replace the secret"
            remedy = "Remove the file from the repository with `git rm --cached`, add it to .gitignore"
        elif path.is_file() and _would_be_committed(path.resolve(), build):
            problem = f"git does not ignore {path}, which contains {content}, so the next commit would publish it"
            remedy = "Add the file to .gitignore"
        else:
            continue
        text = f"{problem}. {remedy}, and save a copy elsewhere, because a clone will lack it"
        found.append(BakeWarning(own_kinds.get(path, Kind.SECRET_IN_GIT), text, path.name))
    return found + _ignored_store(build, tracked) + _refused_repository(build)


def _refused_repository(build: Build) -> list[BakeWarning]:
    """Return a warning if git refuses another user's repository, which then seems to track no file."""
    if b"safe.directory" not in _git(build.cluster.file.resolve().parent, "rev-parse").stderr:  # in any language
        return []
    text = (
        "cannot check whether git tracks a secret: the repository belongs to another user. Build as that user. "
        "If you trust that user, you can instead run the command that `git status` prints"
    )
    return [BakeWarning(Kind.SKIPPED_CHECK, text, "git")]


def _ignored_store(build: Build, tracked: set[Path]) -> list[BakeWarning]:
    """Return a warning if git takes the cluster's ID, but not its encrypted store. A sample has neither in git."""
    file = (build.store_dir / ENCRYPTED).resolve()
    if not build.has_store_in_site or not file.exists() or file in tracked or _would_be_committed(file, build):
        return []
    if not _would_be_committed(build.ownership.id_path.resolve(), build):
        return []
    text = (
        f"git ignores {build.store_dir}, so the repository lacks the cluster's keys. Remove the rule that "
        f"`git check-ignore -v {shlex.quote(str(build.store_dir))}` shows. The store's own .gitignore admits only "
        "encrypted keys"
    )
    return [BakeWarning(Kind.STORE_NOT_IN_GIT, text)]


def check_image_folders(build: Build) -> None:
    """Raise BakeError if a directory in `images` contains secrets, which bundles and pods would then reveal."""
    cluster = build.cluster
    secrets = {build.store_dir: "the secret store", build.host.build: "the build directory", **_secret_files(build)}
    for source, folder in cluster.image_folders:
        for path, content in secrets.items():
            if Path(os.path.realpath(path)).is_relative_to(folder.path.resolve()):
                raise BakeError(
                    f"cannot pack {folder.path}: it contains {content} ({path})",
                    where=locations.parse(cluster.file).place("images", cluster.images.index(source)),
                    remedy="move the image's files into a directory of their own",
                )


def _secret_files(build: Build) -> dict[Path, str]:
    """Return path -> description of the content."""
    files = {registry.password_file: f"the password for {registry.host}" for registry in build.cluster.registries}
    files |= {entry.password_file: f"the password for {entry.host}" for entry in build.cluster.download_hosts}
    if target := build.cluster.backup_target:
        files[target.password_file] = f"the password for {target.host}"
    files[build.site_key.path()] = "the site key"
    files[build.key.file] = "the key of the secret store"
    if build.cluster.public_certificate:
        files[build.cluster.public_certificate.key_file] = "the key of publicCertificate"
    return {path: content for path, content in files.items() if path}


def _secret_manifests(build: Build) -> dict[Path, str]:
    """Return path -> description for the files of extraObjects that have a Secret with values."""
    files = {}
    for file in build.cluster.extra_objects:
        with suppress(BakeError):  # the check of the objects reports a file that cannot be read
            if _MAY_HAVE_SECRET.search(text_files.read(file.path, "the manifest")):
                for item in operator_objects.load([file]):
                    values = [*kinds.values_at(item, ["data"]), *kinds.values_at(item, ["stringData"])]
                    if kinds.group_kind(item) == ("", "Secret") and any(values):
                        files[file.path] = f"the values of the {kinds.title(item)}"
    return files


def _secret_values(build: Build) -> dict[Path, str]:
    """Return path -> description for the Helm values files that set a password."""
    files = {}
    for path in {path for chart in build.cluster.helm_charts for path in chart.values_files}:
        with suppress(yaml.YAMLError):  # Helm's parser accepts a little more
            content = read_values(path)
            nodes = list(yaml.compose_all(content, Loader=LOADER)) if "password" in content.lower() else []
            if key := _password_key(nodes):
                files[path] = f"a value for {key}"
    return dict(sorted(files.items()))


def _password_key(nodes: list[yaml.Node]) -> str:
    """Return a key that ends in "password" and has a text, or "". An alias is followed only once."""
    visited = set()
    while nodes:
        node = nodes.pop()
        if id(node) in visited or isinstance(node, yaml.ScalarNode):
            continue
        visited.add(id(node))
        if isinstance(node, yaml.SequenceNode):
            nodes += node.value
            continue
        for key, value in node.value:
            is_text = value.tag == "tag:yaml.org,2002:str" and value.value
            if is_text and re.fullmatch(r"[\w-]*password", str(key.value), re.IGNORECASE):
                return str(key.value)
            nodes.append(value)
    return ""


def _tracked_files(folder: Path) -> set[Path]:
    """Return the files in the index of the repository that contains a directory. Return none outside a repository."""
    up = os.fsdecode(_git(folder, "rev-parse", "--show-cdup").stdout).strip()
    top = (folder / up).resolve()
    return {top / os.fsdecode(name) for name in _git(top, "ls-files", "-z").stdout.split(b"\0") if name}


def _would_be_committed(file: Path, build: Build) -> bool:
    site = build.cluster.file.resolve().parent
    # Beside the file, git could find a supplier's repository, whose configuration names commands to run.
    code = _git(site, "check-ignore", str(file)).returncode
    top = site if (site / ".gitignore").exists() else (build.cluster.base_file or build.cluster.file).resolve().parent
    if code == _NO_REPOSITORY and file.is_relative_to(top) and (top / ".gitignore").exists():
        # A new site becomes a repository later. Until then, git needs an empty repository to read the site's rules.
        with tempfile.TemporaryDirectory() as repository:
            _git(top, "init", "--bare", repository)
            code = _git(top, f"--git-dir={repository}", "--work-tree=.", "check-ignore", str(file)).returncode
    return code == _NOT_IGNORED


def _git(folder: Path, *words: str) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(["git", *words], cwd=folder, capture_output=True, check=False)
