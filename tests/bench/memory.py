"""Watch the peak memory of Nodebake's own processes during a benchmark, also on the lab's machines."""

import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

_PROGRAMS = re.compile(r"python[\d.]*|doit|kubectl-nodebak")  # the kernel cuts names after 15 characters
_INTERVAL_S = 0.5  # a shorter process can be missed


@contextmanager
def watched() -> Iterator[None]:
    """Print the three largest Python processes that have started meanwhile, also after a failure."""
    earlier = set(_processes())
    peaks: dict[str, int] = {}
    has_ended = threading.Event()

    def watch() -> None:
        while not has_ended.wait(_INTERVAL_S):
            for process in set(_processes()) - earlier:
                with suppress(OSError):  # the process has ended
                    _note_peak(process, peaks)

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        yield
    finally:
        has_ended.set()
        watcher.join()
        for command in sorted(peaks, key=peaks.__getitem__, reverse=True)[:3]:
            print(f"peak memory {peaks[command] / 1e6:.0f} MB: {command[:200]}")


def _processes() -> Iterator[Path]:
    return Path("/proc").glob("[0-9]*")


def _note_peak(process: Path, peaks: dict[str, int]) -> None:
    if not _PROGRAMS.fullmatch((process / "comm").read_text().strip()):
        return
    if peak := re.search(r"VmHWM:\s+(\d+) kB", (process / "status").read_text()):
        command = " ".join((process / "cmdline").read_text(errors="replace").replace("\0", " ").split())
        peaks[command] = max(peaks.get(command, 0), int(peak[1]) * 1024)
