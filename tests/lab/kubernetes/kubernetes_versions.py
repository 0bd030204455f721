"""Bake a cluster with another version of Kubernetes."""

import yaml

from nodebake.builder.sources.binaries import PINS
from nodebake.builder.sources.cache import Cache
from nodebake.builder.sources.components import load_components
from nodebake.builder.util.hashing import hash_file
from nodebake.builder.util.statefile import StateFile
from tests.conftest import REMEMBERED, ROOT, Project
from tests.lab.harness.scenario import Baker
from tests.support.cache import DOWNLOADS

CURRENT = load_components()["kubernetes"].version
OLDEST = "v1.35.12"
OLD = "v1.36.8"
NEWEST = "v1.38.0"


def bake_at(bake: Baker, version: str) -> None:
    """Bake the cluster `worker` with another version of Kubernetes. The first call compiles that version."""
    bake.write("worker", f"kubernetes: {{version: {version}}}")
    bake.run("worker")


def imitate_previous_patch(project: Project) -> str:
    """Return the previous patch version, which the project can then use without compiling it.

    If the cache has compiled binaries, pin them for that version too, with another version string in the kubelet.
    """
    minor, _, patch = CURRENT.rpartition(".")
    version = f"{minor}.{int(patch) - 1}"
    assert len(version) == len(CURRENT), "another length would damage the binary"
    locked = StateFile(REMEMBERED).section("components")["kubernetes/amd64"]
    if locked["source"] == "release":
        return version
    cache = Cache(DOWNLOADS)
    digests = dict(locked["files"])
    with cache.temporary() as kubelet:
        kubelet.write_bytes(cache.path(digests["kubelet"]).read_bytes().replace(CURRENT.encode(), version.encode()))
        digests["kubelet"] = hash_file(kubelet)
        cache.add(kubelet, digests["kubelet"])
    pins = yaml.safe_load(PINS.read_text())
    pins.setdefault(locked["toolchain"], {}).setdefault("amd64", {})[f"kubernetes {version}"] = digests
    (project.root / PINS.relative_to(ROOT)).write_text(yaml.safe_dump(pins))
    return version
