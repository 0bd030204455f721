"""Run doit, and record every few milliseconds in which phase of the build it is: `sampler.py OUT WORD ...`.

Each process appends one line of JSON to OUT, with seconds for each phase: clock time of its main thread, and processor
time of all its threads and of the programs that it ran. Run this file by its path, in a copied project.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from collections import defaultdict
from functools import cache
from multiprocessing import util
from pathlib import Path
from types import CodeType, FrameType

SECONDS = 0.005
REST = "doit and all else"
WAITING = "waiting for other processes"
COMPRESS = "compress"
PACK = "read and tar"
PROGRAMS = "prepare Debian's programs"
IDLE = "idle"  # a worker process without work
# (part of a file's path, function or "" for all) -> phase. The innermost frame that matches decides.
PHASES = {
    ("/recipes/nodebake/builder/util/hashing.py", ""): "hash",
    ("/recipes/nodebake/builder/sources/binaries.py", "from_cache"): "hash",
    ("/recipes/nodebake/builder/sources/images.py", ""): "make images",
    ("/recipes/nodebake/builder/formats/targz.py", "compress"): COMPRESS,
    ("/recipes/nodebake/builder/formats/targz.py", "compress_range"): COMPRESS,
    ("/recipes/nodebake/builder/util/filecopy.py", ""): "copy payloads",
    ("/recipes/nodebake/builder/formats/targz.py", ""): PACK,
    ("/recipes/nodebake/builder/formats/squashfs.py", ""): COMPRESS,
    ("/recipes/nodebake/builder/util/atomic.py", "sync"): "sync to the disk",
    ("/recipes/nodebake/builder/util/atomic.py", "fsync"): "sync to the disk",
    ("/recipes/nodebake/builder/util/atomic.py", ""): "make and rename files",
    ("/recipes/nodebake/builder/credentials/store.py", "_generate_tokens"): "keys, certificates, tokens",
    ("/recipes/nodebake/builder/credentials/pki.py", ""): "keys, certificates, tokens",
    ("/recipes/nodebake/builder/credentials/certificates.py", ""): "keys, certificates, tokens",
    ("/recipes/nodebake/builder/render/overlays.py", ""): "render",
    ("/recipes/nodebake/builder/util/portable_yaml.py", ""): "render",
    ("/recipes/nodebake/builder/credentials/kubeconfig.py", ""): "render",
    ("/recipes/nodebake/builder/artifacts/node.py", ""): "render",
    ("/recipes/nodebake/builder/credentials/tokens.py", ""): "render",
    ("/recipes/nodebake/builder/render/objects.py", ""): "render",
    ("/recipes/nodebake/builder/checks/closure.py", ""): "closure check and secret scan",
    ("/recipes/nodebake/builder/checks/references.py", ""): "closure check and secret scan",
    ("/recipes/nodebake/builder/checks/secret_placement.py", ""): "closure check and secret scan",
    ("/recipes/nodebake/builder/checks/secretscan.py", ""): "closure check and secret scan",
    ("/recipes/nodebake/builder/artifacts/sbom.py", ""): "bill of materials",
    ("/recipes/nodebake/builder/artifacts/seed.py", ""): "write ISOs",
    ("/recipes/nodebake/builder/formats/iso_layout.py", ""): "write ISOs",
    ("/recipes/nodebake/builder/sources/debian/packages.py", ""): PROGRAMS,
    ("/recipes/nodebake/builder/sources/debian/runtime.py", ""): PROGRAMS,
    ("/recipes/nodebake/builder/sources/debian/apt.py", ""): PROGRAMS,
    ("/recipes/nodebake/builder/credentials/store.py", ""): "secret store",
    ("/recipes/nodebake/builder/credentials/encryption.py", ""): "secret store",
    ("/recipes/nodebake/builder/util/workers.py", "next"): WAITING,
    ("/multiprocessing/queues.py", "get"): IDLE,
    ("/multiprocessing/process.py", "_bootstrap"): REST,
    ("/importlib/", ""): "imports",
    ("<frozen importlib._bootstrap>", ""): "imports",
}


def phase_of(frame: FrameType | None) -> str:
    waits = False  # for another thread
    while frame is not None:
        if phase := _phase_in(frame.f_code):
            return COMPRESS if waits and phase == PACK else phase
        waits = waits or "/concurrent/futures/" in frame.f_code.co_filename
        frame = frame.f_back
    return REST


@cache
def _phase_in(code: CodeType) -> str | None:
    matches = (
        phase for (part, name), phase in PHASES.items() if part in code.co_filename and name in ("", code.co_name)
    )
    return next(matches, None)


class Sampler:
    """Samples the phases of this process from now on."""

    def __init__(self, out: Path) -> None:
        self._out = out
        self._main = threading.get_ident()
        self._clock: defaultdict[str, float] = defaultdict(float)
        self._processor: defaultdict[str, float] = defaultdict(float)
        self._seen: dict[int, float] = {}
        self._children = 0.0
        self._phase = REST  # of the main thread when it was last seen
        self._last = time.monotonic()
        self._until = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def end(self) -> None:
        """Stop, and write the times."""
        self._until.set()
        self._thread.join()
        self._look()
        times = {"clock": self._clock, "processor": self._processor}
        with self._out.open("a") as out:
            out.write(json.dumps(times) + "\n")

    def _run(self) -> None:
        while not self._until.wait(SECONDS):
            self._look()

    def _look(self) -> None:
        phases = {ident: phase_of(frame) for ident, frame in sys._current_frames().items()}
        now = time.monotonic()
        here = phases[self._main]
        self._clock[here] += now - self._last
        self._last = now
        times = os.times()
        programs = times.children_user + times.children_system
        # The time of a program is known when it has ended. In other phases, only worker processes end, which report
        # their own times.
        if self._phase in (PROGRAMS, COMPRESS):
            self._processor[self._phase] += programs - self._children
        self._phase = here
        self._children = programs
        for thread in threading.enumerate():
            if thread is self._thread or thread.ident is None or thread.ident not in phases:
                continue
            spent = _processor_of(thread.native_id)
            self._processor[phases[thread.ident]] += max(0.0, spent - self._seen.get(thread.ident, 0.0))
            self._seen[thread.ident] = spent


def _processor_of(thread: int | None) -> float:
    """Seconds that a thread of this process has had a processor."""
    try:
        return int(Path(f"/proc/self/task/{thread}/schedstat").read_text().split()[0]) / 1e9
    except OSError:  # it has come to its end
        return 0.0


def main() -> None:
    out = Path(sys.argv[1])
    running = Sampler(out)
    util.register_after_fork(running, lambda _: util.Finalize(None, Sampler(out).end, exitpriority=0))
    sys.path[0] = str(Path.cwd() / "recipes")
    from doit.doit_cmd import DoitMain

    del sys.argv[1]  # Nodebake's main program reads the command line again, and exits
    try:
        sys.exit(DoitMain().run(sys.argv[1:]))
    finally:
        running.end()


if __name__ == "__main__":
    main()
