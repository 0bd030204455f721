"""The state of one build: what every step reads."""

import json
import os
import sys
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import cached_property
from pathlib import Path
from typing import Any

from nodebake.builder.checks.secret_placement import Audit
from nodebake.builder.checks.trial_install.charts import Examination
from nodebake.builder.credentials import rotation, store
from nodebake.builder.credentials.profiles import owner_word
from nodebake.builder.credentials.site_key import SiteKey, in_ci_job
from nodebake.builder.credentials.store_key import Key
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.site.fingerprint import source_code
from nodebake.builder.site.ownership import NO_HISTORY, Ownership
from nodebake.builder.site.paths import Paths
from nodebake.builder.sources import binaries, host_requirements, records
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import hash_file
from nodebake.builder.util.statefile import StateFile
from nodebake.protocol.updates.generation import Generation


@dataclass
class SharedWork:
    """The results that the builds of several sites share, in the memory of one command.

    Attributes:
        has_updated_debian: Whether a build has taken Debian's updates into the shared lock file.
        examinations: Digest of all inputs -> the result of a check of objects and charts, and the notes that it used.
        notes: Digest of the API server's inputs -> the notes of all checks with such a server.
    """

    has_updated_debian: bool = False
    examinations: dict[str, tuple[Examination, dict[str, Any]]] = field(default_factory=dict)
    notes: dict[str, dict[str, Any]] = field(default_factory=dict)


@dataclass(eq=False)  # functions cache results for a Build
class Build:
    """A cluster, the build host and the secret store.

    Attributes:
        store_dir: The secret store's folder.
        now: Current time with time zone; new certificates and tokens are valid from then on.
        key: Opens the secret store if it is encrypted. The site key is added to it.
        generates: Whether missing secrets are generated; False to look at a cluster without changing it.
        round: Build with the keys of this round of the last key rotation; 0 for the keys from before it.
        after: The installed generation of a lost history, which becomes a second parent.
        since: The number of a generation that the cluster has finished.
        receipts: The directory with the site's receipt, if that is not the directory of the bundles.
        debian: The value of `os=`: "current" with Debian's updates, "locked" without them.
        scratch: The folder for the artifacts, ID and history of a throwaway cluster.
        shared: None unless the command builds a directory of sites.
        new_key_file: The file with the key for which this build has encrypted the secret store, if it has.
    """

    cluster: Cluster
    host: BuildHost
    store_dir: Path
    now: datetime
    key: Key = field(default_factory=Key, repr=False)
    generates: bool = True
    round: int | None = None
    after: Generation | None = None
    since: int | None = None
    receipts: Path | None = None
    debian: str | None = None
    scratch: Path | None = None
    shared: SharedWork | None = field(default=None, repr=False)
    new_key_file: Path | None = None

    def __post_init__(self) -> None:
        if self.key.site is None:  # the copies of a build share its key, so that a passphrase is typed once
            self.key = self.key.with_site(self.site_key)

    @cached_property
    def site_key(self) -> SiteKey:
        return SiteKey(self.cluster.name, self.cluster.file, lambda: self.ownership.cluster_id())

    @cached_property
    def paths(self) -> Paths:
        return Paths(self.scratch or self.host.build, self.cluster)

    @property
    def updates_debian(self) -> bool:
        """Return whether `doit update` and `doit export` take Debian's updates. An import brings its own versions."""
        default = "locked" if self.host.imported else self.cluster.packages
        return (self.debian or default) == "current"

    @property
    def code(self) -> str:
        return source_code()

    @cached_property
    def secrets(self) -> store.Secrets:
        """The secrets in the round of this build."""
        return self.newest_secrets if self.round is None else rotation.in_round(self.newest_secrets, self.round)

    @cached_property
    def newest_secrets(self) -> store.Secrets:
        """The content of the secret store. Missing secrets are generated, unless `generates` is false.

        Raises:
            BakeError: If the store is damaged, forged or reverted, or is missing although the cluster exists.
        """
        return self._open_store(renew=False)

    def renew_certificates(self) -> None:
        """Renew the certificates that are due. Raise BakeError as newest_secrets does."""
        self.newest_secrets = self._open_store(renew=True)
        vars(self).pop("secrets", None)

    def _open_store(self, *, renew: bool) -> store.Secrets:
        self.ownership.require_store()
        return store.open(
            self.store_dir,
            self.cluster,
            now=self.now,
            generate=self.generates,
            renew=renew,
            key=self.key,
            creating=self._create,
            opening=self.check_store,
            encrypt_for=self._recipient if self._encrypts_store() else None,
        )

    def _encrypts_store(self) -> bool:
        """Return whether a store without an encrypted file gets one.

        An existing store waits for a person, who can save the key and commit. A store elsewhere is the operator's task.
        """
        is_attended = sys.stderr.isatty() and not in_ci_job()
        return self.has_store_in_site and (is_attended or not store.has_secrets(self.store_dir))

    @property
    def has_store_in_site(self) -> bool:
        """Return whether the secret store is next to the cluster file."""
        return self.store_dir.resolve() == store.default_directory(self.cluster.file).resolve()

    def _recipient(self, cluster_id: str) -> str:
        """Return the recipient of key=FILE, or else that of the site key, which is generated if necessary."""
        key = self.key if self.key.only_recipient() else Key(self.site_key.obtain(cluster_id))
        self.new_key_file = key.file
        self.host.progress.note(f"Encrypting the secret store for the key {key.file}. Save that key.")
        return key.recipients()[0]

    def examine_host(self) -> None:
        """Check the build host's programs, and settle the default versions, which depend on what the host can reach."""
        host_requirements.check(self.cluster, self.host)
        self.cluster = binaries.with_sources(self.cluster, self.host, probe=True)

    def check_store(self, summary: store.Summary) -> None:
        """Raise BakeError unless the cluster's ID and history vouch for a secret store."""
        self.ownership.check_store(self.host.accepted | ({NO_HISTORY} if self.after else set()), summary)

    def rekey(self, owners: Collection[str], kinds: Collection[str] = (), isos: Collection[str] = ()) -> None:
        """Replace secrets as store.rekey() does. From now on, the history refuses the store from before."""
        _ = self.newest_secrets  # checks the store
        self.newest_secrets = store.rekey(
            self.store_dir, self.cluster, owners, now=self.now, kinds=kinds, isos=isos, key=self.key
        )
        vars(self).pop("secrets", None)
        self.ownership.claim(self.newest_secrets, [*map(owner_word, owners), *kinds])

    def store_site_files(self, content: bytes) -> None:
        """Replace Secrets.site_files. From now on, the history refuses the store from before."""
        self.newest_secrets = store.write_site_files(self.store_dir, self.cluster, self.key, content)
        vars(self).pop("secrets", None)
        self.ownership.claim(self.newest_secrets)

    def with_secrets(self, secrets: store.Secrets) -> Build:
        """Return the same build with the secrets of another round of a key rotation."""
        other = replace(self)
        other.newest_secrets = self.newest_secrets
        other.secrets = secrets
        return other

    def throwaway(self, cluster: Cluster, folder: Path, lock: StateFile | None = None) -> Build:
        """Return the next build of the temporary cluster in `folder`, with this build's locked versions.

        Args:
            lock: Another lock file, whose entries take precedence.
        """
        host = replace(self.host, choices=StateFile(folder / self.host.choices.path.name))
        host.choices.path.unlink(missing_ok=True)  # the previous build's entries may be deleted in this lock file
        for choices in filter(None, (self.host.choices, lock)):
            host.choices.update(choices.read())
        return Build(cluster, host, folder / ".secrets", self.now, debian=self.debian or "locked", scratch=folder)

    def _create(self) -> None:
        if self.scratch:
            return
        self.ownership.check_new()
        self.host.progress.note(
            f"Creating a new cluster, {self.cluster.name}, with its keys in {self.store_dir}. Machines that were "
            "installed with other keys cannot join this cluster."
        )

    @cached_property
    def ownership(self) -> Ownership:
        cluster = replace(self.cluster, file=self.scratch / self.cluster.file.name) if self.scratch else self.cluster
        return Ownership(cluster, self.store_dir, self.paths.folder)

    @property
    def record_digests(self) -> StateFile:
        """The digests of the records in the build folder. They depend on this host's paths, so git ignores them."""
        return StateFile(self.store_dir / ".records.json")

    def remember_lock(self) -> None:
        """Record that the records in the build folder agree with the lock file as it is now."""
        self.record_digests.remember("lock", "sha256", self._lock_digest())

    def follow_lock(self) -> None:
        """Make the steps that read the lock file run again if something else has changed it, such as `git pull`."""
        if not self.agrees_with_lock():
            self.record_digests.path.unlink(missing_ok=True)
            self.remember_lock()

    def agrees_with_lock(self) -> bool:
        """Return whether the lock file is unchanged since remember_lock()."""
        return self.record_digests.get("lock", "sha256") == self._lock_digest()

    def _lock_digest(self) -> str:
        return hash_file(self.host.choices.path) if self.host.choices.path.exists() else ""

    @cached_property
    def audit(self) -> Audit:
        return Audit(self.cluster, self.secrets)

    @cached_property
    def mtime(self) -> int:
        """Modification time of all files in artifacts, in seconds since 1970.

        SOURCE_DATE_EPOCH if set, else the time when the cluster's keys were generated.
        """
        epoch = os.environ.get("SOURCE_DATE_EPOCH", "")
        if not epoch:
            return int(self.secrets.generated.timestamp())
        if not epoch.isdecimal():
            raise BakeError(
                f'cannot use SOURCE_DATE_EPOCH: it must be whole seconds since 1970, got "{epoch}"',
                remedy="correct or unset it",
            )
        return int(epoch)

    def record(self, kind: str, name: str) -> Path:
        """Return the path of an earlier step's record.

        Raises:
            BakeError: If the record was changed since.
        """
        return records.verified(self.paths.record(kind, name), self.record_digests)

    def chart_crds(self) -> dict[str, list[Object]]:
        """Return NAMESPACE/NAME of each release -> the objects of its crds/, after the step Charts."""
        return json.loads(self.record("charts", "crds").read_bytes()) if self.cluster.helm_charts else {}
