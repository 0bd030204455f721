"""Check that ID file, history, secret store and build folder belong to one cluster, and that the store is current.

Nobody can review an encrypted store, and whoever knows its recipients can write another one. So the files that a
reviewer can read vouch for the store, before anything is generated or overwritten:

    NAME.id                         the cluster's ID, which is the SHA-256 of its signing key
    NAME.history                    signed with that key; names a revision that the store must have had
    build/<cluster>/cluster.json    the ID of the cluster whose artifacts are in that folder

git can take back history and store together. The branch's log shows that, and so does a file that git ignores:

    <secret store>/.history         the history as the last build on this host has left it
"""

import filecmp
import shlex
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from nodebake.builder.clusterfile import locations
from nodebake.builder.credentials.encryption import ENCRYPTED, LOCAL_COPY
from nodebake.builder.credentials.store import Secrets, Summary, create_new_cluster, has_secrets
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.history import History
from nodebake.builder.site import git_log, history_file
from nodebake.builder.util import atomic
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.locks import locked
from nodebake.builder.util.statefile import StateFile

RECORD = "cluster.json"  # in the build folder
OLDER_STORE = "secretStore"  # for accept=
NO_HISTORY = "history"  # for accept=


def beside(cluster_file: Path, suffix: str) -> Path:
    """Return a file that belongs to a cluster file, such as fra1.id for fra1.yaml."""
    return cluster_file.with_name(cluster_file.name.removesuffix(".yaml") + suffix)


@dataclass(frozen=True)
class Ownership:
    """A cluster, its secret store and its build folder. All methods raise BakeError if they do not belong together."""

    cluster: Cluster
    store: Path
    folder: Path

    @property
    def id_path(self) -> Path:
        return beside(self.cluster.file, ".id")

    @property
    def history_path(self) -> Path:
        return beside(self.cluster.file, ".history")

    def history(self) -> History:
        """Return the verified history, which is empty if its file is missing. No secret is needed."""
        signed = history_file.read(self.history_path)
        if signed is None:
            return History()
        if signed.cluster_id != self.cluster_id():
            raise BakeError(
                f"cannot use this history: it belongs to a different cluster than {self.id_path}",
                where=self.history_path,
                remedy="find out who changed one of the two files, and restore that file from version control",
            )
        return signed.history

    def change_history(self, change: Callable[[History], History], secrets: Secrets) -> History:
        """Replace the history with change(history), and return the result. An equal result writes nothing."""
        with locked(self.store / ".lock"):  # machines are built in several processes
            old = self.history()
            if (new := change(old)) != old:
                history_file.write(self.history_path, new, secrets)
            if not self._is_copy_equal():
                atomic.write(self._history_copy, self.history_path.read_bytes(), mode=0o600)
        return new

    def require_store(self) -> None:
        """Refuse a secret store without keys if the cluster exists."""
        if not has_secrets(self.store):
            self.check_new()

    def check_new(self) -> None:
        """Refuse to generate the keys of a new cluster in place of an existing cluster."""
        signs = [self.id_path, self.history_path]
        if not has_secrets(self.store):  # `git clean` before the first commit leaves only this file
            signs.append(self._store_copy)
        if existing := [str(path) for path in signs if path.exists()]:
            remedy = "restore the directory from git or from a backup, or pass secrets=DIR. If git lacks it, run doit "
            remedy += "in a terminal on the host that has the keys, and commit"
            raise BakeError(
                f"cannot open the secret store: {existing[0]} says that the cluster exists, and its keys are missing",
                where=self.store,
                remedy=f"{self._copy_remedy()}{remedy}\n"
                f"  -> To create a new cluster, which the installed machines cannot join: rm {shlex.join(existing)}",
            )
        for other in sorted(self.cluster.file.parent.glob("*.yaml")):
            if beside(other, ".id").exists() and name_in(other) == self.cluster.name:
                raise self.name_error(other)
        self._check_folder(None)

    def name_error(self, other: Path) -> BakeError:
        """Return the error for a copy of another cluster file, whose name was not changed."""
        return BakeError(
            f"cannot use the name {self.cluster.name}: {other.name} has the same name",
            where=locations.parse(self.cluster.file).place("name"),
            remedy=self._renaming(),
        )

    def _renaming(self) -> str:
        """Return the remedy that makes a copy a cluster of its own. Keys that it has already contain the old name."""
        remedy = f"change name in {self.cluster.file.name}"
        if not has_secrets(self.store):
            return remedy
        return f"{remedy}. Its keys have the old name, so it needs new ones. {create_new_cluster(self.store)}"

    def check_store(self, accepted: Collection[str], summary: Summary) -> None:
        """Refuse a secret store that is forged or was reverted, or whose history is missing or was reverted."""
        if self.cluster_id() not in (None, summary.cluster_id):
            raise BakeError(
                f"cannot use this secret store: it is forged, or belongs to a different cluster than {self.id_path}. "
                f"The store has the ID {summary.cluster_id}",
                where=self.store,
                remedy="find out who changed the store, and restore it from version control or from a backup. "
                "Or name the right store with secrets=DIR",
            )
        history = self.history()
        if NO_HISTORY not in accepted:
            self._check_history(history, summary)
        if history.store_revision not in ("", *summary.revisions) and OLDER_STORE not in accepted:
            raise BakeError(
                f"cannot use this secret store: it is older than {self.history_path}, or from another branch. "
                "It may have keys and recipients that were revoked",
                where=self.store,
                remedy=f"{self._copy_remedy()}restore the store that was committed together with the history. If that "
                "store is lost, follow recipes/docs/git-and-ci.md",
            )

    def _check_history(self, history: History, summary: Summary) -> None:
        """Refuse a history that lacks a build or a change of keys. Only the operator knows whether that was shipped."""
        files = [self.history_path, beside(self.cluster.file, ".lock"), self.store / ENCRYPTED]
        digests = [record.generation.digest for record in history.records]
        if version := self._reverted_version(history):
            problem = "it was reverted, and lacks a build or a change of keys that this branch has committed"
            restore = f"run `{git_log.restore_command(files, version)}`, and build again"
        elif copy := self._newer_copy(history, summary):
            lost = copy.newest if copy.records and not history.knows(copy.newest) else "a change of keys"
            problem = f"it lacks {lost}, which this build host has seen"
            command = git_log.restore_command(files, git_log.object_id(self._history_copy, self.history_path.parent))
            has_store = bool(command) or copy.store_revision in summary.revisions
            command = command or shlex.join(["cp", str(self._history_copy), str(self.history_path)])
            if not has_store and (store_command := self._copy_command()):
                command += f" && {store_command}"
                has_store = True
            restore = f"run `{command}`, and build " + ("again" if has_store else f"with `accept={OLDER_STORE}`")
        elif summary.last_build not in ("", *digests) or (self.id_path.exists() and not self.history_path.exists()):
            problem = "the file is missing, or lacks the secret store's last build"
            restore = "restore the newest history from git or from a backup"
        else:
            return
        raise BakeError(
            f"cannot continue this history: {problem}",
            where=self.history_path,
            remedy=f"if that build may have reached the cluster, {restore}\n"
            f"  -> If it was only a trial, discard its media, and build with `accept={NO_HISTORY}`\n"
            "  -> With accept=, repeat any lost doit rekey or doit encrypt: recipes/docs/git-and-ci.md",
        )

    def _reverted_version(self, history: History) -> str | None:
        """Return git's ID of the history before a revert. A corrected base also restores an earlier version."""
        path = self.history_path
        if version := git_log.reverted_version(path):
            with suppress(BakeError):  # a version that cannot be read may have had a build
                newer = history_file.parse(path, git_log.content(version, path.parent)).history
                if replace(newer.with_since(0), receipt=None) == replace(history.with_since(0), receipt=None):
                    return None
        return version

    @property
    def was_built_here(self) -> bool:
        """Return False in a new clone."""
        return self._history_copy.exists()

    @property
    def _history_copy(self) -> Path:
        return self.store / ".history"

    @property
    def _store_copy(self) -> Path:
        return self.store / LOCAL_COPY

    def _copy_command(self) -> str:
        """Return the command that restores the encrypted file as this host wrote it, or "" if it is unchanged."""
        file = self.store / ENCRYPTED
        if not self._store_copy.exists() or (file.exists() and filecmp.cmp(file, self._store_copy, shallow=False)):
            return ""
        return shlex.join(["cp", str(self._store_copy), str(file)])

    def _copy_remedy(self) -> str:
        command = self._copy_command()
        return (
            f"if the last build ran on this host and was not committed, run `{command}`. Otherwise " if command else ""
        )

    def _is_copy_equal(self) -> bool:
        both_exist = self._history_copy.exists() and self.history_path.exists()
        return both_exist and self._history_copy.read_bytes() == self.history_path.read_bytes()

    def _newer_copy(self, history: History, summary: Summary) -> History | None:
        """Return this host's copy of the history, if it has a generation or a store revision that the site lacks."""
        signed = None if self._is_copy_equal() else history_file.read(self._history_copy)
        if signed is None or signed.cluster_id != summary.cluster_id:
            return None
        copy = signed.history
        lacks_generation = copy.records and not history.knows(copy.newest)
        lacks_keys = copy.store_revision not in (history.store_revision, *summary.revisions)
        return copy if lacks_generation or lacks_keys else None

    def check(self) -> None:
        """Refuse a build folder with another cluster's artifacts. Works with an encrypted store."""
        self._check_folder(self.cluster_id())

    def claim(self, secrets: Secrets, rekeyed: Collection[str] = ()) -> None:
        """Record that the files belong to this cluster, and that its store must never be older than it is now."""
        self._check_folder(secrets.cluster_id)
        self.change_history(lambda history: history.with_store(secrets.revision, rekeyed), secrets)
        if not self.id_path.exists():  # after the history, because an ID without a history stops the next build
            atomic.write(self.id_path, f"{secrets.cluster_id}\n".encode(), mode=0o644)
        self._build_record.remember("cluster", "id", secrets.cluster_id)
        self._build_record.remember("cluster", "store", str(self.store.absolute()))

    def cluster_id(self) -> str | None:
        """Return the ID that the site's files name, or None for a new cluster."""
        return id_of(self.cluster.file)

    @property
    def _build_record(self) -> StateFile:
        return StateFile(self.folder / RECORD)

    def _check_folder(self, cluster_id: str | None) -> None:
        if self._build_record.get("cluster", "id") in (None, cluster_id):
            return
        other_store = str(self._build_record.get("cluster", "store"))
        raise BakeError(
            f"cannot use {self.folder}: it belongs to another cluster named {self.cluster.name}. Its secret store is "
            f"{other_store}, this cluster file's secret store is {self.store}",
            where=locations.parse(self.cluster.file).place("name"),
            remedy="if the cluster file was renamed, also rename its .id, .history, .lock and .secrets. If the other "
            f"cluster no longer exists, run rm -r {shlex.quote(str(self.folder))}\n"
            f"  -> For a second cluster, {self._renaming()}",
        )


def id_of(cluster_file: Path) -> str | None:
    """Return the ID that the files beside a cluster file name, or None for a new cluster."""
    path = beside(cluster_file, ".id")
    try:
        return path.read_text(errors="replace").strip()
    except FileNotFoundError:
        signed = history_file.read(beside(cluster_file, ".history"))
        return signed.cluster_id if signed else None
    except OSError as error:
        remedy = "correct the owner or the permissions of the file"
        raise BakeError(f"cannot read the cluster's ID: {error.strerror}", where=path, remedy=remedy) from error


def name_in(cluster_file: Path) -> object:
    """Return the value of `name` in a cluster file that may be invalid."""
    try:
        return locations.parse(cluster_file).root.value.get("name")
    except BakeError:
        return None
