"""Freeze what a release stores. Run as root: python -m tests.frozen.freeze VERSION"""

import argparse
import sys
import tempfile
from pathlib import Path

from nodebake.builder.lab import host
from tests.conftest import ROOT
from tests.frozen import archives, samples, scenario
from tests.lab.previous_release import RELEASES


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("version", choices=RELEASES)
    version = parser.parse_args().version
    if (samples.FOLDER / version).exists():
        sys.exit(f"cannot freeze {version}: {samples.FOLDER / version} exists, and a sample never changes")
    host.prepare()
    (ROOT / "build").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="frozen-", dir=ROOT / "build") as folder:
        scenario.run(RELEASES[version], Path(folder))
        archives.write(version, Path(folder))
    print("Before you commit the sample, run: pytest -m 'not long' tests/frozen")


if __name__ == "__main__":
    main()
