"""The claims of a plans.Site, with their nodes and their backup target in memory."""

import io
from collections.abc import Collection, Iterator, Mapping
from contextlib import nullcontext
from dataclasses import replace
from datetime import UTC, datetime
from unittest.mock import Mock

import pytest

from nodebake.agent.backup import restore_point
from nodebake.agent.backup.before_update import Found, Outcome, Trace
from nodebake.agent.backup.set_aside_data import Kept
from nodebake.agent.backup_store.bound_claims import Claim
from nodebake.agent.backup_store.repository import Copy
from nodebake.agent.volumes.set_aside import Entry
from nodebake.protocol import paths
from nodebake.protocol.backups.claims import Coverage, Kind, Method
from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json
from tests.support.updates.plans import Site

_TIME = datetime(2027, 1, 4, 8, 30, tzinfo=UTC)
_REPOSITORY = Mock(is_retired=False)
_ON_NODE = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["worker-1"]}]}


def claim(name: str, method: Method = Method.COMMAND, reason: str = "", *, is_local: bool = True) -> Claim:
    """Return a claim that is older than all updates."""
    manifest = {"metadata": {"uid": "1", "creationTimestamp": "2020-01-01T00:00:00Z"}, "title": name}
    spec = {"local": {"path": "/data"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [_ON_NODE]}}}
    volume = {"metadata": {"name": "volume"}, "spec": spec if is_local else {}}
    return Claim(name, manifest, volume, [], Coverage(method, reason))


class ClaimData:
    """Replaces the package backup. The site has the claims shop/db-0 and blog/files, and updates change `shop`.

    Attributes:
        clone_problem: Why clones fail, or "".
        target_problem: Why the backup target cannot be used, or "".
        mixed: Namespace -> why its clones are not from one instant.
        saved: The name of each claim that an update has asked for, with the generation that the update installs.
        clones: The names of the existing clones, which are numbered from 1.
        copies: The copies at the target, with the numbers of their clones.
        unchanged: The claims that are known to be as they were.
        replaced: The claim and the name of the new data, for each replacement.
        lost_answers: The claims whose node replaces the data, but whose answer does not arrive.
    """

    def __init__(self, site: Site, patch: pytest.MonkeyPatch) -> None:
        self.clone_problem = ""
        self.target_problem = ""
        self.mixed: dict[str, str] = {}
        self.saved: list[tuple[str, int]] = []
        self.clones: set[str] = set()
        self.copies: list[Copy] = []
        self.unchanged: set[str] = set()
        self.replaced: list[tuple[str, str]] = []
        self.lost_answers: set[str] = set()
        self._site = site
        site.claims += [claim("shop/db-0"), claim("blog/files", Method.FILES)]
        site.objects.namespaces = {"shop"}
        replacements = {
            "backup.before_update.take": self._take,
            "backup.before_update.find": self._find,
            "backup_store.catalog.opened": self._open_catalog,
            "backup.downtime.begin": lambda api, names, hold: site.held.update(dict.fromkeys(names, hold)),
            "backup.downtime.describe": lambda api, names: [f"stops and starts again: {name}" for name in names],
            "backup.restore.inspect": self._inspect,
            "backup.restore.replace": self._replace,
        }
        for name, replacement in replacements.items():
            patch.setattr(f"nodebake.agent.{name}", replacement)
        patch.setattr("nodebake.agent.etcd.backup_target.mount_point", lambda _: "")
        patch.setattr("sys.stdin", io.StringIO())

    def add_target(self) -> None:
        self._site.write(paths.BACKUP_TARGET, "{}")

    def _take(
        self,
        _: object,
        names: Collection[str],
        rollback_generation: int | None,
        before: int,
        *,
        attempted: Collection[str],
        mixed: dict[str, str],
    ) -> Iterator[Outcome]:
        assert not self._site.cluster.rollout.deploys(self._site.target), "a hook could run during the copy"
        mixed |= self.mixed
        for name in names:
            self.saved.append((name, before))
            number = len(self.saved)
            problem = "it has one" if name in attempted else self.clone_problem
            clone = None if problem else Kept("worker-1", Entry("/data", f"before-{number}"))
            if clone:
                self.clones.add(clone.entry.name)
            trace = Trace(clone.entry.name if clone else "")
            yield Outcome(name, _TIME.timestamp(), trace, clone, problem, self._copy(name, number))

    def _copy(self, name: str, number: int) -> restore_point.Outcome | None:
        if not self._site.cluster.system.exists(paths.BACKUP_TARGET):
            return None
        if self.target_problem:
            return restore_point.Outcome(name, None, self.target_problem, "0 of yesterday")
        copy = Copy(
            f"copy{number}", name, _TIME, 10**6, Kind.APPLICATION, "", False, None, "1", "worker-1", _REPOSITORY
        )
        self.copies.append(copy)
        return restore_point.Outcome(name, copy)

    def _find(self, _: object, traces: Mapping[str, Trace]) -> dict[str, Found]:
        found = {name: Found(has_changed=name not in self.unchanged) for name in traces}
        for name, trace in traces.items():
            if trace.clone in self.clones:
                found[name] = replace(found[name], clone=Kept("worker-1", Entry("/data", trace.clone)))
        return found

    def _open_catalog(self, _: object) -> nullcontext[Mock]:
        if self.target_problem:
            raise AgentError(self.target_problem)
        return nullcontext(Mock(copies=self.copies))

    def _inspect(self, _: object, manifest: Json) -> Mock:
        return Mock(restored=dict(self.replaced).get(manifest["title"], ""), usable_bytes=10**7)

    def _replace(self, _: object, manifest: Json, source: Kept | Copy) -> list[str]:
        name = manifest["title"]
        assert name in self._site.held, "a pod with the newer code could get the earlier data"
        assert not self._site.cluster.rollout.is_started, "the earlier code could get the migrated data"
        label = source.id if isinstance(source, Copy) else source.entry.name
        self.clones.discard(label)
        self.replaced.append((name, label))
        if name in self.lost_answers:
            raise AgentError("the connection has ended")
        return []
