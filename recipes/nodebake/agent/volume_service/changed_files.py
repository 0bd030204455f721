"""Decide whether restic may take a file with the same size and mtime for unchanged.

restic also compares inodes and ctimes, so it would read all of a clone. This node therefore remembers the originals'
inodes and ctimes of each volume's last copy. Without that record, a copy is slower, but still right.
"""

from __future__ import annotations

import logging
import time
from array import array
from contextlib import suppress

from ..host.files import write_atomic
from ..host.system import System
from ..volumes.scan import MAX_FILES, Scan

log = logging.getLogger(__name__)

_RECORDS = "/var/lib/nodebake/copied-files"  # for each PersistentVolume: Scan.fingerprint, followed by Scan.marks
_KEPT_S = 30 * 24 * 3600


def are_possible(system: System, volume: str, fingerprint: str, present: Scan) -> bool:
    """Return whether a file may have new data with the size and mtime that it had in the copy with `fingerprint`."""
    marks = array("Q")
    try:
        record = (system.path(_RECORDS) / volume).read_bytes()
        marks.frombytes(record[len(fingerprint) :])
    except (OSError, ValueError):
        return True
    if not record.startswith(fingerprint.encode()) or present.count > MAX_FILES:
        return True
    earlier = dict(zip(marks[::2], marks[1::2], strict=False))
    pairs = zip(present.marks[::2], present.marks[1::2], strict=True)
    return any(earlier.get(outside, identity) != identity for outside, identity in pairs)


def remember(system: System, volume: str, copied: Scan) -> None:
    """Record the files of a consistent copy, and delete the records that nobody has renewed."""
    records = system.path(_RECORDS)
    if copied.count <= MAX_FILES:
        try:
            write_atomic(records / volume, copied.fingerprint.encode() + copied.marks.tobytes(), mode=0o600)
        except OSError as error:  # the disk may be full
            log.debug("cannot record the files of %s: %s", volume, error)
    for record in records.glob("*"):
        with suppress(OSError):
            if abs(time.time() - record.stat().st_mtime) > _KEPT_S:
                record.unlink()
