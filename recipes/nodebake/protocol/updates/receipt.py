"""The receipt: a small file in which a site reports what it runs. It has no secret, and no signature.

A control plane produces the text, and its agent or the plug-in writes it to the media. To the build host, a receipt is
untrusted input.
"""

from __future__ import annotations

import json
import os
import stat
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, is_dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

from ..typed_json import Reader
from .deadlines import Deadline
from .generation import Generation

SUFFIX = "-receipt.json"
MAX_BYTES = 1 << 20
MAX_TEXT = 200  # characters of each text
_YEARS = range(1970, 9999)  # near the limits of datetime, a change of the time zone overflows
_MAX_NUMBER = 1 << 53
_REMEDY = "Delete the file. To get a new one, run at the site: kubectl nodebake receipt"


class Release(NamedTuple):
    """A Helm release. `name` is NAMESPACE/NAME, `state` is "deployed" if all is well, and unknown values are ""."""

    name: str
    chart: str
    chart_version: str
    state: str


class Machines(NamedTuple):
    """Numbers of machines.

    Attributes:
        total: All machines of the cluster.
        healthy: Those that report no problem.
        at_target: Those that have Receipt.generation.
        behind: Those that report an earlier state. The remaining machines are ahead, or do not report.
    """

    total: int = 0
    healthy: int = 0
    at_target: int = 0
    behind: int = 0


@dataclass(frozen=True)
class Receipt:
    """The state of a site at one time.

    Attributes:
        cluster: The cluster's name.
        cluster_id: The ID from the cluster's secret store.
        written: The time by a control plane's clock.
        generation: The target: the generation that an operator has confirmed last, or that was installed.
        is_finished: Whether the rollout of `generation` has finished. Machines that were offline may still be behind.
        is_rollback: Whether a rollback has led to `generation`.
        base: The last generation that has finished and is not withdrawn, or None, as after a restore of etcd.
            The next bundle may build on it.
        is_base_installed: Whether `base` has come only on ISOs or tarballs. Other machines may then have older ISOs, so
            `base` may lower the base of the next bundle, but must not raise it.
        sequence: Higher for each confirmed plan, also for a rollback. Orders receipts even if the clock was wrong.
        kubernetes: The version in `generation`, or "" if it is unknown.
        problems: Kind -> number of the problems in `nodebake status --cluster`. Their texts could quote a secret.
        last_backup: The oldest among the last good copies of etcd and of each application. None if one has no copy.
        next_expiry: The first deadline of the certificates.
    """

    cluster: str
    cluster_id: str
    written: datetime
    generation: Generation
    is_finished: bool
    is_rollback: bool = False
    base: Generation | None = None
    is_base_installed: bool = False
    sequence: int = 0
    kubernetes: str = ""
    machines: Machines = field(default_factory=Machines)
    problems: Mapping[str, int] = field(default_factory=dict)
    has_backup_target: bool = False
    last_backup: datetime | None = None
    next_expiry: Deadline | None = None
    releases: Sequence[Release] = ()

    @property
    def is_healthy(self) -> bool:
        """True if `nodebake status --cluster` has found no problem."""
        return not self.problems

    def to_json(self) -> str:
        """Return the content of the file."""
        return json.dumps(_document(self), indent=1) + "\n"


RECEIPT = Reader(Receipt, "the receipt", _REMEDY)


def file_name(cluster: str) -> str:
    """Return the name of a cluster's receipt."""
    return cluster + SUFFIX


def read(path: Path) -> Receipt | None:
    """Return the receipt in an untrusted file, or None if the file does not exist. Its texts are safe to print.

    Raises:
        UnreadableRecord: The file is unreadable, a link, not a regular file, too large, or not a receipt.
    """
    reader = RECEIPT.at(str(path), _REMEDY)
    try:
        if not stat.S_ISREG(path.lstat().st_mode):
            raise reader.error("it is not a regular file")
        with os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
            content = file.read(MAX_BYTES + 1)
    except (FileNotFoundError, NotADirectoryError):
        return None
    except OSError as error:
        raise reader.error(error.strerror or str(error)) from None
    if len(content) > MAX_BYTES:
        raise reader.error(f"it is larger than {MAX_BYTES >> 20} MiB")
    receipt = reader.parse(content)
    if not all(map(_is_plausible, _values(receipt))):
        raise reader.error("it has a text, a number or a time that no site writes")
    return receipt


def _document(value: Any) -> Any:
    """Return a value for JSON, with names for the fields of tuples, so that people can read the file."""
    if is_dataclass(value):
        return _document(vars(value))
    if hasattr(value, "_asdict"):
        return _document(value._asdict())
    if isinstance(value, Mapping):
        return {key: _document(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return list(map(_document, value))
    return value.isoformat(timespec="seconds") if isinstance(value, datetime) else value


def _values(value: Any) -> Iterator[Any]:
    """Yield all keys and single values of a record."""
    if is_dataclass(value):
        yield from _values(vars(value))
    elif isinstance(value, Mapping):
        yield from _values(list(value.items()))
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _values(item)
    else:
        yield value


def _is_plausible(value: object) -> bool:
    if isinstance(value, str):
        return len(value) <= MAX_TEXT and value.isprintable()
    if isinstance(value, datetime):
        return value.year in _YEARS
    return not isinstance(value, int) or 0 <= value < _MAX_NUMBER
