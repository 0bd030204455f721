"""Publish which claims of this node are nearly full or have no limit, and what fills a disk that runs short."""

from __future__ import annotations

import json
import shutil
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path

from ...host.system import System, run
from ...volumes import set_aside, space_report
from ...volumes.directory import Directory, LocalVolume, declared
from ...volumes.space_report import Report, ShortDisk, Usage
from .. import headroom, set_aside_expiry
from ..publication import Publication

_PAUSE_S = 10
_MEASURE_S = 300
_NAMED = 3  # of the claims on a disk, and of those whose data is set aside there
_MAX_CLAIMS = 100  # every node watches all Nodes


@dataclass
class _Contents:
    """NAMESPACE/CLAIM, or the path of a volume whose claim is unknown -> bytes."""

    claims: Counter[str] = field(default_factory=Counter)
    set_aside: Counter[str] = field(default_factory=Counter)


class Reporter:
    """Measures only the disks that run short. It needs no pod for that, because the kubelet may have evicted them all.

    Args:
        system: This machine.
        node: The name of its Node.
        volumes: Returns NAMESPACE/CLAIM -> volume, for the claims of this node's pods.
        usages: Returns Limiter.usages.
    """

    def __init__(
        self,
        system: System,
        node: str,
        volumes: Callable[[], Mapping[str, LocalVolume]],
        usages: Callable[[], Sequence[Usage]],
    ) -> None:
        self._system = system
        self._volumes = volumes
        self._usages = usages
        self._publication = Publication(system, node, space_report.ANNOTATION, space_report.FILE)
        self._sizes: dict[str, tuple[int, float]] = {}  # the path of a volume -> its bytes, and when they expire

    def reconcile(self) -> float:
        """Publish the report if it has changed, and return the seconds until the next call."""
        usages = self._usages()
        report = Report(
            [usage.rounded() for usage in usages if usage.is_nearly_full][:_MAX_CLAIMS],
            [usage.claim for usage in usages if not usage.limit][:_MAX_CLAIMS],
            self._short_disks(),
        )
        self._publication.update(json.dumps(asdict(report)) if report != Report() else "")
        return _PAUSE_S

    def _short_disks(self) -> list[ShortDisk]:
        system = self._system
        self._sizes = {path: known for path, known in self._sizes.items() if time.monotonic() < known[1]}
        volumes = {path: path for path in declared(system)}
        volumes |= {volume.path: claim for claim, volume in self._volumes().items()}
        for parent in set_aside.claim_directories(system):
            found = (f"{parent}/{path.name}" for path in system.path(parent).glob("pvc-*"))
            volumes |= {path: set_aside.claim_of(path) or path for path in found}
        disks: dict[Path, _Contents] = defaultdict(_Contents)
        for path, name in volumes.items():
            if disk := self._short_disk_of(path):
                disks[disk].claims[name] += self._size(path)
        for entry in set_aside_expiry.entries(system):
            if disk := self._short_disk_of(entry.volume):
                disks[disk].set_aside[entry.claim or entry.volume] += entry.size or 0
        return [
            ShortDisk(str(disk), shutil.disk_usage(disk).total, _largest(found.claims), _largest(found.set_aside))
            for disk, found in sorted(disks.items())
        ]

    def _short_disk_of(self, volume: str) -> Path | None:
        """Return the mount point of a volume's disk if that disk runs short. The volume may be missing."""
        path = self._system.path(volume).resolve()
        with suppress(OSError):  # a failed disk must not hide the others
            disk = next(place for place in (path, *path.parents) if place.is_mount())
            return disk if headroom.is_short(self._system, disk) else None
        return None

    def _size(self, path: str) -> int:
        if path not in self._sizes:
            directory = Directory(self._system, path)
            command = ["du", "--summarize", "--block-size=1", f"--exclude={directory.work}", str(directory.path)]
            words = run(command, seconds=_MEASURE_S).text.split()  # du fails if a file vanishes, but prints the sum
            self._sizes[path] = (int(words[0]) if words else 0, time.monotonic() + _MEASURE_S)
        return self._sizes[path][0]


def _largest(sizes: Counter[str]) -> dict[str, int]:
    return dict(sizes.most_common(_NAMED))
