"""Describe the build host: its directories and download settings."""

from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from urllib.parse import urlsplit
from uuid import UUID, uuid4

from nodebake.builder.model.cluster import DownloadHost, Source
from nodebake.builder.sources.cache import Cache
from nodebake.builder.sources.retries import RetryPolicy
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.progress import Progress
from nodebake.builder.util.statefile import StateFile

IMPORTED = "import"  # section of the lock file: "created" and "sha256" of the last imported export


@dataclass(kw_only=True)
class BuildHost:
    """The machine that runs Nodebake: its build directory, its download settings and the hosts that did not answer."""

    build: Path
    progress: Progress
    choices: StateFile  # the cluster's lock file
    site: str = ""  # the cluster's name if other sites share the lock file
    mirror: str | None = None  # URL or directory that replaces upstream: https://HOST/PATH -> MIRROR/HOST/PATH
    hosts: tuple[DownloadHost, ...] = ()  # `downloads.hosts`
    named_hosts: frozenset[str] = frozenset()  # the result of known_hosts.named_in()
    source: Source | None = None  # set by `doit source=`
    accepted: frozenset[str] = frozenset()  # set by `doit accept=`: the keys of refusals that the operator overrides
    silent_hosts: dict[str, BakeError] = field(default_factory=dict)  # failed in this run; not contacted again
    is_cut_off: bool = False  # all release hosts were probed in this run, and none has answered
    retries: RetryPolicy = field(default_factory=RetryPolicy)
    run_id: UUID = field(default_factory=uuid4, init=False)  # marks the Debian indexes that this run has verified

    @cached_property
    def cache(self) -> Cache:
        return Cache(self.build / "downloads")

    @property
    def imported(self) -> str:
        """The date of the export that this site builds from, such as "2026-01-31 08:00:00 UTC". Empty without one."""
        return str(self.choices.get(IMPORTED, "created") or "")

    def require_network(self, wanted: str) -> None:
        """Raise BakeError if the build uses an import. `wanted` names what would be downloaded or compiled."""
        if self.imported:
            raise BakeError(
                f"cannot get {wanted}: this site directory downloads nothing, "
                f"and has only the export of {self.imported}",
                where=self.choices.path,
                remedy="check that names, versions and signedBy keys match the connected host's. For new software, "
                "make the same change there and run doit export. Then run doit import here. If only the download "
                "cache or its key is new or damaged, import the last export again",
            )

    def settings_for(self, url: str) -> DownloadHost | None:
        """Return the entry of `downloads.hosts` for the host and port of a URL."""
        host = urlsplit(url).netloc.lower().removesuffix(":443")
        return next((entry for entry in self.hosts if entry.host == host), None)
