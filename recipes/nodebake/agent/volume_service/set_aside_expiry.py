"""Delete set-aside data whose term has ended, or earlier if its disk runs short and a copy has the same data.

The data of a deleted claim stays for seven days, and a clone for as long as its update can be rolled back.
The days are counted while this program runs, with the monotonic clock. So no date, right or wrong, can shorten them.
"""

from __future__ import annotations

import json
import logging
import math
import time
from collections.abc import Callable, Container
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.typed_json import Reader, UnreadableRecord

from ..host import generations
from ..host.files import write_atomic
from ..host.system import System
from ..volumes import scan, set_aside
from ..volumes.directory import Directory
from ..volumes.set_aside import Entry
from . import headroom

log = logging.getLogger(__name__)

AGES = "/var/lib/nodebake/set-aside.json"
_PROBLEMS = f"{paths.VOLUME_RUNTIME}/short-disks"
_DAY_S = 24 * 3600
_KEPT_S = 7 * _DAY_S
_PAUSE_S = 10
_LONGEST_STEP_S = 600  # the monotonic clock can jump too, when a virtual machine continues after a pause
_SAVE_S = 600  # a crash prolongs the term by at most this
_MEASURING_S = 10  # in one round, so that a disk that runs short does not wait for thousands of sizes


@dataclass
class _Account:
    """The known facts of an entry: the seconds for which it has been kept, and its bytes."""

    age_s: float = 0
    size: int | None = None


_ACCOUNTS = Reader(dict[str, _Account], AGES, "The seven days begin again")


def entries(system: System) -> list[Entry]:
    """Return this node's entries with their sizes and terms, the oldest first."""
    accounts = _read(system)
    return [_described(entry, accounts.get(entry.key, _Account())) for entry in set_aside.scan(system)]


def problems(system: System) -> list[str]:
    """Return one line for each disk that runs short, and still has data that was set aside."""
    return (system.text(_PROBLEMS) or "").splitlines()


class Expiry:
    """Counts the age of this node's entries, measures them, and deletes those that may go.

    Args:
        system: This machine.
        node: The name of its Node.
        awaited: Returns the directories of the lost volumes that pods wait for. After a restore of etcd, a deleted
            claim can be back, and its data must then stay.
        digests: Returns the result of verified_copies.digests().
    """

    def __init__(
        self, system: System, node: str, awaited: Callable[[], Container[str]], digests: Callable[[], dict[str, str]]
    ) -> None:
        self._system = system
        self._node = node
        self._awaited = awaited
        self._digests = digests
        self._accounts = _read(system)
        self._counted_at = time.monotonic()
        self._saved_at = time.monotonic()
        self._saved: list[Entry] = []
        self._own_digests: dict[str, str] = {}  # Entry.key -> digest, so that differing data is read only once

    def reconcile(self) -> float:
        """Do one round, and return the seconds until the next one."""
        set_aside.finish_freeing(self._system)
        found = set_aside.scan(self._system)
        self._count(found)
        reasons = self._outdated_clones(found)
        for entry in found:
            if entry.is_deleted and self._accounts[entry.key].age_s >= _KEPT_S:
                reasons[entry] = "it has been kept for seven days"
        kept = [entry for entry in found if not (entry in reasons and self._free(entry, reasons[entry]))]
        self._relieve_disks(kept)
        self._measure(kept)
        self._save([_described(entry, self._accounts[entry.key]) for entry in kept])
        return _PAUSE_S

    def _count(self, found: list[Entry]) -> None:
        now = time.monotonic()
        step_s = min(now - self._counted_at, _LONGEST_STEP_S)
        self._counted_at = now
        for account in self._accounts.values():
            account.age_s += step_s
        self._accounts = {entry.key: self._accounts.get(entry.key, _Account()) for entry in found}
        for entry in found:
            if entry.is_deleted and entry.volume in self._awaited():
                self._accounts[entry.key].age_s = 0

    def _outdated_clones(self, found: list[Entry]) -> dict[Entry, str]:
        """Return each clone that no rollback can use -> the reason."""
        clones = [entry for entry in found if entry.rollback_generation is not None]
        target = generations.record(self._system).target if clones else None
        if target is None:
            return {}
        youngest_s: dict[tuple[str, int | None], float] = {}
        for entry in clones:
            age_s = self._accounts[entry.key].age_s
            youngest_s[entry.volume, entry.rollback_generation] = min(
                age_s, youngest_s.get((entry.volume, entry.rollback_generation), age_s)
            )
        reasons = {}
        for entry in clones:
            if target.rollback_build and (entry.rollback_generation or 0) < target.rollback_build.number:
                reasons[entry] = "its update can no longer be rolled back"
            # After a rollback, the earlier clone is needed until the next attempt has really begun.
            elif (
                not target.is_rollback
                and self._accounts[entry.key].age_s > youngest_s[entry.volume, entry.rollback_generation]
            ):
                reasons[entry] = "a later attempt to update has made a new clone"
        return reasons

    def _relieve_disks(self, kept: list[Entry]) -> None:
        """Remove from the disks, and from `kept`, what they can lose. Report the disks that stay short."""
        disks: dict[int, Path] = {}
        by_disk: dict[int, list[Entry]] = {}
        for entry in kept:
            place = set_aside.disk_of(self._system, entry)
            device = place.stat().st_dev
            disks[device] = place
            by_disk.setdefault(device, []).append(entry)
        lines = []
        for device, place in disks.items():
            digests = self._digests() if headroom.is_short(self._system, place) else {}
            for entry in list(by_disk[device] if digests else ()):
                if headroom.is_short(self._system, place) and self._free_if_copied(entry, digests):
                    by_disk[device].remove(entry)
                    kept.remove(entry)
            if by_disk[device] and headroom.is_short(self._system, place):
                lines.append(
                    f"the disk of {place} runs short, and has set-aside data that may be the only copy."
                    f" To see and delete that data: kubectl nodebake free --node {self._node}\n"
                )
        if "".join(lines) != (self._system.text(_PROBLEMS) or ""):
            write_atomic(self._system.path(_PROBLEMS), "".join(lines), mode=0o644)

    def _free_if_copied(self, entry: Entry, digests: dict[str, str]) -> bool:
        if entry.is_deleted:
            is_copied = entry.uid in digests and self._has_digest(entry, digests[entry.uid])
        else:
            is_copied = bool(entry.copy) and entry.copy in digests
        return is_copied and self._free(entry, "its disk runs short, and the backup target has the same data")

    def _has_digest(self, entry: Entry, digest: str) -> bool:
        if self._own_digests.get(entry.key, digest) != digest:
            return False
        try:
            data = Directory(self._system, entry.volume).work / entry.name
            self._own_digests[entry.key] = scan.fingerprint(data)
        except (AgentError, OSError) as error:
            log.warning("cannot compare %s with its copy: %s", entry.key, error)
            return False
        return self._own_digests[entry.key] == digest

    def _free(self, entry: Entry, reason: str) -> bool:
        try:
            if entry.volume in self._awaited() or set_aside.is_held(self._system, entry):
                return False
            set_aside.free(self._system, entry)
        except (AgentError, OSError) as error:
            log.warning("cannot delete %s: %s", entry.key, error)
            return False
        log.info("deleted %s of %s, because %s", entry.name, entry.claim or entry.volume, reason)
        return True

    def _measure(self, kept: list[Entry]) -> None:
        deadline = time.monotonic() + _MEASURING_S
        for entry in kept:
            account = self._accounts[entry.key]
            if account.size is None and time.monotonic() < deadline:
                try:
                    account.size = set_aside.measure(self._system, entry)
                except (AgentError, OSError) as error:  # a restore may have taken the entry
                    log.debug("cannot measure %s: %s", entry.key, error)

    def _save(self, described: list[Entry]) -> None:
        if described != self._saved or (described and time.monotonic() - self._saved_at > _SAVE_S):
            accounts = {entry.key: asdict(self._accounts[entry.key]) for entry in described}
            try:
                write_atomic(self._system.path(AGES), json.dumps(accounts))
            except OSError as error:  # the disk may be full
                log.warning("cannot record the age of the data that was set aside: %s", error)
            self._saved = described
            self._saved_at = time.monotonic()


def _described(entry: Entry, account: _Account) -> Entry:
    days_left = max(0, math.ceil((_KEPT_S - account.age_s) / _DAY_S)) if entry.is_deleted else None
    return replace(entry, size=account.size, days_left=days_left)


def _read(system: System) -> dict[str, _Account]:
    """Return Entry.key -> account. Without the record, data is only kept for longer."""
    try:
        return _ACCOUNTS.parse(system.text(AGES, 1 << 28) or "{}")
    except UnreadableRecord as error:
        log.warning("%s", error)
        return {}
