"""Give machines files of the operator, and check these files."""

import json
import shutil
from pathlib import Path

from nodebake.builder.checks.machine_files import added
from nodebake.builder.render import overlays
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.util.errors import BakeErrors
from nodebake.builder.util.progress import Lines
from nodebake.builder.util.statefile import StateFile
from tests.support.builder.cluster_files import cluster, load


def with_files(folder, files):
    """Write the sources of path -> content, and return a cluster file that lists them."""
    for path, data in files.items():
        (folder / Path(path).name).write_bytes(data)
    entries = [{"path": path, "source": Path(path).name} for path in files]
    return cluster(f"operatingSystem: {json.dumps({'files': entries})}")


def findings(folder, text, runtime=None, *, with_debian=False):
    """Return the errors about the files of a cluster file, or else the warnings, as they are printed."""
    host = BuildHost(build=folder / "build", progress=Lines(), choices=StateFile(folder / "lock"))
    try:
        return list(map(str, added.check(load(folder, text), host, runtime, with_debian=with_debian)))
    except BakeErrors as errors:
        return list(map(str, errors.errors))


def copy_overlays(folder, monkeypatch):
    """Make the build use a copy of the overlays, and return its directory."""
    monkeypatch.setattr(overlays, "OVERLAYS", shutil.copytree(overlays.OVERLAYS, folder / "overlays"))
    return overlays.OVERLAYS
