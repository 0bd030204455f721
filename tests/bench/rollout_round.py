"""One round of rollout.py. The next release runs this file too, so keep its arguments and its result.json."""

import json
import resource
import sys
from dataclasses import asdict
from pathlib import Path

import nodebake
from tests.bench import flood, rollout
from tests.support.kubernetes import plane

_OPEN_FILES = 16384  # LimitNOFILE of nodebake-content.service, which inherits the limit here


def main(folder: Path, programs: Path, machines: int, activation_s: float) -> None:
    """Write the goals and the facts to result.json in the folder."""
    assert Path(nodebake.__file__).is_relative_to(Path.cwd()), f"{nodebake.__file__} belongs to another release"
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(_OPEN_FILES, hard_limit), hard_limit))
    with plane.begun(folder, programs, flood.cluster_of(machines)) as (stand, server):
        server.until_true(lambda: plane.is_ready(stand.admin), "ready")
        goals, facts = rollout.measure(stand, activation_s)
    (folder / "result.json").write_text(json.dumps([[asdict(goal) for goal in goals], facts]))


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3]), float(sys.argv[4]))
