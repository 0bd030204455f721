"""Test how the agent keeps the payload's images in containerd's store, with a fake ctr and with containerd."""

import base64
import hashlib
import io
import json
import os
import shutil
import subprocess
import tarfile
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.host import images
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.builder.artifacts import served_images
from nodebake.builder.clusterfile.image_folders import files_in
from nodebake.builder.lab import plain_archive
from nodebake.builder.model.cluster import ImageFolder, Registry
from nodebake.builder.model.files import Image
from nodebake.builder.render import overlays, registries
from nodebake.builder.sources import folder_images
from nodebake.builder.sources.cache import Cache
from nodebake.builder.sources.images import _operators_reference
from nodebake.builder.sources.oci import assemble
from nodebake.protocol import paths
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.images import image_catalog
from nodebake.protocol.images.image_archive import read_archive
from nodebake.protocol.images.image_names import NAME, REF_NAME, containerd_name
from tests.support import samples
from tests.support.applications.charts import publish_index
from tests.support.builder.artifacts import Parts
from tests.support.content_service import content as service
from tests.support.dependencies.sources import new_run
from tests.support.machines.layout import Layout, on_loopback
from tests.support.needs import require
from tests.support.security.certificates import private_ca
from tests.support.servers import serving, status

pytestmark = pytest.mark.gate

UNITS = overlays.OVERLAYS / "kubelet/etc/systemd/system"
PINNED = "io.cri-containerd.pinned"


def image(
    folder: Path,
    name: str,
    names: list[str],
    *,
    docker: bool = False,
    content: str | bytes = "",
    annotation: str = NAME,
) -> Image:
    """Return a small valid image.

    names: all names of the image in containerd; the first one becomes its reference
    docker: write the format of `docker save`
    content: content of its only file; default: name
    annotation: the annotation that contains the names
    """
    layer = packed({"hello": content or name})
    digest = hashlib.sha256(layer).hexdigest()
    config = json.dumps(
        {"architecture": "amd64", "os": "linux", "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]}}
    )
    if docker:
        manifest = json.dumps([{"Config": "config.json", "RepoTags": names, "Layers": ["layer.tar"]}])
        data = packed({"config.json": config, "layer.tar": layer, "manifest.json": manifest})
    else:
        kind = "application/vnd.oci.image"
        blobs: dict[str, str | bytes] = {}

        def blob(media_type: str, content: str | bytes) -> dict[str, object]:
            raw = content if isinstance(content, bytes) else content.encode()
            blobs[f"blobs/sha256/{hashlib.sha256(raw).hexdigest()}"] = raw
            return {"mediaType": media_type, "digest": f"sha256:{hashlib.sha256(raw).hexdigest()}", "size": len(raw)}

        parts = {
            "config": blob(f"{kind}.config.v1+json", config),
            "layers": [blob(f"{kind}.layer.v1.tar", layer)],
        }
        top = blob(f"{kind}.manifest.v1+json", json.dumps({"schemaVersion": 2, **parts}))
        named = [{**top, "annotations": {annotation: reference}} for reference in names]
        index = json.dumps({"schemaVersion": 2, "manifests": named})
        data = packed({**blobs, "index.json": index, "oci-layout": '{"imageLayoutVersion":"1.0.0"}'})
    cache = Cache(folder / "downloads")
    with cache.temporary_folder() as extracted:
        (extracted / "image.tar").write_bytes(data)
        archived = read_archive(extracted / "image.tar", ["amd64", "arm64"], extracted).images[0]
        result = assemble.with_compressed_layers(assemble.from_archive(archived, extracted, cache), cache)
    return replace(result, name=name, reference=names[0])


def packed(files: Mapping[str, str | bytes]) -> bytes:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for name, content in files.items():
            data = content.encode() if isinstance(content, str) else content
            info = tarfile.TarInfo(name)
            info.size = len(data)
            tar.addfile(info, io.BytesIO(data))
    return out.getvalue()


@dataclass
class Machine:
    """A directory with the files that the agent uses for images."""

    root: Path
    log: pytest.LogCaptureFixture

    @property
    def current(self) -> Path:
        return self.root / "opt/nodebake/current"

    @property
    def mark(self) -> Path:
        return self.root / "var/lib/containerd/nodebake-images"

    def bring(self, parts: Parts) -> None:
        """Install a payload's images, and their catalog."""
        self.mark.parent.mkdir(parents=True, exist_ok=True)
        service.switch_to(self.root, service.add_generation(self.root, parts.images, {}))

    def run(self) -> tuple[int, str]:
        """Return the number of failures, and all messages."""
        self.log.clear()
        with self.log.at_level("INFO", images.__name__):
            failures = images._sync(System(self.root))
        return len(failures), "\n".join([*self.log.messages, *failures.values()])


@pytest.fixture
def parts(tmp_path: Path) -> Parts:
    parts = Parts(tmp_path / "cache")
    parts.images = [image(parts.folder, name, [f"nodebake.local/{name}:1"]) for name in ("pause", "coredns")]
    return parts


# ---- with a stand-in for ctr: a store is a folder, an image in it a file with its status, a record of calls beside it

CTR = """#!/bin/sh
[ "$1" = --namespace=k8s.io ] || exit 9
shift
case "$1 $2" in
"images check")
    [ "$3" = 'labels."io.cri-containerd.pinned"==pinned' ] || exit 9
    echo "REF TYPE DIGEST STATUS SIZE UNPACKED"
    for file in @/store/*; do
        [ -e "$file" ] || continue
        echo "$(basename "$file" | tr = /) type sha256:x $(cat "$file") (2/2) 1 KiB/1 KiB true"
    done
    ;;
"images import")
    reference=$(tar -xO index.json | sed 's/.*image.name": "//; s/".*//')
    name=$(basename "${reference%:*}")
    echo "$name" >>@/imported
    [ ! -e "@/broken-$name" ] || exit 1
    echo complete >"@/store/$(echo "$reference" | tr / =)"
    ;;
"images label")
    [ "$4" = "io.cri-containerd.pinned=" ] || exit 9
    [ ! -e @/silent ] || exit 1
    rm "@/store/$(echo "$3" | tr / =)" # the question above does not tell of it any more
    ;;
*) exit 9 ;;
esac
"""


@dataclass
class FakeMachine(Machine):
    def __post_init__(self) -> None:
        (self.root / "store").mkdir(parents=True)
        (self.current / "bin").mkdir(parents=True)
        (self.current / "bin/ctr").write_text(CTR.replace("@", str(self.root)))
        (self.current / "bin/ctr").chmod(0o755)

    def file(self, reference: str) -> Path:
        return self.root / "store" / reference.replace("/", "=")

    def imported(self) -> list[str]:
        """Return the short names of the images that were imported since the last call."""
        record = self.root / "imported"
        names = record.read_text().split() if record.exists() else []
        record.unlink(missing_ok=True)
        return sorted(names)


@pytest.fixture
def machine(tmp_path: Path, parts: Parts, caplog: pytest.LogCaptureFixture) -> FakeMachine:
    machine = FakeMachine(tmp_path / "machine", caplog)
    machine.bring(parts)
    return machine


def test_images_are_imported_once(machine: FakeMachine) -> None:
    code, output = machine.run()
    assert code == 0 and "image nodebake.local/coredns:1 into containerd" in output
    assert machine.imported() == ["coredns", "pause"]
    changed = machine.mark.stat().st_mtime_ns
    assert machine.run() == (0, "")
    assert machine.imported() == []
    assert machine.mark.stat().st_mtime_ns == changed


@pytest.mark.parametrize("status", [None, "incomplete", "unavailable", "error"])
def test_missing_and_damaged_images_are_imported_again(machine: FakeMachine, status: str | None) -> None:
    machine.run()
    machine.imported()
    if status is None:  # deleted, or no longer pinned: either way the question's answer lacks it
        machine.file("nodebake.local/coredns:1").unlink()
    else:
        machine.file("nodebake.local/coredns:1").write_text(status)
    assert machine.run()[0] == 0
    assert machine.imported() == ["coredns"]
    assert machine.run() == (0, "")


def test_a_new_archive_with_the_same_reference_is_imported(machine: FakeMachine, parts: Parts) -> None:
    machine.run()
    machine.imported()
    parts.images[1] = image(parts.folder, "coredns", ["nodebake.local/coredns:1"], content="other bytes")
    machine.bring(parts)
    machine.run()
    assert machine.imported() == ["coredns"]
    assert machine.run() == (0, "")


def test_all_images_are_imported_into_an_empty_store(machine: FakeMachine) -> None:
    machine.run()
    machine.imported()
    shutil.rmtree(machine.root / "store")
    (machine.root / "store").mkdir()
    machine.mark.unlink()
    assert machine.run()[0] == 0
    assert machine.imported() == ["coredns", "pause"]


def test_a_failed_import_is_reported_and_does_not_stop_the_others(machine: FakeMachine) -> None:
    broken = machine.root / "broken-coredns"
    broken.touch()
    for _ in range(2):
        code, output = machine.run()
        assert code == 1 and "cannot import the container image nodebake.local/coredns:1" in output
    assert machine.imported() == ["coredns", "coredns", "pause"]
    broken.unlink()
    assert machine.run()[0] == 0
    assert machine.run() == (0, "")


def test_a_failed_import_of_a_newer_image_is_retried(machine: FakeMachine, parts: Parts) -> None:
    """The older image stays complete and pinned, and must not be taken for the new one."""
    machine.run()
    parts.images[1] = image(parts.folder, "coredns", ["nodebake.local/coredns:1"], content="other bytes")
    machine.bring(parts)
    (machine.root / "broken-coredns").touch()
    assert machine.run()[0] == 1
    (machine.root / "broken-coredns").unlink()
    machine.imported()
    assert machine.run()[0] == 0
    assert machine.imported() == ["coredns"]


def test_an_offered_image_is_pinned_until_the_offer_ends(machine: FakeMachine, parts: Parts) -> None:
    """A new image under an installed name waits for the activation."""
    machine.run()
    machine.imported()
    system = System(machine.root)
    new = image(parts.folder, "new", ["registry.example/new:1"])
    changed = image(parts.folder, "coredns", [REFERENCE], content="other bytes")
    images.offer(system, service.add_generation(machine.root, [new, changed], {}))
    assert machine.imported() == ["new"]
    assert machine.run() == (0, "")
    images.withdraw(system)
    machine.run()
    assert not machine.file(new.reference).exists() and machine.file(REFERENCE).exists()


def test_an_offer_needs_space_and_a_successful_import(
    machine: FakeMachine, parts: Parts, monkeypatch: pytest.MonkeyPatch
) -> None:
    tree = service.add_generation(machine.root, [image(parts.folder, "new", ["registry.example/new:1"])], {})
    (machine.root / "broken-new").touch()
    with pytest.raises(UpdateError, match=r"cannot import the container image registry\.example/new:1"):
        images.offer(System(machine.root), tree)
    assert machine.run() == (0, ""), "a refused update does not make the machine unhealthy"
    monkeypatch.setattr("shutil.disk_usage", lambda _: Mock(free=1 << 30))  # only the reserve
    with pytest.raises(UpdateError, match="not enough disk space in /var/lib/containerd"):
        images.offer(System(machine.root), tree)


def test_an_uncompressed_image_needs_twice_its_size(
    machine: FakeMachine, parts: Parts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(images, "check_space_for_update", check := Mock())
    model = image(parts.folder, "model", ["registry.example/model:1"], content=os.urandom(1_000_000))
    images.offer(System(machine.root), service.add_generation(machine.root, [model], {}))
    assert check.call_args.args[2] == pytest.approx(2_000_000, rel=0.02)


@pytest.mark.parametrize("present", [True, False], ids=["present", "removed by hand"])
def test_images_of_an_earlier_payload_are_unpinned(machine: FakeMachine, parts: Parts, present: bool) -> None:
    """This happens even if the new payload has no new image."""
    machine.run()
    coredns = parts.images.pop()
    machine.bring(parts)
    if not present:
        machine.file(coredns.reference).unlink()
    code, output = machine.run()
    assert code == 0 and (f"unpinning the container image {coredns.reference}" in output) == present
    assert not machine.file(coredns.reference).exists() and machine.file("nodebake.local/pause:1").exists()
    assert machine.run() == (0, "")
    machine.imported()
    parts.images.append(coredns)  # a rollback
    machine.bring(parts)
    assert machine.run()[0] == 0
    assert machine.imported() == ["coredns"]


def test_unpinning_is_retried_after_an_error(machine: FakeMachine, parts: Parts) -> None:
    """For example because containerd is restarting."""
    machine.run()
    coredns = parts.images.pop()
    machine.bring(parts)
    (machine.root / "silent").touch()
    for _ in range(2):
        assert "unpinning" in machine.run()[1]
    (machine.root / "silent").unlink()
    assert machine.run()[0] == 0
    assert not machine.file(coredns.reference).exists()
    assert machine.run() == (0, "")


def test_parallel_runs_import_each_image_once(machine: FakeMachine) -> None:
    with ThreadPoolExecutor() as pool:
        assert not any(pool.map(images._sync, [System(machine.root)] * 4))
    assert machine.imported() == ["coredns", "pause"]


# ---- what the payload brings


def test_images_and_roles_share_a_layer_which_is_compressed_if_it_shrinks(tmp_path: Path) -> None:
    first = image(tmp_path, "a", ["registry.example/a:1"], content="text" * 250_000)
    second = image(tmp_path, "b", ["registry.example/b:1"], content="text" * 250_000, docker=True)
    _, of_worker = served_images.for_payload([second], {})
    _, of_plane = served_images.for_payload([first], {"amd64": [first, second]})
    assert {blob.part for blob in of_worker} < {blob.part for blob in of_plane}
    assert len(of_plane) == 4, "one layer, one configuration and two manifests"
    assert sum(blob.part.size for blob in of_plane) < 50_000
    assert not image(tmp_path, "c", ["registry.example/c:1"], content=os.urandom(1 << 20)).compressed


def test_the_payload_enables_the_service_and_its_timer(parts: Parts) -> None:
    cluster = samples.ha()
    files = {file.path for file in parts.payload(cluster, cluster.workers[0])}
    wants = "/etc/systemd/system/{}.target.wants/nodebake-images.{}"
    assert {wants.format("timers", "timer"), wants.format("multi-user", "service")} < files


# ---- the units


@pytest.mark.needs("systemd-analyze")
def test_systemd_accepts_the_units(tmp_path: Path) -> None:
    folder = tmp_path / "etc/systemd/system"
    folder.mkdir(parents=True)
    for place in ("/usr/lib/systemd/system", "/lib/systemd/system"):
        if Path(place).is_dir() and not (tmp_path / "usr").exists():
            shutil.copytree(place, tmp_path / "usr/lib/systemd/system", symlinks=True)
    for path in [*UNITS.glob("nodebake-images.*"), UNITS / "containerd.service"]:
        text = path.read_text().replace("/usr/local/lib/nodebake/bypass-proxy", "/true")
        (folder / path.name).write_text(text.replace("/usr/local/bin/nodebake", "/true"))
    (tmp_path / "true").write_text("#!/bin/sh\n")
    (tmp_path / "true").chmod(0o755)
    command = ["systemd-analyze", f"--root={tmp_path}", "--man=no", "verify", "nodebake-images.timer"]
    done = subprocess.run(command, capture_output=True, text=True)
    ours = [line for line in (done.stdout + done.stderr).splitlines() if "nodebake-images" in line]
    assert (done.returncode, ours) == (0, [])


def test_the_timer_can_start_the_service_again() -> None:
    """With RemainAfterExit= it would run only once. With Requires= or Wants= it would start a stopped containerd."""
    lines = (UNITS / "nodebake-images.service").read_text().splitlines()
    assert "[Service]" in lines
    assert not [line for line in lines if line.startswith(("RemainAfterExit=", "Requires=", "Wants="))]


# ---- with containerd


@pytest.fixture(scope="module")
def containerd(binaries: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Layout]:
    require("root")  # containerd mounts
    cluster = on_loopback(samples.ha())
    machine = Layout(tmp_path_factory.mktemp("c") / "m", cluster, cluster.workers[0], binaries)
    with machine.running("containerd.service") as running:
        running.until("containerd successfully booted")
        yield machine


@pytest.fixture
def real(
    containerd: Layout, parts: Parts, binaries: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Machine]:
    machine = Machine(containerd.root, caplog)
    monkeypatch.setenv("CONTAINERD_ADDRESS", f"{machine.root}/run/containerd/containerd.sock")
    machine.bring(parts)
    for program in binaries.iterdir():
        if not (machine.current / "bin" / program.name).exists():
            (machine.current / "bin" / program.name).symlink_to(program)
    yield machine
    ask(machine, "ctr", "images", "rm", *ask(machine, "ctr", "images", "ls", "-q").split())
    machine.mark.unlink(missing_ok=True)


def ask(machine: Machine, program: str, *words: str) -> str:
    socket = os.environ["CONTAINERD_ADDRESS"]
    end = f"unix://{socket}"
    where = ["-n", "k8s.io", "-a", socket] if program == "ctr" else ["-r", end, "-i", end, "-t", "60s"]
    command = [str(machine.current / "bin" / program), *where, *words]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout


def cri(machine: Machine) -> dict[str, bool]:
    """Return the images that the kubelet sees: reference -> whether the image is pinned."""
    listed = json.loads(ask(machine, "crictl", "images", "-o", "json"))["images"]
    return {
        name: bool(image.get("pinned"))
        for image in listed
        for name in [*image["repoTags"], *image["repoDigests"]]
        if name
    }


@contextmanager
def soon() -> Iterator[Callable[[Callable[[], bool]], None]]:
    """Wait for a condition. The CRI plugin learns of changes in containerd's store a moment later."""

    def wait(check: Callable[[], bool]) -> None:
        deadline = time.monotonic() + 120
        while not check():
            assert time.monotonic() < deadline
            time.sleep(0.05)

    yield wait


REFERENCE = "nodebake.local/coredns:1"


def delete_by_cri(machine: Machine) -> None:
    ask(machine, "crictl", "rmi", REFERENCE)


def delete_name(machine: Machine) -> None:
    ask(machine, "ctr", "images", "rm", "--sync", REFERENCE)


def unpin(machine: Machine) -> None:
    ask(machine, "ctr", "images", "label", REFERENCE, f"{PINNED}=")


def damage(machine: Machine) -> None:
    """Remove the image's layer."""
    layer = hashlib.sha256(packed({"hello": "coredns"})).hexdigest()
    ask(machine, "ctr", "content", "rm", f"sha256:{layer}")


@pytest.mark.parametrize("harm", [delete_by_cri, delete_name, unpin, damage])
def test_containerd_gets_lost_images_back(real: Machine, harm: Callable[[Machine], None]) -> None:
    code, output = real.run()
    assert code == 0, output
    wanted = {"nodebake.local/pause:1": True, REFERENCE: True}
    with soon() as wait:
        wait(lambda: cri(real) == wanted)
        assert real.run() == (0, "")
        harm(real)
        code, output = real.run()
        assert code == 0 and REFERENCE in output and "pause" not in output
        wait(lambda: cri(real) == wanted)
        status = ask(real, "ctr", "images", "check", f"name=={REFERENCE}")
        assert "complete (2/2)" in status and "true" in status
        assert real.run() == (0, "")


@pytest.mark.parametrize("size", [1, 50_000], ids=["plain", "compressed"])
def test_containerd_refuses_a_damaged_blob(real: Machine, parts: Parts, size: int) -> None:
    parts.images[1] = image(parts.folder, "coredns", [REFERENCE], content="damaged" * size)
    real.bring(parts)
    catalog = image_catalog.read(real.current / image_catalog.FILE)
    layer = System(real.root).path(paths.BLOBS) / catalog.blobs[catalog.pinned[REFERENCE][-1]].part
    content = layer.read_bytes()
    for damaged in (content[:100], content[:100] + b"x" + content[101:]):
        layer.write_bytes(damaged)
        code, output = real.run()
        assert code == 1 and f"cannot import the container image {REFERENCE}" in output
    layer.write_bytes(content)
    assert real.run()[0] == 0


def test_containerd_unpins_images_of_an_earlier_payload(real: Machine, parts: Parts) -> None:
    assert real.run()[0] == 0
    parts.images.pop()
    real.bring(parts)
    assert real.run()[0] == 0
    with soon() as wait:
        wait(lambda: cri(real) == {"nodebake.local/pause:1": True, REFERENCE: False})
    assert real.run() == (0, "")


def test_containerd_needs_no_more_space_for_an_image_from_a_dry_run(
    real: Machine, parts: Parts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(images, "check_space_for_update", check := Mock())
    system = System(real.root)
    first, second = (image(parts.folder, "model", ["registry.example/model:1"], content=text) for text in "ab")
    for model in (first, first, second):
        images.offer(system, service.add_generation(real.root, [*parts.images, model], {}))
        images.withdraw(system)
        assert real.run()[0] == 0
    assert [call.args[2] > 0 for call in check.call_args_list] == [True, False, True]


def test_containerd_mounts_a_directory_with_the_most_layers(real: Machine, parts: Parts, tmp_path: Path) -> None:
    """`ctr images mount` unpacks and mounts an image as the CRI plugin does for an image volume."""
    model = tmp_path / "model"
    (model / "tokenizer/de").mkdir(parents=True)
    for number in range(320):
        with (model / f"{number}.safetensors").open("wb") as file:
            file.truncate((1 << 20) + number)
        (model / f"tokenizer/de/{number}.json").write_text(str(number))
    folder = ImageFolder(model, "models.internal/big:1", tuple(files_in(model, tmp_path / "cluster.yaml")))
    target = tmp_path / "volume"
    target.mkdir()
    for content in ("old", "new", "old"):  # an update and its rollback
        (model / "tokenizer/de/0.json").write_text(content)
        parts.images[2:] = [folder_images.build(folder, "amd64", new_run(tmp_path))]
        assert len(parts.images[2].blobs) == 2 + 256
        real.bring(parts)
        code, output = real.run()
        assert code == 0, output
        ask(real, "ctr", "images", "mount", folder.name, str(target))
        try:
            assert subprocess.run(["diff", "-r", model, target], capture_output=True, text=True).stdout == ""
            assert {path.stat().st_mode & 0o777 for path in (target, *target.rglob("*"))} == {0o644, 0o755}
        finally:
            ask(real, "ctr", "images", "unmount", "--rm", str(target))


@pytest.fixture(scope="module")
def plane(containerd: Layout) -> Layout:
    """A control plane from which containerd may pull."""
    cluster = containerd.cluster
    plane = Layout(containerd.root.with_name("plane"), cluster, cluster.control_planes[0])
    hosts = registries.default_hosts(cluster, containerd.node)
    write_atomic(containerd.path(hosts.path), containerd.moved((hosts.data or b"").decode()))
    client_file = service.certificate(plane, f"system:node:{containerd.node.name}")
    write_atomic(containerd.path(paths.KUBELET_CERTIFICATE), client_file.read_bytes())
    return plane


def test_containerd_pulls_by_tag_and_locked_digest_across_an_update(real: Machine, plane: Layout, parts: Parts) -> None:
    """An archive has the tag without upstream's index. An update pulls the image instead, and is rolled back."""
    digest = publish_index(parts.folder, "registry.example/app:1", "s390x", "amd64/v3", "amd64", "386", "unknown")
    pulled = _operators_reference("registry.example/app:1", "amd64", new_run(parts.folder, mirror=str(parts.folder)))
    assert pulled
    parts.images.append(pulled)
    real.bring(parts)
    assert real.run()[0] == 0
    previous = replace(pulled, digest="")
    with service.serving(plane), soon() as wait:
        for served in (previous, pulled, previous):
            service.switch_to(plane.root, service.add_generation(plane.root, [], {"amd64": [served]}))
            image_id = ask(real, "crictl", "pull", "registry.example/app:1")
            assert (digest in ask(real, "ctr", "images", "ls", f"name=={pulled.reference}")) == (served is pulled)
            if served is pulled:
                assert ask(real, "crictl", "pull", f"registry.example/app@{digest}") == image_id
            assert real.run()[0] == 0
            wait(lambda: cri(real).get(pulled.reference) is True)


def test_containerd_pulls_baked_images_from_a_control_plane(real: Machine, plane: Layout, parts: Parts) -> None:
    """The kubelet pulls at each start of a pod with imagePullPolicy: Always, and after `helm rollback`."""
    saved = image(parts.folder, "saved", ["docker.io/library/app:1.0"], docker=True, content="saved" * 50_000)
    layout = image(parts.folder, "layout", ["registry.example/layout:1"], content="layout" * 50_000)
    for served in ([layout], [saved], [saved]):  # the last update changes no image
        service.switch_to(plane.root, service.add_generation(plane.root, [], {"amd64": served}))
    parts.images.append(saved)  # the node has one image already, and lacks the other
    real.bring(parts)
    assert real.run()[0] == 0
    with service.serving(plane):
        for baked in (saved, layout):
            ask(real, "crictl", "pull", baked.reference)
    assert real.run()[0] == 0
    with soon() as wait:
        wait(lambda: cri(real).get(saved.reference) is True and layout.reference in cri(real))


def test_an_export_of_ctr_is_read_and_imported_again(real: Machine, parts: Parts, tmp_path: Path) -> None:
    """The kubelet's namespace also lists each image under its ID."""
    assert real.run()[0] == 0
    with soon() as wait:
        wait(lambda: "sha256:" in ask(real, "ctr", "images", "ls", "-q"))
    names = ask(real, "ctr", "images", "ls", "-q").split()
    ask(real, "ctr", "images", "export", str(tmp_path / "all.tar"), *names)
    exported, omissions = read_archive(tmp_path / "all.tar", ["amd64"])
    assert {(image.name, image.digest) for image in exported} == {
        (image.reference, image.manifest.sha256) for image in parts.images
    }
    assert omissions == []
    ask(real, "ctr", "images", "rm", "--sync", *names)
    plain_archive.convert(tmp_path / "all.tar", tmp_path / "plain.tar")
    ask(real, "ctr", "images", "import", "--local", "--no-unpack", str(tmp_path / "plain.tar"))
    assert REFERENCE in ask(real, "ctr", "images", "ls", "-q").split()


def test_containerd_has_the_names_in_the_list_of_images(real: Machine, parts: Parts) -> None:
    by_tag = image(parts.folder, "digest", ["registry.example/by/digest:1.0"])
    digest = f"sha256:{by_tag.manifest.sha256}"
    reference = f"registry.example/by/digest:1.0@{digest}"
    by_digest = image(
        parts.folder, "digest", [f"registry.example/by/digest@{digest}", "registry.example/by/digest:1.0"]
    )
    saved = image(parts.folder, "saved", ["app:1.0"], docker=True)
    plain = image(parts.folder, "plain", ["registry.example/plain:1"])
    skopeo = image(parts.folder, "skopeo", ["registry.example/skopeo:1"], annotation=REF_NAME)
    parts.images += [replace(by_digest, reference=reference), replace(saved, reference="docker.io/library/app:1.0")]
    parts.images += [plain, skopeo]
    real.bring(parts)
    code, output = real.run()
    assert code == 0, output
    listed = set(image_catalog.read(real.current / image_catalog.FILE).pinned)
    names = {name for name in ask(real, "ctr", "images", "ls", "-q").split() if not name.startswith("sha256:")}
    assert names == listed
    assert len(names) == 7
    with soon() as wait:
        wait(lambda: list(cri(real).values()) == [True] * 7)
    # The kubelet uses the reference of the pod. It adds the tag latest if there is neither a tag nor a digest.
    references = [
        reference,
        f"registry.example/by/digest@{digest}",
        f"registry.example/by/digest:other@{digest}",
        "app:1.0",
    ]
    for name in [*references, "docker.io/app:1.0", "index.docker.io/library/app:1.0", "registry.example/skopeo:1"]:
        assert ask(real, "crictl", "inspecti", name)
        assert containerd_name(name) in names
    for name in ("registry.example/by/digest:other", f"app:1.0@{digest}", "app:latest"):
        with pytest.raises(subprocess.CalledProcessError):
            ask(real, "crictl", "inspecti", name)
        assert containerd_name(name) not in names
    assert real.run() == (0, "")


def test_containerd_sends_a_registrys_password_to_its_mirrors(real: Machine, tmp_path: Path) -> None:
    """Therefore the cluster file may not name other hosts as mirrors of a registry with a password."""
    certificate, key = private_ca(tmp_path, "127.0.0.1")
    with serving((certificate, key)) as mirror:
        mirror.answers["/v2/app/manifests/1?ns=127.0.0.1%3A1"] = [status(401, WWW_Authenticate='Basic realm="x"')]
        registry = Registry("127.0.0.1:1", mirrors=(mirror.url,), ca=certificate.read_text())  # a closed port
        cluster = replace(samples.ha(registries=(registry,)), nodes=())
        for file in (*registries.authorities(cluster), *registries.listed_hosts(cluster, 0)):
            path = real.root / file.path.lstrip("/")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes((file.data or b"").replace(b'"/etc/', f'"{real.root}/etc/'.encode()))
        with pytest.raises(subprocess.CalledProcessError):
            ask(real, "crictl", "pull", "--creds", "robot:hunter2", "127.0.0.1:1/app:1")
        basic = f"Basic {base64.b64encode(b'robot:hunter2').decode()}"
        assert basic in [headers.get("Authorization") for _, headers in mirror.requests], mirror.requests
