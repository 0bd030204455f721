"""Run a benchmark. tests/bench/README.md describes them."""

from __future__ import annotations

import argparse
import platform
import subprocess

from nodebake.builder.util.workers import CORES
from tests.bench import (
    boot,
    build,
    bundles,
    compare_scale,
    first_build,
    flood,
    loop,
    models,
    pulls,
    restore,
    rollout,
    scale,
    sites,
    updates,
    volumes,
)
from tests.conftest import ROOT

# Name -> the module, and the optional number that its main() takes
BENCHMARKS = {
    "first-build": (first_build, None),
    "build": (build, "rounds"),
    "scale": (scale, None),
    "boot": (boot, "rounds"),
    "compare-scale": (compare_scale, "rounds"),
    "bundles": (bundles, None),
    "sites": (sites, "sites"),
    "loop": (loop, "rounds"),
    "models": (models, "rounds"),
    "updates": (updates, "rounds"),
    "rollout": (rollout, "machines"),
    "pulls": (pulls, "nodes"),
    "flood": (flood, None),
    "restore": (restore, "scale"),
    "volumes": (volumes, None),
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench", description=__doc__)
    commands = parser.add_subparsers(dest="benchmark", required=True)
    for name, (module, number) in BENCHMARKS.items():
        command = commands.add_parser(name, help=(module.__doc__ or "").partition("\n")[0])
        if number:
            command.add_argument(number, type=int, nargs="?")
    options = {name: value for name, value in vars(parser.parse_args()).items() if value is not None}
    module, _ = BENCHMARKS[options.pop("benchmark")]
    module.main(build_host(), **options)


def build_host() -> str:
    """Describe the build host in one line: processors, kernel, Python, and the file system of build/."""
    system = subprocess.run(["stat", "-f", "-c", "%T", ROOT / "build"], capture_output=True, text=True).stdout.strip()
    return f"{CORES} cores, {platform.system()} {platform.machine()}, Python {platform.python_version()}, {system}"


if __name__ == "__main__":
    main()
