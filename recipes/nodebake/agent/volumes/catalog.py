"""List the copies of all repositories at the backup target. Damage in one repository does not hide the others."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path

from ..etcd import backup_target
from ..host.log import printable
from ..host.system import System
from .repository import Copy, Repository, RepositoryError, last_good, of_keys


@dataclass
class Catalog:
    """The readable contents of the backup target.

    Attributes:
        repositories: The repositories that could be opened, the oldest first.
        copies: Their copies, the oldest first. Those of a retired key count as older, because a thief could forge them.
        problems: One line for each repository that cannot be read completely.
        doubtful: The repositories whose contents may be older than something that cannot be read.
    """

    repositories: list[Repository] = field(default_factory=list)
    copies: list[Copy] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    doubtful: list[Repository] = field(default_factory=list)

    def last_good_copies(self) -> list[Copy]:
        """Return the result of last_good() for each claim, sorted by name."""
        names = sorted({copy.name for copy in self.copies})
        return list(filter(None, (last_good(self.copies, name) for name in names)))

    def may_hide_better(self, copy: Copy) -> bool:
        """Return whether last_good() might choose another copy if everything could be read."""
        return copy.repository in self.doubtful or (copy.is_empty and bool(self.problems))


def read(system: System) -> Catalog:
    """Return the catalog. Raise AgentError only if the target itself cannot be used."""
    files = defaultdict(set)
    with backup_target.attached(system) as target:
        found = target.find("restic-*/{config,snapshots/*}")
    for path in map(Path, found):
        files[path.parts[0]].add(path.name)
    catalog = Catalog()

    def note(problem: str) -> None:
        catalog.problems.append(problem)
        catalog.doubtful = list(catalog.repositories)

    for repository in of_keys(system):
        if names := files.pop(repository.name, None):
            try:
                snapshots = repository.snapshots()
            except RepositoryError as error:
                note(error.problem)
                continue
            catalog.repositories.append(repository)
            catalog.copies += repository.copies_among(snapshots)
            # restic skips a damaged snapshot, and succeeds. Files with other names are unfinished uploads.
            if skipped := {name for name in names if len(name) == 64} - {snapshot["id"] for snapshot in snapshots}:
                note(f"cannot read the snapshot {printable(min(skipped)[:8])} in the repository {repository.name}")
    for name in sorted(files):  # a machine has all earlier keys, so these repositories are the newest
        note(f"cannot read the repository {printable(name)}: this machine lacks its key, and needs a newer bundle")
    return catalog
