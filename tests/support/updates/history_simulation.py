"""Two clones of a site and one cluster, in a random order of events, without machines.

The clones have real secret stores and histories. The cluster is a model around the agent's own decisions. The
expectations come from separate bookkeeping: which builds a clone had seen, and what the operator has confirmed.
"""

import json
import random
import shutil
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pyrage
import pytest

from nodebake.agent.update.coordinator import transitions
from nodebake.builder.commands import main
from nodebake.builder.credentials import encryption
from nodebake.builder.site import history
from nodebake.builder.util.errors import BakeError
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.updates import ancestry, approvals
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.rollout import TRANSITIONS, Rollout, RolloutState, Trigger
from nodebake.protocol.updates.target import Build, ClusterTarget
from tests.support import samples
from tests.support.builder.build_host import FILE, Host
from tests.support.builder.cluster_files import merged

STORE = f"ha.yaml.secrets/{encryption.ENCRYPTED}"


@dataclass(frozen=True)
class Source:
    """The wishes in a clone's cluster file, and the IDs of the builds that the clone has seen or has adopted."""

    people: frozenset[str] = frozenset(["bob"])
    objects: frozenset[str] = frozenset("abc")
    payload: str = "one"
    seen: frozenset[str] = frozenset()
    adopted: frozenset[str] = frozenset()


@dataclass(frozen=True)
class Media:
    """The bundle and the ISOs of one build."""

    head: Head
    source: Source
    credentials: frozenset[str]
    omitted: frozenset[str]

    @property
    def id(self) -> str:
        return self.head.generation.digest


@dataclass(frozen=True)
class Etcd:
    """The data that a backup has."""

    head: Head
    objects: frozenset[str]
    rollout: Rollout | None = None


Commit = tuple[Source, dict[str, bytes]]


class Clone:
    def __init__(self, root: Path, key: encryption.Key) -> None:
        self.host = Host(root)
        self.key = key
        self.source = Source()

    def file(self) -> Path:
        people = ["admin", *sorted(self.source.people)]
        users = [{"name": f"{name}-login", "sshAuthorizedKeys": [samples.SSH_KEY]} for name in people]
        access = json.dumps({"machineUsers": users, "clusterAdmins": people})
        addons = json.dumps({"storageClasses": sorted(self.source.objects)})
        self.host.set_payload(self.source.payload)
        return self.host.file("ha.yaml", merged(FILE, f"access: {access}", f"addons: {addons}"))

    def build(self, **arguments: Any) -> Media:
        build = self.host.record(self.file(), key=self.key, **arguments)
        recorded = history.recorded(build)
        self.source = replace(self.source, seen=self.source.seen | {recorded.newest.digest})
        credentials = {*map(build.secrets.admin_user, build.cluster.admins), build.secrets.tokens["control-1"].bearer}
        omitted = history.bundle_scope(recorded, is_complete=False).omitted
        return Media(Head(history.lineage(build), recorded.facts), self.source, frozenset(credentials), omitted)

    def rekey(self, names: list[str]) -> None:
        main.rekey(self.host.create_build(self.file(), key=self.key), names)

    def commit(self) -> Commit:
        return self.source, {name: (self.host.root / name).read_bytes() for name in (STORE, "ha.history")}

    def check_out(self, commit: Commit) -> None:
        """Become a new, shallow clone of a commit, so that only the cluster can notice a fork."""
        (self.host.root / STORE).with_name(".history").unlink(missing_ok=True)
        self.source, files = commit
        for name, data in files.items():
            (self.host.root / name).write_bytes(data)


class Site:
    """Each public method is one event, and asserts the rules that concern it.

    Attributes:
        outcomes: How often each situation has occurred.
    """

    def __init__(self, folder: Path, seed: int) -> None:
        self.outcomes = Counter[str]()
        self._random = random.Random(seed)  # noqa: S311
        identity = folder / "identity"
        identity.touch(0o600)
        identity.write_text(f"{pyrage.x25519.Identity.generate()}\n")
        self._clones = [Clone(folder / name, encryption.Key(identity)) for name in ("ours", "theirs")]
        ours, theirs = self._clones
        main.encrypt(ours.host.create_build(ours.file(), key=ours.key), [])
        first = ours.build()
        shutil.copytree(ours.host.root, theirs.host.root)
        theirs.source = ours.source
        self._commits = [ours.commit()]
        self._media = [first]
        # The cluster
        self._disk = first.head
        self._etcd = self._backup = Etcd(first.head, first.source.objects)
        self._revision = 1
        self._target = ClusterTarget.first(Build(first.head.generation))
        self._payload = first.source.payload  # of the newest confirmed build, which outlasts a rollback
        self._stored = set[str]()  # the blobs that bundles have brought, and that control planes still keep
        # The bookkeeping
        self._newest = self._finished = first
        self._line = set(first.source.seen)
        self._revoked = set[str]()
        self._confirmed = frozenset[str]()

    def run(self, steps: int) -> None:
        weights = {
            self.build: 4,
            self.rekey: 1,
            self.pull: 3,
            self.revert_everything: 1,
            self.adopt: 1,
            self.carry_a_bundle: 10,
            self.install_an_iso: 3,
            self.advance: 16,
            self.roll_back: 2,
            self.abort: 1,
            self.reboot: 2,
            self.back_up: 4,
            self.restore: 2,
        }
        for event in self._random.choices(list(weights), list(weights.values()), k=steps):
            print(event.__name__)
            event()
            self._prune()
            assert self._head().generation == self._newest.head.generation, "only a confirmed plan moves the cluster"

    def build(self) -> None:
        clone = self._random.choice(self._clones)
        clone.source = replace(
            clone.source,
            people=clone.source.people ^ {self._random.choice(["bob", "carol"])},
            objects=clone.source.objects ^ {self._random.choice("abc")},
            payload=self._random.choice([clone.source.payload, "one", "two"]),
        )
        moves_base = self._finished.id in clone.source.seen and self._random.random() < 0.5
        self._publish(clone, since=self._finished.head.generation.number if moves_base else None)

    def rekey(self) -> None:
        """Replace a credential, and try to build with the store from before."""
        clone = self._random.choice(self._clones)
        _, before = clone.commit()
        clone.rekey([self._random.choice(["admin.conf", "control-1"])])
        after = clone.commit()
        clone.check_out((clone.source, {STORE: before[STORE]}))
        with pytest.raises(BakeError, match="it is older than"):
            clone.build()
        clone.check_out(after)
        self._publish(clone)

    def pull(self) -> None:
        commit = [commit for commit in self._commits if self._newest.id in commit[0].seen][-1]
        self._random.choice(self._clones).check_out(commit)

    def revert_everything(self) -> None:
        self._random.choice(self._clones).check_out(self._random.choice(self._commits))

    def adopt(self) -> None:
        """Follow the cluster's refusals, as a site does that has lost its history. That must always work."""
        clone = self._random.choice(self._clones)
        if self._newest.id in clone.source.seen:
            return
        clone.source = replace(clone.source, adopted=clone.source.adopted | {self._newest.id})
        media = self._publish(clone, after=self._head().generation)
        error = ancestry.bundle_refusal(media.head, self._head(), self._newest.id)
        if media.credentials & self._revoked:
            assert "doit rekey" in str(error), "a revoked credential stays refused"
            self.outcomes["revoked credential"] += 1
        if error:
            clone.rekey(str(error).partition("doit rekey ")[2].partition(" &&")[0].split())
            media = self._publish(clone)
        assert ancestry.bundle_refusal(media.head, self._head(), self._newest.id) is None

    def carry_a_bundle(self) -> None:
        media = self._random.choice(self._random.choice([self._media, self._media[-2:], self._media[-1:]]))
        types_id = self._random.random() < 0.7
        error = ancestry.bundle_refusal(media.head, self._head(), self._newest.id if types_id else "")
        descends = self._newest.id in media.source.seen
        adopts = not descends and self._newest.id in media.source.adopted
        if not descends and not (adopts and types_id):
            assert error, "the cluster takes only descendants, and adoptions whose ID was typed"
            self.outcomes["unconfirmed adoption" if adopts else "fork or ancestor"] += 1
        elif media.credentials & self._revoked:
            assert "doit rekey" in str(error), "a revoked credential stays refused"
            self.outcomes["revoked credential"] += 1
        elif error:
            assert adopts and "doit rekey" in str(error), "only a revocation in a skipped bundle may be the reason"
        else:
            self._check_plan(media)
            if not self._is_busy() and self._random.random() < 0.8:  # otherwise a dry run
                self.outcomes["adoption" if adopts else "update"] += 1
                self._start_update(media)

    def install_an_iso(self) -> None:
        media = self._random.choice(self._media)
        error = ancestry.artifact_refusal(media.head, self._head(), None)
        if media.id in self._line:
            assert error is None, "a machine with an ancestor is only behind"
        elif self._newest.id not in media.source.seen:
            assert error, "an ISO neither forks nor adopts"
            self.outcomes["forked ISO"] += 1
        else:
            assert error is None
            self._accept(media)
        self._disk = self._head().advance(media.head)

    def advance(self) -> None:
        rollout = self._etcd.rollout
        trigger = Trigger.REBOOTED if rollout and rollout.is_reboot else Trigger.DONE
        if rollout and (rollout.state, trigger) in TRANSITIONS:
            self._store(transitions.move(rollout, trigger, ""))
            if rollout.state == RolloutState.COMMITTING and rollout.target == self._target:
                self._target = replace(self._target, is_finished=True)
                if not rollout.is_rollback:
                    self._finished = self._wanted()
                    self._stored &= {self._payload}

    def roll_back(self) -> None:
        if self._target.rollback_build:
            self._confirm(self._target.rollback_build)
            self.outcomes["rollback with removals"] += bool(self._confirmed)

    def abort(self) -> None:
        with suppress(UpdateError):
            if self._etcd.rollout:
                self._store(transitions.abort(self._etcd.rollout))
                self._confirmed = frozenset()

    def reboot(self) -> None:
        if not self._is_busy():
            self.outcomes["reboot with pending removals"] += bool(self._pending())
            self._store(transitions.start(replace(self._offer(), is_reboot=True), 0))

    def back_up(self) -> None:
        self._backup = self._etcd

    def restore(self) -> None:
        self.outcomes["restore of an older generation"] += self._backup.head != self._disk
        self._etcd = self._backup
        self._revision += approvals.RESTORE_STEP
        self._confirmed = frozenset()

    def _publish(self, clone: Clone, **arguments: Any) -> Media:
        self._media.append(clone.build(**arguments))
        self._commits.append(clone.commit())
        return self._media[-1]

    def _head(self) -> Head:
        head = ancestry.combine([self._etcd.head, self._disk])
        assert head
        return head

    def _check_plan(self, media: Media) -> None:
        plan = "\n".join(ancestry.describe(media.head, self._head()))
        for name in media.source.people ^ self._newest.source.people:
            assert f"{name}-login" in plan and "administrators" in plan
        if media.source.payload in media.omitted:
            assert self._payload == media.source.payload, "a bundle leaves out only what the cluster has"
            assert self._payload in {self._media[0].source.payload, *self._stored}, "a worker may have been off"
            self.outcomes["omitted payload"] += 1
        self.outcomes["skipped bundle"] += len(media.source.seen - self._line) > 1

    def _accept(self, media: Media) -> None:
        self._revoked |= self._newest.credentials - media.credentials
        self._line |= media.source.seen
        self._newest = media

    def _start_update(self, media: Media) -> None:
        self._accept(media)
        self._disk = self._head().merge(media.head)
        self._etcd = replace(self._etcd, head=self._disk)
        self._payload = media.source.payload
        self._stored &= {self._finished.source.payload, self._payload}
        self._stored |= {self._payload} - media.omitted
        self._confirm(Build(media.head.generation))

    def _confirm(self, build: Build) -> None:
        self._target = self._target.moved_to(build, now=0)
        self._etcd = replace(self._etcd, objects=self._etcd.objects | self._wanted().source.objects)
        self._confirmed = frozenset(self._pending())
        offer = replace(self._offer(), target=self._target, is_rollback=self._target.is_rollback)
        self._store(transitions.confirm(transitions.start(offer, 0), self._pending(), self._revision))

    def _wanted(self) -> Media:
        return next(media for media in self._media if media.head.generation == self._target.build.generation)

    def _offer(self) -> Rollout:
        number, digest = self._newest.head.generation
        return Rollout(digest, number, started=0, batch_percent=10, timeout=1, canary_time=1, rounds=(digest,))

    def _store(self, rollout: Rollout) -> None:
        self._etcd = replace(self._etcd, rollout=rollout)

    def _is_busy(self) -> bool:
        return bool(self._etcd.rollout and self._etcd.rollout.is_running)

    def _pending(self) -> dict[str, str]:
        return dict.fromkeys(self._etcd.objects - self._wanted().source.objects, "uid")

    def _prune(self) -> None:
        removed = set(approvals.allowed(self._etcd.rollout, self._revision, self._pending()))
        assert removed <= self._confirmed, "only the last confirmed plan removes, and not after abort or restore"
        self.outcomes["removal"] += len(removed)
        self._etcd = replace(self._etcd, objects=self._etcd.objects - removed)
