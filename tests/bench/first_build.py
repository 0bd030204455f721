"""Compare the first build from Go modules with that of the previous release."""

import re
import sys
import tempfile
from pathlib import Path

from tests.bench import measure
from tests.bench.comparison import LIMIT
from tests.conftest import ROOT, copy_project
from tests.support.compatibility.previous_release import PREVIOUS

COMMANDS = f"{sys.executable} -m venv .venv && .venv/bin/pip install -q -e . && .venv/bin/doit source=modules"


def main(host: str) -> None:
    print(host)
    with tempfile.TemporaryDirectory() as folder:
        PREVIOUS.extract(Path(folder, "clone"))
        previous = first_build(PREVIOUS.version, Path(folder, "clone"))
    with tempfile.TemporaryDirectory() as folder:
        current = working_tree(Path(folder))
    print(
        f"{current.seconds / previous.seconds:.2f}x of the time (goal: {LIMIT}x), "
        f"{current.processor / previous.processor:.2f}x of the processor time"
    )


def working_tree(folder: Path) -> measure.Run:
    clone = copy_project(folder / "clone").root
    (clone / "README.md").write_text((ROOT / "README.md").read_text())
    (clone / "build/downloads").unlink()
    return first_build("working tree", clone)


def first_build(title: str, clone: Path) -> measure.Run:
    """Install Nodebake and build the sample, with empty caches beside the clone. Print and return the times."""
    variables = ("GOCACHE", "GOMODCACHE", "XDG_CACHE_HOME", "XDG_DATA_HOME")
    caches = [f"{name}={clone.with_name(name)}" for name in variables]
    script = f"({COMMANDS}) 2>&1 | tee doit.log"
    run = measure.run(["env", "-u", "PYTHONPATH", *caches, "bash", "-o", "pipefail", "-c", script], clone)
    log = (clone / "doit.log").read_text()
    [announced] = re.findall(r"takes about (\d+) min", log)
    compiling = int(re.findall(r"compile components: .*?(\d+) s", log)[-1]) / 60
    print(
        f"{title}: {run.seconds:.0f} s, {run.processor:.0f} s of processor time. "
        f"Compiling took {compiling:.0f} min, and {announced} min were announced.",
        flush=True,
    )
    return run
