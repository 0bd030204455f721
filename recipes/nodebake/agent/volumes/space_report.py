"""A node's report on the claims and the disks that run short, and its lines in `nodebake status`."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace

from nodebake.protocol import paths
from nodebake.protocol.backups import claims
from nodebake.protocol.typed_json import Reader, UnreadableRecord
from nodebake.protocol.types import Json

from ..host.log import printable
from ..host.system import System
from .set_aside_list import describe_size

ANNOTATION = "nodebake.local/space"
FILE = f"{paths.VOLUME_RUNTIME}/space.json"
_CLAIM = re.compile(r"[a-z0-9][a-z0-9-]{0,62}/[a-z0-9][a-z0-9.-]{0,252}")
_NEARLY_FULL = 85  # percent
_FULL = 99
_STEP = 5
_LARGE_SHARE = 0.1  # of a disk. A smaller claim is not the reason why that disk runs short


@dataclass(frozen=True)
class Usage:
    """The bytes that the claim NAMESPACE/CLAIM uses, and its limit, or 0 if it has none."""

    claim: str
    used: int
    limit: int

    @property
    def percent(self) -> int:
        """The used part of the limit, rounded down."""
        return min(100, 100 * self.used // self.limit) if self.limit else 0

    @property
    def is_nearly_full(self) -> bool:
        """True if the claim should be enlarged."""
        return self.percent >= _NEARLY_FULL

    def rounded(self) -> Usage:
        """Return the usage in steps, because every node gets each change of a Node."""
        percent = 100 if self.percent >= _FULL else self.percent - self.percent % _STEP
        return replace(self, used=(self.limit * percent + 99) // 100)

    def describe(self) -> str:
        """Return the warning, with a command that doubles the size."""
        namespace, _, name = self.claim.partition("/")
        state = "is full" if self.percent >= _FULL else f"is at least {self.percent}% full"
        patch = json.dumps({"spec": {"resources": {"requests": {"storage": _quantity(2 * self.limit)}}}})
        command = f"kubectl -n {namespace} patch pvc {name} -p '{patch.replace(' ', '')}'"
        return f"the claim {self.claim} {state} (its size is {_quantity(self.limit)}). To enlarge it: {command}"


@dataclass(frozen=True)
class ShortDisk:
    """A disk that runs short.

    Attributes:
        mount_point: Its path on the node.
        size: Its bytes.
        claims: NAMESPACE/CLAIM, or the path of a volume whose claim is unknown -> bytes, for its largest volumes.
        set_aside: The same for its set-aside data.
    """

    mount_point: str
    size: int
    claims: dict[str, int]
    set_aside: dict[str, int]

    @property
    def culprits(self) -> list[str]:
        """The claims that take a large part of the disk."""
        return [
            name for name, size in self.claims.items() if _CLAIM.fullmatch(name) and size > _LARGE_SHARE * self.size
        ]

    def describe(self, node: str) -> str:
        """Return the warning, with the ways to free the disk."""
        text = f"the disk {printable(self.mount_point)} of {node} runs short."
        if self.claims:
            text += f" Its largest claims: {_sizes(self.claims)}. Delete files through their applications."
        if self.set_aside:
            text += f" Its largest set-aside data: {_sizes(self.set_aside)}."
        command = f"kubectl nodebake free --node {node}"
        return f"{text} The data of a deleted claim is only set aside. To see and delete such data: {command}"


@dataclass(frozen=True)
class Report:
    """The claims and the disks of one node that need attention.

    Attributes:
        nearly_full: The claims of its pods that should be enlarged.
        unlimited: NAMESPACE/CLAIM of those that have no limit, although their file system has quotas.
        short_disks: The disks with volumes or set-aside data that run short.
    """

    nearly_full: list[Usage] = field(default_factory=list)
    unlimited: list[str] = field(default_factory=list)
    short_disks: list[ShortDisk] = field(default_factory=list)

    def warnings(self, node: str) -> Iterator[tuple[list[str], str]]:
        """Yield the affected claims and the text of each warning."""
        yield from ((disk.culprits, disk.describe(node)) for disk in self.short_disks)
        yield from (([usage.claim], usage.describe()) for usage in self.nearly_full)


_REPORT = Reader(Report, "a node's report on full claims", "That node writes the report again within five minutes")


def describe_unlimited(names: str) -> str:
    """Return the note about the claims without a limit."""
    return f"these claims have no limit until you enlarge them to more than their data: {names}"


def of_node(node: Json) -> Report:
    """Return the untrusted report on a Node, or raise UnreadableRecord."""
    report = _REPORT.parse(claims.annotations_of(node).get(ANNOTATION, "{}"))
    names = [*report.unlimited, *(usage.claim for usage in report.nearly_full)]
    sizes = [size for usage in report.nearly_full for size in (usage.used, usage.limit)]
    sizes += [
        size for disk in report.short_disks for size in (disk.size, *disk.claims.values(), *disk.set_aside.values())
    ]
    if not all(map(_CLAIM.fullmatch, names)) or not all(0 <= size < 1 << 63 for size in sizes):
        raise _REPORT.error("a name or a size is invalid")
    return report


def of_machine(system: System) -> Report:
    """Return the report that this machine has published."""
    try:
        return _REPORT.parse(system.text(FILE) or "{}")
    except UnreadableRecord as error:
        system.record_unreadable(FILE, error.problem)
        return Report()


def _sizes(sizes: Mapping[str, int]) -> str:
    return ", ".join(f"{printable(name, 320)} ({describe_size(size)})" for name, size in sizes.items())


def _quantity(size: int) -> str:
    mebibytes = math.ceil(size / (1 << 20))
    return f"{mebibytes}Mi" if mebibytes % 1024 else f"{mebibytes // 1024}Gi"
