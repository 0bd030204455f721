"""Find the earlier state of a site, from which a rehearsal updates to the current state."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from nodebake.builder.clusterfile import validation
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.site import git_log, history_file, receipts, stored_files
from nodebake.builder.site.context import Build
from nodebake.builder.util.errors import BakeError, BakeErrors, single_errors

REMEDY = "name a Git revision or a complete site directory with from=. To rehearse only the installation, add from=."


class Origin(NamedTuple):
    """The place of the earlier state.

    Attributes:
        title: Its description for the operator.
        commit: The ID of a commit, or "" for a copy.
        file: The cluster file of a copy.
    """

    title: str
    commit: str = ""
    file: Path = Path()


def find(site: Build, name: str | None) -> Origin | None:
    """Return the origin that `from=` names, or else the commit that added the base generation, or else None.

    Raises:
        BakeError: The name is neither a copy of the site nor a revision, or the history or repository is unusable.
    """
    file = site.cluster.file
    if name is None:
        return _base_generation(site)
    for copy in (Path(name, file.name), Path(name, os.path.relpath(file))):
        if copy.is_file():
            return Origin(f"the copy in {name}", file=copy.absolute())
    _require_repository(file.parent)
    if commit := git_log.resolve(name, file.parent):
        return Origin(f"the commit {commit[:12]}", commit)
    raise BakeError(
        f"cannot use from={name}: it is neither a directory with {file.name} nor a revision that Git can read",
        remedy=REMEDY,
    )


def _require_repository(folder: Path) -> None:
    if reason := git_log.refusal(folder):
        remedy = "correct the repository, or name a complete copy of the earlier state with from=DIR"
        raise BakeError(f"cannot read the Git repository: {reason}", where=folder, remedy=remedy)


def _base_generation(site: Build) -> Origin | None:
    path = site.ownership.history_path
    history = receipts.find(site).history
    if site.since and site.since not in {record.generation.number for record in history.records}:
        raise BakeError(f"cannot use since={site.since}: the history has no such generation", where=path, remedy=REMEDY)
    if not history.records:
        return None
    _require_repository(path.parent)
    base = (history.with_since(site.since) if site.since else history).base.newest
    for commit, version in git_log.versions([path], "HEAD").items():
        text = git_log.content(version, path.parent)
        if base.digest.encode() in text and history_file.parse(path, text).history.newest == base:
            origin = Origin(f"generation {base.number} (commit {commit[:12]})", commit)
            return None if git_log.is_cut_off(commit, path.parent) else origin
    return None


def load(site: Build, origin: Origin, folder: Path) -> Cluster:
    """Return the earlier cluster. A commit is written to the new `folder`, and the site supplies the files it lacks."""
    file = site.cluster.file
    with blaming(origin, folder):
        if origin.commit:
            exported = git_log.export(origin.commit, file.parent, folder) / file.name
            cluster = read(site, exported, fallback=file.parent)
        else:
            cluster = read(site, origin.file)
    for path in () if cluster.file.samefile(file) else sorted(_inputs(cluster) & _inputs(site.cluster)):
        site.host.progress.note(
            f"The earlier state has no copy of {os.path.relpath(path)}, so both states use the current file."
        )
    return cluster


def read(site: Build, file: Path, fallback: Path | None = None) -> Cluster:
    """Read an earlier cluster file, with the secret files of the site's store. See validation.load()."""
    stored = stored_files.Source(site.cluster.file, site.store_dir, site.key)
    return validation.load(file, now=site.now, stored=stored, fallback=fallback, is_earlier=True)


def _inputs(cluster: Cluster) -> set[Path]:
    """Return the base file, images, manifests, charts and values files, with their links resolved."""
    paths: list[str | Path] = [
        cluster.base_file or "",
        *cluster.images,
        *(origin.where.file for _, origin in cluster.image_origins if origin.is_listed and origin.where),
        *(entry.path for entry in cluster.extra_objects),
    ]
    paths += [path for chart in cluster.helm_charts for path in (chart.file or "", *chart.values_files)]
    return {path.resolve() for path in map(Path, paths) if path.is_absolute()}


@contextmanager
def blaming(origin: Origin | None, folder: Path) -> Iterator[None]:
    """Add to the block's errors that they concern the earlier state, and name the files in `folder` as COMMIT:FILE."""
    try:
        yield
    except BakeError as error:
        if origin is None:
            raise
        summary = BakeError(f"cannot build the earlier state from {origin.title}", remedy=REMEDY)
        texts = [str(single).replace(f"{folder}/", f"{origin.commit[:12]}:") for single in single_errors(error)]
        raise BakeErrors([*map(BakeError, texts), summary]) from error
