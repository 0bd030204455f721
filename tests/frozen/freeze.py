"""Freeze what the previous release stores. Run as root: python -m tests.frozen.freeze"""

import argparse
import sys
import tempfile
from pathlib import Path

from nodebake.builder.lab import host
from tests.conftest import ROOT
from tests.frozen import archives, samples, scenario
from tests.support.compatibility.previous_release import PREVIOUS


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    version = PREVIOUS.version
    if (samples.FOLDER / version).exists():
        sys.exit(f"cannot freeze {version}: {samples.FOLDER / version} exists, and a sample never changes")
    host.prepare()
    (ROOT / "build").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="frozen-", dir=ROOT / "build") as folder:
        scenario.run(PREVIOUS, Path(folder))
        archives.write(version, Path(folder))
    print("Before you commit the sample, run: pytest -m 'not long' tests/frozen")


if __name__ == "__main__":
    main()
