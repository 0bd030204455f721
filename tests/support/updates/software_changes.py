"""Change the software of a built cluster, and read its artifacts as the agent does for its plan."""

import hashlib
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

import yaml

from nodebake.agent.install import changes
from nodebake.agent.install.artifact import files_below
from nodebake.builder.sources.cache import Cache
from nodebake.builder.sources.records import read_fetched
from nodebake.builder.util.hashing import hash_file
from nodebake.builder.util.statefile import StateFile
from nodebake.protocol.artifacts.archive import Archive, read_manifest
from nodebake.protocol.artifacts.manifest import parse
from nodebake.protocol.artifacts.payload import Payload
from nodebake.protocol.machine.restarts import Files
from tests.support.builder.doit_runs import BuildHost
from tests.support.images.image_archives import docker, tar_of

AGENT_MODULE = "recipes/nodebake/agent/status/health.py"
RUNBOOK_PAGE = "recipes/docs/troubleshoot.md"


def installed_files(host: BuildHost, name: str, unsquashfs: Sequence[str]) -> Files:
    """Return the files that a machine's built layers and node files put on its disk."""
    with (host.build / f"nodes/{name}.tar").open("rb") as file:
        manifest = parse(read_manifest(file))
        packed = b"".join(Archive(file, manifest).read(manifest.parts[0]))
    cache = Cache(host.project.root / "build/downloads")
    with tempfile.TemporaryDirectory() as folder:
        for layer in Payload.of(manifest).layers:
            command = [*unsquashfs, "-force", "-dest", folder, str(cache.path(layer.digest)), "files"]
            subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        subprocess.run(["tar", "-xzp", "--numeric-owner", "-C", f"{folder}/files"], input=packed, check=True)
        return changes._read(files_below(Path(folder, "files")))


def add_line(host: BuildHost, path: str) -> None:
    """Append a comment to a file of the project."""
    with (host.project.root / path).open("a") as file:
        file.write("# one more line\n")


def write_image(host: BuildHost, name: str, size: int) -> None:
    """Write the archive NAME.tar beside the cluster file. Its one layer has `size` random bytes."""
    members = docker([f"example.test/{name}:1"]) | {"l/layer.tar": hashlib.shake_128(name.encode()).digest(size)}
    tar_of(host.file.with_name(f"{name}.tar"), members)


def release_patch(host: BuildHost, name: str, mirror: Path, lock: StateFile | None = None) -> None:
    """Pin the next patch version of kubernetes or runc. The mirror gets the present binaries with some bytes added."""
    path = host.project.root / "recipes/nodebake/builder/sources/components.yaml"
    components = yaml.safe_load(path.read_text())
    minor, _, patch = components[name]["version"].rpartition(".")
    version = components[name]["version"] = f"{minor}.{int(patch) + 1}"
    release = components[name]["release"]
    digests = {}
    for file in read_fetched(host.build / "binaries/amd64.json"):
        if file.origin.component == name:
            url = release["url"].format(version=version, arch="amd64", file=file.name)
            target = mirror / url.removeprefix("https://")
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(file.path, target)  # a binary in memory would count as the peak of later commands
            with target.open("ab") as binary:
                binary.write(version.encode())
            digests[file.name] = hash_file(target)
    release["sha256"]["amd64"] = digests.get(name, digests)
    path.write_text(yaml.safe_dump(components, sort_keys=False))
    lock = lock or host.project.lock(host.name)
    others = {key: entry for key, entry in lock.section("components").items() if key != f"{name}/amd64"}
    lock.replace({"components": others})
