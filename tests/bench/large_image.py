"""Build, carry and serve an image of random bytes, and measure the peak memory of each process."""

from __future__ import annotations

import hashlib
import re
import sys
import tarfile
import tempfile
from pathlib import Path

from nodebake.agent.content.client import Client, client_context
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.install import blobs
from nodebake.agent.update import command
from nodebake.agent.update.bundle import Bundle
from nodebake.builder.artifacts import served_images
from nodebake.builder.sources import records
from nodebake.builder.util.hashing import hash_file
from nodebake.protocol import archive, image_catalog, manifest, paths
from nodebake.protocol.daemons import CONTENT_PORT
from nodebake.protocol.payload import IMAGES
from tests.bench import measure
from tests.conftest import ROOT, Project, copy_project, remove_folder
from tests.support import samples
from tests.support.cluster_files import edit
from tests.support.content import client, serving, switch_to
from tests.support.doit_runs import last_bundle
from tests.support.image_archives import docker, tar_of
from tests.support.layout import Layout, on_loopback

CLUSTER = "single"
MAX_BYTES = 300_000_000


def main(build_host: str, megabytes: int) -> None:
    """Print a table. Exit with an error if a process needs too much memory."""
    results = ROOT / "build" / "bench"
    results.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="large-", dir=results) as name:
        folder = Path(name)
        project = copy_project(folder / "project")
        peaks = {"doit update": build(project, megabytes * 1_000_000, folder)}
        peaks |= serve(folder, megabytes * 1_000_000)
    print(f"| an image of {megabytes} MB | peak memory |\n|---|---|")
    for process, peak in peaks.items():
        print(f"| {process} | {peak / 1e6:.0f} MB |")
    print(build_host)
    if max(peaks.values()) > MAX_BYTES:
        sys.exit(f"missed the goal of {MAX_BYTES / 1e6:.0f} MB")


def build(project: Project, size: int, folder: Path) -> int:
    """Leave bundle.iso and the catalog in the folder, and no other large file. Return the peak memory in bytes."""
    file = project.clusters / f"{CLUSTER}.yaml"
    built = project.root / "build" / CLUSTER
    edit(file, "operatingSystem: {type: none}")
    project.remember(CLUSTER)
    project.doit(f"cluster={file}")
    source = write_image(project.clusters / "large.tar", size)
    cached = ROOT / "build/downloads/sha256" / hash_file(source)
    edit(file, "images: [large.tar]")
    try:
        run = measure.run(project.command(f"cluster={file}", "update"), project.root)
        [catalog], _ = served_images.for_payload([], {"amd64": records.read_images(built / "images/amd64.json")})
    finally:
        cached.unlink(missing_ok=True)
    write_atomic(folder / image_catalog.FILE, catalog.data or b"")
    last_bundle(built).rename(folder / "bundle.iso")
    remove_folder(project.root)
    return run.peak


def write_image(target: Path, size: int) -> Path:
    members = docker(["large:1"])
    layer = tarfile.TarInfo("l/layer.tar")
    layer.size = size
    del members[layer.name]
    with tarfile.open(tar_of(target, members), "a") as tar, Path("/dev/urandom").open("rb") as random_bytes:
        tar.addfile(layer, random_bytes)
    return target


def serve(folder: Path, size: int) -> dict[str, int]:
    """Bring the bundle to a control plane, and pull the image. Return process -> peak memory in bytes."""
    cluster = on_loopback(samples.single())
    plane = Layout(folder / "plane", cluster, cluster.nodes[0])
    with (folder / "bundle.iso").open("rb") as file:
        write_atomic(plane.path(paths.SIGNING_PUBLIC_KEY), manifest.claimed_key(archive.read_manifest(file)))
    peaks = {}
    with serving(plane) as service:
        code = f"from {__name__} import carry; carry({str(folder)!r}, '{plane.node.address}')"
        peaks["agent: bundle to content service to blob store"] = measure.run([sys.executable, "-c", code], ROOT).peak
        peaks["content service: the same"] = peak_of(service.process.pid)
        switch_to(plane.root, folder)
        node = client(plane, f"system:node:{plane.node.name}")
        [layer] = node.call("GET", "/v2/large/manifests/1")["layers"]
        sha256 = hashlib.sha256()
        for chunk in node.stream("GET", f"/v2/large/blobs/{layer['digest']}"):
            sha256.update(chunk)
        assert (layer["digest"], layer["size"]) == (f"sha256:{sha256.hexdigest()}", size)
        peaks["content service: after a pull"] = peak_of(service.process.pid)
    return peaks


def carry(folder: str, address: str) -> None:
    """Move the blobs as `nodebake update` and the preparation of a machine do."""
    system = System(Path(folder, "plane"))
    key_pair = map(system.path, (paths.CONTENT_CERTIFICATE, paths.CONTENT_KEY))
    content = Client(address, client_context(*key_pair, authority=system.path(paths.CONTENT_CA)), 3600)
    with Path(folder, "bundle.iso").open("rb") as file:
        bundle = Bundle(system, file)
        command._distribute(bundle, content)
    Path(file.name).unlink()
    parts = [part for part in bundle.manifest.included if part.name.startswith(IMAGES)]
    blobs.download(system, parts, [f"https://{address}:{CONTENT_PORT}/payloads"])
    assert not blobs.missing(system, parts)


def peak_of(pid: int) -> int:
    return 1024 * int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0])
