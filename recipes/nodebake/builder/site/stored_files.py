"""Keep the site's files that git does not carry in the secret store, so that a clone and the site key can build.

A file on this host takes precedence over the store's copy, and replaces it. An old file must not do that, so the store
knows the contents that it has replaced, and each host notes the versions that it has seen.
"""

import base64
import hashlib
import json
import os
import shlex
import time
from collections.abc import Collection, Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Final

from nodebake.builder.credentials import store
from nodebake.builder.credentials.site_key import SiteKey
from nodebake.builder.credentials.store_key import Key
from nodebake.builder.model.site_files import NamedFile, StoredFile, StoredPath
from nodebake.builder.render import kinds, operator_objects
from nodebake.builder.site import last_build, ownership, secret_files
from nodebake.builder.site.context import Build
from nodebake.builder.util import atomic
from nodebake.builder.util.errors import BakeError, BakeErrors, record_errors
from nodebake.builder.util.statefile import StateFile
from nodebake.protocol.typed_json import Reader

_ACCEPT: Final = "file:"  # begins a name for accept=: this host's state of the file is intended, even its absence
_ACCEPT_MISSING: Final = "missingFiles"
_SEEN: Final = "versions"
_FILES: Final = Reader(
    dict[str, StoredFile], "the site's files in the secret store", "restore the store from version control or a backup"
)


@dataclass
class Source:
    """Opens the store while the cluster file is read, and only if a file may be missing. See StoredFiles.

    Attributes:
        key: The build must continue with this key, so that a passphrase is typed only once.
        may_ask: Whether to ask for a passphrase although no file is known to be missing.
    """

    cluster_file: Path
    directory: Path
    key: Key
    accepted: Collection[str] = ()
    may_ask: bool = False

    def __call__(self, *, are_needed: bool) -> Mapping[str, StoredFile]:
        if not (are_needed or self.may_ask) and store.asks_for_passphrase(self.directory, self.key):
            return {}
        if not isinstance(self._files, BakeError):
            return self._files
        if are_needed:
            raise self._files
        return {}  # a build reports the error when it opens the store for its keys

    @cached_property
    def _files(self) -> Mapping[str, StoredFile] | BakeError:
        find_id = partial(ownership.id_of, self.cluster_file)
        name = str(ownership.name_in(self.cluster_file)).lower()
        self.key = self.key.with_site(SiteKey(name, self.cluster_file.absolute(), find_id))
        try:
            files = _parse(store.read_site_files(self.directory, self.key, find_id()), self.directory)
        except BakeError as error:
            return error
        return {name: file for name, file in files.items() if _word(name) not in self.accepted}


def check(build: Build) -> None:
    """Raise BakeErrors if the build would replace a stored file with an older one, or would lose one."""
    if errors := [*_outdated(build), *_lost(build), *_renamed(build), *_never_stored(build)]:
        raise BakeErrors(errors)


def announce(build: Build) -> None:
    """Say which files come from the store. check() must have passed: this host has then seen all stored versions."""
    for file in {file.name: file for file in build.cluster.named_files if isinstance(file.path, StoredPath)}.values():
        removal = f" To remove it from the cluster, build with {_argument(file.name)}" if file.is_in_directory else ""
        build.host.progress.note(f"This host lacks {file.name}, so the build uses the secret store's copy.{removal}")
    _mark_seen(build, _stored(build))


def keep(build: Build) -> None:
    """Bring the store's copies up to date. check() must have passed."""
    old = _stored(build)
    new = {}
    kept = _kept(build)
    for name, uses in kept.items():
        file = old.get(name, StoredFile())
        data = uses[0].path.read_bytes()
        if not file.settings or file.data != data:
            verb = "Replaced" if file.settings else "Added"
            build.host.progress.note(f"{verb} the secret store's copy of {name}. Commit the store.")
            replaced = {*file.replaced, _digest(file.data)} if file.settings else {*file.replaced}
            content = base64.b64encode(data).decode()
            file = StoredFile([], content, time.time_ns(), sorted(replaced - {_digest(data)}))
        settings = sorted({use.setting for use in uses})
        new[name] = replace(file, settings=settings, is_in_directory=all(use.is_in_directory for use in uses))
    unread = {file.name for file in _unread(build) if _word(file.name) not in build.host.accepted}
    for name in sorted(old.keys() - kept.keys()):
        file = old[name]
        if name in unread:  # a build that downloads nothing needs no password, even with a mistake in downloads.hosts
            new[name] = file
            continue
        if file.settings:
            build.host.progress.note(f"Removed the secret store's copy of {name}. Earlier commits still have it.")
        # The file on a colleague's host would otherwise bring the Secret back.
        deleted = [_digest(file.data)] if _is_missing_from_directory(build, name, file) else []
        new[name] = StoredFile(replaced=[*file.replaced, *deleted])
    if new != old or _awaits_first_copy(build):
        build.store_site_files(json.dumps({name: asdict(file) for name, file in new.items()}, sort_keys=True).encode())
        _mark_seen(build, new)


def restore(build: Build, file: NamedFile) -> None:
    """Write the store's copy of a missing file to its place, so that the operator can edit it."""
    if not isinstance(file.path, StoredPath):
        raise BakeError("cannot restore this file: it exists", where=file.path, remedy="move it away first")
    if secret_files.would_be_committed(file.path.resolve(), build):
        raise BakeError("cannot restore this file: git would not ignore it", where=file.path, remedy="edit .gitignore")
    atomic.write(Path(file.path), file.path.read_bytes(), mode=0o600)
    _seen(build).remember(_SEEN, file.name, file.path.stored.version)
    print(f"Wrote {file.path}. If you change it, the next build replaces the secret store's copy.")


def _outdated(build: Build) -> Iterator[BakeError]:
    stored = _stored(build)
    seen = _seen(build).section(_SEEN)
    for name, uses in _kept(build).items():
        file = stored.get(name, StoredFile())
        path = uses[0].path
        if _word(name) in build.host.accepted:
            continue
        # A new clone has seen no version, but it has no old files either.
        is_unseen = seen.get(name) != file.version and (name in seen or build.ownership.was_built_here)
        if _digest(path.read_bytes()) in file.replaced:
            reason = f"an earlier build has {'replaced' if file.settings else 'removed'} this content"
        elif file.settings and is_unseen and path.read_bytes() != file.data:
            reason = "the secret store has other content, which this host has not seen"
        else:
            continue
        yield BakeError(
            f"cannot use {name}: {reason}",
            where=path,
            remedy=f"to keep {'the stored content' if file.settings else 'it removed'}, move this file away. "
            f"To use this file, build with `{_argument(name, *build.host.accepted)}`",
        )


def _lost(build: Build) -> Iterator[BakeError]:
    """Yield an error for each stored manifest whose directory was renamed or removed, or has another namespace."""
    kept = _kept(build)
    unread = {file.name for file in _unread(build) if file.is_in_directory}
    for name, file in _stored(build).items():
        if _word(name) in build.host.accepted:
            continue
        is_dropped = name not in kept and _is_missing_from_directory(build, name, file) and not _has_moved(build, file)
        if is_dropped or name in unread:
            yield BakeError(
                f"cannot drop {name}: only the secret store has it, and its entry in extraObjects has changed",
                where=build.cluster.file,
                remedy=f"to keep its objects, undo that change, run `doit reveal {shlex.quote(_local(build, name))}`, "
                f"and repeat the change. To remove them, build with `{_argument(name, *build.host.accepted)}`",
            )


def _renamed(build: Build) -> Iterator[BakeError]:
    """Yield an error for each missing manifest whose stored copy contradicts a secret manifest of this host."""
    uses = {use.path: use for uses in _kept(build).values() for use in uses}
    files = [file for file in build.cluster.extra_objects if file.path in uses]
    copies = [file for file in files if isinstance(file.path, StoredPath) and uses[file.path].is_in_directory]
    own = operator_objects.read(file for file in files if copies and not isinstance(file.path, StoredPath))[0]
    by_title = {kinds.title(manifest.content): manifest for manifest in own}
    for manifest, file in operator_objects.read_with_files(copies if own else ())[0]:
        title = kinds.title(manifest.content)
        if (other := by_title.get(title)) and other.content != manifest.content:
            name = uses[file.path].name
            yield BakeError(
                f"cannot use the secret store's copy of {name}: it has another version of the {title}",
                where=other.where,
                remedy=f"if this file replaces {name}, build with `{_argument(name, *build.host.accepted)}`. "
                f"Otherwise run `doit reveal {shlex.quote(_local(build, name))}`",
            )


def _never_stored(build: Build) -> Iterator[BakeError]:
    """Yield an error if a clone lacks Secrets of the last build, and that was by 0.5, which stored no files."""
    if not _awaits_first_copy(build) or _ACCEPT_MISSING in build.host.accepted:
        return
    changes = last_build.read(build).forms.get("changes", {})
    missing = {title for title, forms in changes.items() if title.startswith("Secret ") and forms[-1][1]}
    missing -= {kinds.title(item.content) for item in operator_objects.read(build.cluster.extra_objects)[0]}
    if missing:
        yield BakeError(
            f"cannot drop the {', the '.join(sorted(missing))}: this host may lack a file that git ignores",
            where=build.cluster.file,
            remedy="build once on the host that has the file, and commit. If the removal is intended, build with "
            f"`accept={','.join(sorted({*build.host.accepted, _ACCEPT_MISSING}))}`",
        )


def _awaits_first_copy(build: Build) -> bool:
    has_directory = any(file.is_in_directory for file in build.cluster.named_files)
    return has_directory and not (build.newest_secrets.site_files or build.scratch)


def _is_missing_from_directory(build: Build, name: str, file: StoredFile) -> bool:
    return file.is_in_directory and not Path(_local(build, name)).exists()


def _has_moved(build: Build, file: StoredFile) -> bool:
    added = _kept(build).keys() - _stored(build).keys()
    return any(use.path.read_bytes() == file.data for use in build.cluster.named_files if use.name in added)


def _kept(build: Build) -> dict[str, list[NamedFile]]:
    """Return name -> uses of the files that belong in the store. A rehearsal's store keeps none."""
    stored = frozenset(name for name, file in _stored(build).items() if file.settings)
    kept: dict[str, list[NamedFile]] = {}
    for file in () if build.scratch else secret_files.missing_in_clones(build, stored):
        kept.setdefault(file.name, []).append(file)
    return kept


def _unread(build: Build) -> list[NamedFile]:
    """Return the uses of files that get no content from this host or from the store."""
    return [file for file in build.cluster.named_files if not secret_files.is_readable(file.path)]


def _stored(build: Build) -> dict[str, StoredFile]:
    return _parse(build.newest_secrets.site_files, build.store_dir)


def _parse(data: bytes, directory: Path) -> dict[str, StoredFile]:
    with record_errors(directory):
        return _FILES.parse(data) if data else {}


def _seen(build: Build) -> StateFile:
    return StateFile(build.store_dir / ".site-files.json")  # git ignores it


def _mark_seen(build: Build, files: Mapping[str, StoredFile]) -> None:
    _seen(build).replace({_SEEN: {name: file.version for name, file in files.items() if file.settings}})


def _local(build: Build, name: str) -> str:
    return os.path.relpath(build.cluster.file.parent / name)


def _word(name: str) -> str:
    return _ACCEPT + name.replace(",", "_")  # a comma separates the names of accept=


def _argument(name: str, *accepted: str) -> str:
    return shlex.quote(f"accept={','.join(sorted({*accepted, _word(name)}))}")


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()
