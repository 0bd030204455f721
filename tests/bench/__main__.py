"""Run a benchmark. tests/bench/README.md describes them."""

import argparse
import os
import platform
import subprocess
import tempfile

from nodebake.builder.util.workers import CORES
from tests.bench import (
    applications,
    backups,
    boot,
    build,
    bundles,
    commands,
    compare_scale,
    first_build,
    flood,
    footprint,
    lab_commands,
    loop,
    media,
    memory,
    models,
    network,
    plugin,
    pulls,
    repeats,
    restore,
    rollout,
    scale,
    site_files,
    sites,
    status,
    stopwatch,
    two_machines,
    updates,
    values,
    volumes,
)
from tests.bench.comparison import RESULTS
from tests.conftest import ROOT

# Name -> the module, and the optional number that its main() takes
BENCHMARKS = {
    "first-build": (first_build, None),
    "build": (build, "rounds"),
    "media": (media, "rounds"),
    "values": (values, "rounds"),
    "scale": (scale, None),
    "boot": (boot, "rounds"),
    "compare-scale": (compare_scale, "rounds"),
    "bundles": (bundles, None),
    "sites": (sites, "sites"),
    "loop": (loop, "rounds"),
    "repeats": (repeats, "rounds"),
    "models": (models, "rounds"),
    "updates": (updates, "rounds"),
    "two-machines": (two_machines, "rounds"),
    "status": (status, "rounds"),
    "rollout": (rollout, "machines"),
    "pulls": (pulls, "nodes"),
    "flood": (flood, None),
    "footprint": (footprint, "seconds"),
    "restore": (restore, "scale"),
    "volumes": (volumes, None),
    "applications": (applications, None),
    "backups": (backups, None),
    "network": (network, None),
}
# These time what users type. Their main() takes the names of commands, and sizes.
TYPED_COMMANDS = {"commands": commands, "lab-commands": lab_commands, "plugin": plugin, "site-files": site_files}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench", description=__doc__)
    subparsers = parser.add_subparsers(dest="benchmark", required=True)
    for name, (module, number) in BENCHMARKS.items():
        command = subparsers.add_parser(name, help=(module.__doc__ or "").partition("\n")[0])
        if number:
            command.add_argument(number, type=int, nargs="?")
    for name, module in TYPED_COMMANDS.items():
        command = subparsers.add_parser(name, help=module.__doc__)
        command.add_argument("names", nargs="*", metavar="COMMAND", help="such as info, or 'backup list'. Default: all")
        command.add_argument("--size", dest="sizes", type=int, choices=stopwatch.SIZES, action="append")
    options = {name: value for name, value in vars(parser.parse_args()).items() if value is not None}
    name = options.pop("benchmark")
    module = TYPED_COMMANDS.get(name) or BENCHMARKS[name][0]
    RESULTS.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="keys-", dir=RESULTS) as keys, memory.watched():
        os.environ["XDG_DATA_HOME"] = keys  # the keys of throwaway sites do not belong in the user's home
        module.main(build_host(), **options)


def build_host() -> str:
    """Describe the build host in one line: processors, kernel, Python, and the file system of build/."""
    system = subprocess.run(["stat", "-f", "-c", "%T", ROOT / "build"], capture_output=True, text=True).stdout.strip()
    return f"{CORES} cores, {platform.system()} {platform.machine()}, Python {platform.python_version()}, {system}"


if __name__ == "__main__":
    main()
