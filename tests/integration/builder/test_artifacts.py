"""Read built artifacts with common tools: tar, gzip, unsquashfs, bsdtar, xorriso, openssl and containerd."""

import base64
import gzip
import hashlib
import io
import json
import os
import re
import shutil
import stat
import subprocess
import tarfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, cast

import pytest
import yaml

from nodebake.agent.host import images as agent_images
from nodebake.builder.artifacts import layers, payload, served_images
from nodebake.builder.checks import closure
from nodebake.builder.clusterfile import validation
from nodebake.builder.credentials import store
from nodebake.builder.model.cluster import Arch, Cluster, Node
from nodebake.builder.model.files import USERS, Fetched, File, Image
from nodebake.builder.render.overlays import CURRENT
from nodebake.builder.site.context import Build
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.components import Component, load_components
from nodebake.builder.sources.debian import runtime
from nodebake.builder.sources.records import read_fetched, read_images
from nodebake.builder.tasks import nodefiles
from nodebake.builder.util.errors import BakeErrors
from nodebake.builder.util.progress import Lines
from nodebake.builder.util.statefile import StateFile
from nodebake.protocol.artifacts.payload import mount_point
from nodebake.protocol.images import image_catalog
from nodebake.protocol.updates.generation import Generation, Lineage
from tests.conftest import Project, copy_project
from tests.support.builder.artifacts import content_of, layer_files, payload_of
from tests.support.builder.cluster_files import merged
from tests.support.needs import require, unavailable
from tests.support.samples import SSH_KEY
from tests.support.security import stores

pytestmark = pytest.mark.built
SEED = {
    "user-data",
    "meta-data",
    "network-config",
    "manifest",
    "nodebake.grubenv",
    "first-boot",
    "node.tar",
}
BOOT_FILES = {"esp.img", "vmlinuz", "initrd.img", "os.img", "installer.img", "EFI/debian/grub.cfg"}
ROOT = os.geteuid() == 0

THIN = {
    # The sample cluster with external etcd, two load balancers, a virtual IP, bonds and a VLAN, but with one worker
    # and without the operating system.
    "external-etcd": None,
    "single": """
apiVersion: nodebake/v1
name: single
media: {installBy: 30d, type: thin}
access: {sshHostKeys: baked, machineUsers: [{name: admin, sshAuthorizedKeys: ["%(key)s"]}]}
images: [app.tar]
registries:
  - host: registry.example.internal:5000
    ca: ca.pem
    username: puller
    passwordFile: puller.password
    machinesPull: all
  - {host: docker.io, mirrors: ["https://mirror.example.internal"], ca: ca.pem}
machineNetwork: {subnet: 192.168.10.0/24, interface: e*}
nodes: [{name: only, role: control-plane, address: 192.168.10.11}]
""",
}
PASSWORD = "correct horse battery staple 4711"
APP = "registry.example.internal:5000/app:1.0"


# -- fixtures ---------------------------------------------------------------------------------------------------------


@dataclass
class Thin:
    """Two clusters with thin media, built in one project."""

    project: Project

    def folder(self, cluster: str) -> Path:
        return self.project.root / "build" / cluster

    def file(self, cluster: str) -> Path:
        return self.project.clusters / f"{cluster}.yaml"

    def node(self, cluster: str, name: str) -> Path:
        return self.folder(cluster) / "nodes" / f"{name}.tar"


@pytest.fixture(scope="module")
def thin(baked: Project, module_path: Path) -> Thin:
    project = copy_project(module_path / "thin")
    thin_media = Thin(project)
    make_app(project.clusters / "app.tar")
    (project.clusters / "puller.password").write_text(f"{PASSWORD}\n")
    (project.clusters / "ca.pem").write_bytes(stores.files_in(baked.clusters / "ha.yaml.secrets")["ca/etcd.crt"])
    for name, text in THIN.items():
        if text is None:
            text = thin_media.file(name).read_text().replace("count: 4", "count: 1")
            text = merged(text, "media: {type: thin}", "operatingSystem: {type: none}")
        thin_media.file(name).write_text(text % {"key": SSH_KEY} if "%(" in text else text)
        project.remember(name)
        project.doit(f"cluster=recipes/clusters/{name}.yaml")
        project.share_choices(name)
    return thin_media


def make_app(target: Path) -> None:
    """Write an operator's image in the format of `docker save`."""
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as tar:
        info = tarfile.TarInfo("hello")
        info.size = 5
        tar.addfile(info, io.BytesIO(b"hello"))
    data = layer.getvalue()
    config = {
        "architecture": "amd64",
        "os": "linux",
        "config": {"Cmd": ["/hello"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(data).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [APP], "Layers": ["layer.tar"]}]
    parts = {
        "config.json": json.dumps(config).encode(),
        "layer.tar": data,
        "manifest.json": json.dumps(manifest).encode(),
    }
    with tarfile.open(target, "w") as tar:
        for name, part in parts.items():
            info = tarfile.TarInfo(name)
            info.size = len(part)
            tar.addfile(info, io.BytesIO(part))


@dataclass(frozen=True)
class Machine:
    """The contents of a node tarball, unpacked with tar and unsquashfs.

    image: the files of all layers
    node: the node files
    """

    image: Path
    node: Path

    def path(self, name: str) -> Path:
        """Return where a file of the machine is. name: path without the leading slash"""
        if name.startswith("opt/nodebake/current/"):
            return self.image / name.removeprefix("opt/nodebake/current/")
        return next(path for path in (self.node / name, self.image / "files" / name) if path.exists())


def unpacked(tarball: Path, folder: Path, unsquashfs: list[str]) -> Machine:
    folder.mkdir()
    subprocess.run(["tar", "-xf", tarball, "-C", folder], check=True)
    for layer in folder.glob("layers/*"):
        output(*unsquashfs, "-no-progress", "-quiet", "-force", "-d", folder / "image", layer)
        layer.unlink()
    (folder / "node").mkdir()
    owner = "--same-owner" if ROOT else "--no-same-owner"
    output("tar", "-xzpf", folder / "node-files.tar.gz", "-C", folder / "node", "--numeric-owner", owner)
    return Machine(folder / "image", folder / "node")


@pytest.fixture(scope="module")
def plane(baked: Project, module_path: Path, unsquashfs: list[str]) -> Machine:
    return unpacked(ha(baked) / "nodes" / "control-1.tar", module_path / "control-1", unsquashfs)


@pytest.fixture(scope="module")
def worker(baked: Project, module_path: Path, unsquashfs: list[str]) -> Machine:
    return unpacked(ha(baked) / "nodes" / "worker-1.tar", module_path / "worker-1", unsquashfs)


def ha(baked: Project) -> Path:
    return baked.root / "build" / "ha"


def output(*words: object) -> str:
    done = subprocess.run([*map(str, words)], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def sha256(path: Path) -> str:
    with path.open("rb") as stream:
        return hashlib.file_digest(stream, "sha256").hexdigest()


def node_files(tarball: Path) -> dict[str, bytes]:
    """Return the node files in a node tarball by path."""
    with tarfile.open(tarball) as tar:
        return members(cast(io.BufferedReader, tar.extractfile("node-files.tar.gz")).read())


def record(cluster: Path, role: str) -> list[list[Any]]:
    """Return component, version, source, files and bytes from a payload's record. cluster: its build folder"""
    return list(payload.read_record(cluster / "payloads" / f"{role}-amd64.json", "components")[0])


def members(data: bytes) -> dict[str, bytes]:
    contents: dict[str, bytes] = {}
    with tarfile.open(fileobj=io.BytesIO(gzip.decompress(data))) as tar:
        for member in tar:
            if member.isfile() and (stream := tar.extractfile(member)) is not None:
                contents[member.name] = stream.read()
    return contents


def loaded(project: Project, name: str) -> tuple[Cluster, Build]:
    now = datetime.now(UTC)
    cluster = validation.load(project.clusters / f"{name}.yaml", now=now)
    where = store.default_directory(project.clusters / f"{name}.yaml")
    build_host = BuildHost(
        build=project.root / "build",
        mirror=None,
        source=None,
        progress=Lines(),
        choices=StateFile(where / "choices.json"),
    )
    return cluster, Build(cluster, build_host, where, now)


# -- tarballs and payloads -----------------------------------------------------------------------------------------


def members_by_bsdtar(archive: Path) -> dict[str, tuple[str, str | None]]:
    """Return type, mode, owner, time and size or link of each member, and its SHA-256."""
    options = "mtree:!all,type,mode,uid,gid,size,sha256,link,time"
    listed = output("bsdtar", "-cf", "-", "--format=mtree", f"--options={options}", f"@{archive}")
    contents: dict[str, tuple[str, str | None]] = {}
    for line in listed.splitlines():
        if line.startswith("./"):
            name, *words = line.split()
            keys = dict(word.split("=", 1) for word in words)
            about = f"{keys['type']} {int(keys['mode'], 8):o} {keys['uid']} {keys['gid']} {keys['time'].split('.')[0]}"
            contents[name[2:]] = (f"{about} {keys.get('link', keys.get('size'))}", keys.get("sha256digest"))
    return contents


def members_by_python(archive: Path) -> dict[str, tuple[str, str | None]]:
    contents: dict[str, tuple[str, str | None]] = {}
    kinds = {tarfile.REGTYPE: "file", tarfile.DIRTYPE: "dir", tarfile.SYMTYPE: "link"}
    with tarfile.open(archive) as tar:
        for member in tar:
            content = cast(io.BufferedReader, tar.extractfile(member)) if member.isfile() else None
            digest = hashlib.file_digest(content, "sha256").hexdigest() if content else None
            size = member.size if member.isfile() else member.linkname or None
            about = f"{kinds[member.type]} {member.mode:o} {member.uid} {member.gid} {member.mtime} {size}"
            contents[member.name] = (about, digest)
    return contents


def test_all_programs_read_the_same_tarball_contents(baked: Project, worker: Machine) -> None:
    """GNU tar, bsdtar and Python agree on names, types, owners, modes, times and contents."""
    require("bsdtar")
    tarball = ha(baked) / "nodes" / "worker-1.tar"
    packed = worker.node.with_name("node-files.tar.gz")
    assert members_by_bsdtar(tarball) == members_by_python(tarball)
    names = [part.name for part in payload_of(ha(baked), "worker").payload.parts]
    assert list(members_by_python(tarball)) == ["manifest", "node-files.tar.gz", *names]
    contents = members_by_python(packed)
    assert members_by_bsdtar(packed) == contents
    by_tar = {
        path.relative_to(worker.node).as_posix(): None if path.is_symlink() else sha256(path)
        for path in files_below(worker.node)
    }
    assert by_tar == {name: digest for name, (about, digest) in contents.items() if not about.startswith("dir")}


def files_below(folder: Path) -> list[Path]:
    return [path for path in folder.rglob("*") if path.is_file() or path.is_symlink()]


@pytest.mark.parametrize(("name", "role"), [("plane", "control-plane"), ("worker", "worker")])
def test_the_record_counts_all_files_of_a_payload(
    baked: Project, name: str, role: str, request: pytest.FixtureRequest
) -> None:
    machine: Machine = request.getfixturevalue(name)
    pinned = {component.name: component.version for component in expected_components(baked)}
    rows = record(ha(baked), role)
    images = image_catalog.read(machine.image / image_catalog.FILE).pinned
    byte_code = list(machine.image.glob("nodebake/**/*.pyc"))  # is added while the layer is packed
    assert len(byte_code) == len(list(machine.image.glob("nodebake/**/*.py")))
    image_files = 3 * len(images)  # a manifest, a configuration and one layer
    assert sum(count for *_, count, _ in rows) == len(files_below(machine.image)) - len(byte_code) + image_files
    for component, version, source, *_ in rows:
        if source not in ("Nodebake", "debian"):
            assert version == pinned[component]
            assert source == "release" or source.startswith("modules (go1."), component


@pytest.mark.parametrize("name", ["plane", "worker"])
def test_owners_modes_and_times_are_fixed(baked: Project, name: str, request: pytest.FixtureRequest) -> None:
    machine: Machine = request.getfixturevalue(name)
    generated = datetime.fromisoformat(
        json.loads(stores.files_in(baked.clusters / "ha.yaml.secrets")["cluster.json"])["content"]["minted"]
    )
    for folder in (machine.image, machine.node):
        for path in files_below(folder):
            status = path.lstat()
            assert status.st_mtime == (layers.MTIME if folder == machine.image else generated.timestamp()), path
            if ROOT:
                assert status.st_uid == status.st_gid
                assert status.st_uid in ((0,) if folder == machine.image else (0, USERS["nodebake"])), path
            if path.is_symlink():
                continue
            mode = stat.S_IMODE(status.st_mode)
            assert mode in (0o644, 0o755, 0o600), path  # no setuid, and only the owner may write
            content = path.read_bytes() if status.st_size < 1 << 20 else b""
            if re.search(rb"-----BEGIN [A-Z ]*PRIVATE KEY-----\n[A-Za-z0-9+/]{60}", content):
                assert mode == 0o600, path
    for entry in ("etc/kubernetes/bootstrap-kubelet.conf", "etc/nodebake/objects/90-tokens.yaml"):
        path = machine.node / entry
        assert not path.exists() or stat.S_IMODE(path.stat().st_mode) == 0o600
    keys = list(machine.node.rglob("*.key"))
    assert bool(keys) == (name == "plane"), "a worker has no key of its own"


CHECK = """
set -eu
tar -xf "$1"
sed '$d' manifest >signed
sed -n 's/^# signature //p' manifest | base64 -d >signature
sed -n 's/^# key //p' manifest | base64 -d >key
openssl dgst -sha256 -keyform DER -verify key -signature signature signed
sha256sum --check --strict manifest
"""


def test_openssl_and_coreutils_can_check_tarballs(baked: Project, tmp_path: Path) -> None:
    require("openssl", "sha256sum")
    command = ["sh", "-c", CHECK, "sh", str(ha(baked) / "nodes" / "worker-1.tar")]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


# -- programs and images ----------------------------------------------------------------------------------------------


def expected_components(baked: Project) -> list[Component]:
    is_downloaded = baked.lock("ha").section("components")["kubernetes/amd64"]["source"] == "release"
    return [entry.released if is_downloaded and entry.released else entry for entry in load_components().values()]


NO_FLAG = {"kubectl": ["version", "--client"], "etcdctl": ["version"], "etcdutl": ["version"]}


def test_programs_have_the_pinned_version_and_architecture(baked: Project, plane: Machine) -> None:
    pinned = {name: component.version for component in expected_components(baked) for name in component.files}
    programs = [path for path in (*plane.image.glob("bin/*"), *plane.image.glob("cni/*")) if path.name in pinned]
    names = {path.name for path in programs}
    assert {"kube-apiserver", "etcd", "kubelet", "containerd", "runc", "flanneld", "crictl", "bridge"} <= names
    for path in programs:
        with path.open("rb") as stream:
            head = stream.read(20)
        assert head[:6] == b"\x7fELF\x02\x01" and int.from_bytes(head[18:20], "little") == 62, path.name
        if path.name == "netpol":  # it cannot print its version
            continue
        words = NO_FLAG.get(path.name, ["--version"])
        done = subprocess.run([path, *words], stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=120)
        number = re.escape(pinned[path.name].removeprefix("v"))
        assert re.search(rf"\bv?{number}\b", done.stdout + done.stderr), f"{path.name}: {done.stdout}{done.stderr}"


def blobs(archive: Path) -> tuple[dict[str, bytes], dict[str, int]]:
    """Return the contents of members below 1 MiB by name, and the sizes of all members by name."""
    documents: dict[str, bytes] = {}
    sizes: dict[str, int] = {}
    with tarfile.open(archive) as tar:
        for member in tar:
            sizes[member.name] = member.size
            if (stream := tar.extractfile(member)) is not None:
                data = stream.read()
                if member.name.startswith("blobs/sha256/"):
                    assert hashlib.sha256(data).hexdigest() == member.name.rpartition("/")[2]
                if len(data) < 1 << 20:
                    documents[member.name] = data
    return documents, sizes


def image_archives(image: Path, blob_store: Path, folder: Path) -> dict[str, Path]:
    """Write the archives that a machine imports, and return them by the short names of their images."""
    catalog = image_catalog.read(image / image_catalog.FILE)
    archives = {}
    for reference in catalog.pinned:
        name = Path(reference).name.partition(":")[0]
        archives[name] = folder / f"{name}.tar"
        with archives[name].open("wb") as out:
            out.writelines(agent_images._layout(catalog, reference, blob_store))
    return archives


@pytest.fixture(scope="module")
def archives(thin: Thin, module_path: Path, unsquashfs: list[str]) -> dict[str, Path]:
    """The images of a control plane that also has an image of the operator."""
    folder = module_path / "images"
    output(*unsquashfs, "-d", folder, layer_files(thin.folder("single"), "control-plane")["role"])
    for blob in payload_of(thin.folder("single"), "control-plane").blobs:
        if blob.part.name.startswith("images/"):
            (folder / blob.part.digest).write_bytes(content_of(blob))
    return image_archives(folder, folder, folder)


def test_images_are_oci_layouts(archives: dict[str, Path], worker: Machine, tmp_path: Path) -> None:
    shared = image_archives(worker.image, worker.image.with_name("images"), tmp_path)
    assert shared.keys() == {"coredns", "pause", "volume-helper"}
    assert archives.keys() == {*shared, "app", "local-path-provisioner", "metrics-server"}
    for path in archives.values():
        assert path.stem not in shared or sha256(path) == sha256(shared[path.stem])
        documents, sizes = blobs(path)

        def document(descriptor: dict[str, Any], *, documents: dict[str, bytes], sizes: dict[str, int]) -> Any:
            name = f"blobs/{descriptor['digest'].replace(':', '/')}"
            assert sizes[name] == descriptor["size"], name
            return json.loads(documents[name])

        assert json.loads(documents["oci-layout"]) == {"imageLayoutVersion": "1.0.0"}
        index = json.loads(documents["index.json"])
        assert index["schemaVersion"] == 2 and index["manifests"]
        for top in index["manifests"]:
            assert "/" in top["annotations"]["io.containerd.image.name"]
            manifest = document(top, documents=documents, sizes=sizes)
            config = document(manifest["config"], documents=documents, sizes=sizes)
            assert (config["architecture"], config["os"]) == ("amd64", "linux")
            assert len(config["rootfs"]["diff_ids"]) == len(manifest["layers"])
            for layer in manifest["layers"]:
                assert sizes[f"blobs/{layer['digest'].replace(':', '/')}"] == layer["size"]


@pytest.fixture
def containerd(plane: Machine, tmp_path: Path) -> Iterator[list[str]]:
    """Run the payload's containerd in a temporary folder, and return the first words of a ctr command for it."""
    require("root")
    programs = plane.image / "bin"
    address = Path(f"/tmp/nodebake-{os.getpid()}.sock")  # noqa: S108 - a socket's path must be short
    config = tmp_path / "config.toml"
    off = ("cri.v1.images", "cri.v1.runtime", "grpc.v1.cri", "internal.v1.opt", "nri.v1.nri")
    disabled = json.dumps([f"io.containerd.{name}" for name in off])
    config.write_text(
        f'version = 3\nroot = "{tmp_path}/root"\nstate = "{tmp_path}/state"\ndisabled_plugins = {disabled}\n'
        f'[grpc]\naddress = "{address}"\n[ttrpc]\naddress = "{address}.ttrpc"\n'
    )
    log = tmp_path / "log"
    with log.open("w") as out:
        process = subprocess.Popen(
            [programs / "containerd", "--config", config], stdout=out, stderr=subprocess.STDOUT, cwd=tmp_path
        )
    try:
        deadline = time.monotonic() + 120
        while "containerd successfully booted" not in log.read_text():
            if process.poll() is not None or time.monotonic() > deadline:
                pytest.fail(f"containerd does not start: {log.read_text()[-500:]}")
            time.sleep(0.1)
        yield [str(programs / "ctr"), "--address", str(address), "--namespace", "k8s.io"]
    finally:
        process.terminate()
        process.wait()
        for path in (address, Path(f"{address}.ttrpc")):
            path.unlink(missing_ok=True)


def test_containerd_imports_all_required_images(
    plane: Machine, archives: dict[str, Path], containerd: list[str]
) -> None:
    options = ["images", "import", "--local", "--label=io.cri-containerd.pinned=pinned"]
    for archive in archives.values():
        output(*containerd, *options, archive)
    listed = {line.split()[0]: line for line in output(*containerd, "images", "ls").splitlines()[1:]}
    config = plane.path("etc/containerd/config.toml").read_text()
    (sandbox,) = re.findall(r"sandbox\s*=\s*['\"]([^'\"]+)", config)
    objects = plane.path("etc/nodebake/objects/10-cluster.yaml").read_text()
    asked = {sandbox, APP, *re.findall(r'"image":"([^"]+)"', objects)}
    assert len(asked) == 5 and asked <= set(listed), listed
    assert all("io.cri-containerd.pinned=pinned" in line and "linux/amd64" in line for line in listed.values())


DEBIAN_PROGRAMS = {
    "conntrack": ["--version"],
    "ethtool": ["--version"],
    "haproxy": ["-vv"],
    "ip": ["-V"],
    "keepalived": ["--version"],
    "nft": ["--version"],
    "python3.13": ["--version"],
    "xtables-nft-multi": ["iptables", "-m", "comment", "--help"],
}
MODULES = "import ssl, sqlite3, urllib.request, cryptography.x509; print(ssl.create_default_context())"


@pytest.mark.needs("root")
def test_debian_s_programs_need_nothing_from_the_machine(
    baked: Project, thin: Thin, unsquashfs: list[str], tmp_path: Path
) -> None:
    """They run in a folder that has only the first two layers: no other loader, library or configuration."""
    tested = set()
    folders = {"control-plane": ha(baked), "worker": ha(baked), "load-balancer": thin.folder("external-etcd")}
    for role, folder in folders.items():
        built = payload_of(folder, role)
        root = tmp_path / role
        for blob in built.blobs[:2]:
            target = Path(f"{root}{mount_point(blob.part)}")
            target.parent.mkdir(parents=True, exist_ok=True)
            output(*unsquashfs, "-no-progress", "-quiet", "-d", target, blob.source)
        shutil.copytree(baked.root / "overlays/virtual-address/etc/keepalived", root / "etc/keepalived")
        debian = mount_point(built.blobs[0].part)
        names = {path.name for path in Path(f"{root}{debian}/bin").iterdir()} & DEBIAN_PROGRAMS.keys()
        commands = [[f"{debian}/bin/{name}", *DEBIAN_PROGRAMS[name]] for name in names]
        commands.append([*built.payload.entry.split(), "--help"])
        if role == "control-plane":
            commands.append([f"{debian}/bin/python3.13", "-BIc", MODULES])
        environment = {**ENVIRONMENT, "XTABLES_LIBDIR": f"{debian}/lib/xtables"}
        for command in commands:
            done = subprocess.run(["/usr/sbin/chroot", root, *command], env=environment, capture_output=True, text=True)
            assert done.returncode == 0 and done.stdout + done.stderr, f"{command}: {done.stdout}{done.stderr}"
        tested |= names
    assert tested == DEBIAN_PROGRAMS.keys()


ENVIRONMENT = {
    "CRYPTOGRAPHY_OPENSSL_NO_LEGACY": "1",
    "OPENSSL_CONF": "/dev/null",
}


@pytest.mark.parametrize(("name", "role"), [("plane", "control-plane"), ("worker", "worker")])
def test_the_bill_of_materials_lists_the_packages_of_all_files(
    baked: Project, name: str, role: str, request: pytest.FixtureRequest
) -> None:
    machine: Machine = request.getfixturevalue(name)
    document = json.loads((machine.image / "payload.cdx.json").read_text())
    listed = {
        (component["name"], component["version"])
        for component in document["components"]
        if component.get("purl", "").startswith("pkg:deb/") and "arch=source" not in component["purl"]
    }
    contents: dict[str, set[str]] = {}  # file name -> packages
    _, build = loaded(baked, "ha")
    archive, *debs = read_fetched(build.record("packages", f"{role}-amd64"))
    for deb in debs:
        for line in output("dpkg-deb", "--contents", deb.path).splitlines():
            file_name = line.split(" -> ")[0].rpartition("/")[2]
            contents.setdefault(file_name, set()).add(deb.origin.component)
    names = {package for package, _ in listed}
    for path in map(Path, runtime.listing(archive).heads):
        if path.suffix != ".pyc" and path.parts[0] != "licenses":
            assert contents[path.name] & names, f"{path} is from {contents[path.name]}"
    assert {path.name for path in (machine.image / "licenses").iterdir()} == {deb.origin.component for deb in debs}
    assert {(deb.origin.component, deb.origin.version) for deb in debs} == {
        (package, version) for package, version in listed if package not in ("busybox-static", "catatonit")
    }


# -- seeds ------------------------------------------------------------------------------------------------------------


def digest_of_output(*words: object) -> str:
    with subprocess.Popen([*map(str, words)], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        digest = hashlib.file_digest(cast(io.BufferedReader, process.stdout), "sha256").hexdigest()
    assert process.returncode == 0, words
    return digest


def by_xorriso(iso: Path, folder: Path) -> dict[str, str]:
    names = re.findall(r"'/(.+)'", output("xorriso", "-indev", iso, "-find", "/", "-type", "f"))
    output("osirrox", "-indev", iso, "-extract", "/", folder / "osirrox")
    listed = output("xorriso", "-indev", iso, "-find", "/", "-exec", "lsdl")
    assert all(re.search(rf"-r-.r-.r-. .* '/{re.escape(name)}'", listed) for name in names), listed
    return {name: sha256(folder / "osirrox" / name) for name in names}


def by_isoinfo(extension: str) -> Callable[[Path, Path], dict[str, str]]:
    def read(iso: Path, _: Path) -> dict[str, str]:
        names = [line.lstrip("/") for line in output("isoinfo", extension, "-f", "-i", iso).splitlines()]
        names = [name for name in names if name not in ("EFI", "EFI/debian")]
        return {name: digest_of_output("isoinfo", extension, "-i", iso, "-x", f"/{name}") for name in names}

    return read


def by_bsdtar(iso: Path, folder: Path) -> dict[str, str]:
    (folder / "bsdtar").mkdir()
    output("bsdtar", "-xf", iso, "-C", folder / "bsdtar")
    files = [path for path in (folder / "bsdtar").rglob("*") if path.is_file()]
    return {str(path.relative_to(folder / "bsdtar")): sha256(path) for path in files}


READERS: list[tuple[str, Callable[[Path, Path], dict[str, str]]]] = [
    ("xorriso", by_xorriso),
    ("isoinfo", by_isoinfo("-R")),
    ("isoinfo", by_isoinfo("-J")),
    ("bsdtar", by_bsdtar),
]


@pytest.mark.parametrize(("program", "read"), READERS, ids=["xorriso", "rock-ridge", "joliet", "bsdtar"])
def test_all_programs_read_the_same_iso_contents(
    baked: Project, tmp_path: Path, program: str, read: Callable[[Path, Path], dict[str, str]]
) -> None:
    require(program)
    iso = ha(baked) / "seeds" / "worker-1.iso"
    digests = read(iso, tmp_path)
    subprocess.run(["chmod", "-R", "u+w", tmp_path], check=True)  # files from an ISO are read-only
    tarball = ha(baked) / "nodes" / "worker-1.tar"
    # For xorriso, El Torito's catalog is not a file. Joliet lacks the second name of grub.cfg.
    assert digests.keys() - {"boot.cat", "grub.cfg"} == SEED | BOOT_FILES
    recorded = {file.name: file.sha256 for file in read_fetched(ha(baked) / "os/amd64.json")}
    assert all(digests[name] == recorded[name] for name in ("esp.img", "vmlinuz", "initrd.img", "os.img"))
    assert digests["node.tar"] == sha256(tarball)
    program_in_overlay = baked.root / "overlays/common/opt/nodebake/first-boot"
    assert digests["first-boot"] == sha256(program_in_overlay)


def test_seeds_have_their_label_and_a_unique_instance_id(baked: Project, thin: Thin) -> None:
    require("bsdtar")
    seen: set[str] = set()
    for folder in (ha(baked), *(thin.folder(name) for name in THIN)):
        for iso in sorted((folder / "seeds").glob("*.iso")):
            with iso.open("rb") as stream:
                stream.seek(16 * 2048)
                descriptor = stream.read(2048)
            assert descriptor[1:6] == b"CD001" and descriptor[40:72].rstrip() == b"cidata"
            assert stat.S_IMODE(iso.stat().st_mode) == 0o600
            meta = yaml.safe_load(output("bsdtar", "-xOf", iso, "meta-data"))
            assert re.fullmatch(rf"{iso.stem}-[0-9a-f]{{16}}", meta["instance-id"])
            assert meta["local-hostname"] == iso.stem
            seen.add(meta["instance-id"])
    assert len(seen) == 6 + 8 + 1


SCHEMA = """
import json, sys, yaml
from cloudinit.config.schema import get_schema, validate_cloudconfig_schema
from cloudinit.net import network_state
schema = get_schema()
for name, user_data, network in json.load(sys.stdin):
    config = yaml.safe_load(user_data)
    if sys.argv[1] == "old":
        # Debian 12's schema rejects an empty list of users, but its code accepts it.
        config["users"] or config.pop("users")
    try:
        validate_cloudconfig_schema(config, schema, strict=True)
        network_state.parse_net_config_data(yaml.safe_load(network))
    except Exception as error:
        sys.exit(f"{name}: {error}")
"""


def test_cloud_init_accepts_the_documents_of_all_machines(baked: Project, thin: Thin) -> None:
    require("bsdtar", "cloud-init")
    python = "/usr/bin/python3"
    if subprocess.run([python, "-c", "import cloudinit.config.schema"], capture_output=True).returncode != 0:
        unavailable("cloud-init's Python modules are not installed")
    version = subprocess.run(["cloud-init", "--version"], capture_output=True, text=True)
    old = int((version.stdout + version.stderr).split()[-1].split(".")[0]) < 23
    documents = []
    for folder in (ha(baked), *(thin.folder(name) for name in THIN)):
        for iso in sorted((folder / "seeds").glob("*.iso")):
            user_data, network = (output("bsdtar", "-xOf", iso, name) for name in ("user-data", "network-config"))
            assert user_data.startswith("#cloud-config\n") and "PRIVATE KEY" not in user_data
            documents.append((str(iso), user_data, network))
    stdin = json.dumps(documents)
    words = [python, "-c", SCHEMA, "old" if old else "new"]
    done = subprocess.run(words, input=stdin, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_thin_media(thin: Thin, tmp_path: Path) -> None:
    """Node tarballs are small. The payloads are on one volume, which first boot finds by its label."""
    require("bsdtar")
    for name in THIN:
        folder = thin.folder(name)
        for path in [*(folder / "nodes").iterdir(), *(folder / "seeds").iterdir()]:
            assert path.stat().st_size < 300_000, path
        assert (folder / "boot-amd64/boot.iso").exists() == (folder / "os").exists() == (name == "single")
        volume = folder / "payloads" / "payloads.iso"
        with volume.open("rb") as stream:
            stream.seek(16 * 2048 + 40)
            assert stream.read(32).rstrip() == b"nodebake"
        assert output("bsdtar", "-tf", volume).split() == [".", "payloads.tar"]
        output("bsdtar", "-xf", volume, "-C", tmp_path, "payloads.tar")
        carried = {name: digest for name, (_, digest) in members_by_python(tmp_path / "payloads.tar").items()}
        del carried["manifest"]
        payloads = [payload_of(folder, *kind).payload for kind in loaded(thin.project, name)[0].payloads]
        assert carried == {part.name: part.digest for item in payloads for part in item.parts}


# -- the closure check of real files ----------------------------------------------------------------------------------


@dataclass
class Parts:
    """The input of the closure check for control-1 of the cluster ha."""

    cluster: Cluster
    node: Node
    images: list[Image]
    files: list[File]  # of the payload and of the node
    node_paths: set[str]


@pytest.fixture(scope="module")
def parts(baked: Project) -> Parts:
    cluster, build = loaded(baked, "ha")
    node = cluster.control_planes[0]
    by_component: dict[str, list[Fetched]] = {}
    for file in read_fetched(build.record("binaries", "amd64")):
        by_component.setdefault(file.origin.component, []).append(file)
    images = read_images(build.record("images", "amd64"))
    archive, *_ = read_fetched(build.record("packages", "control-plane-amd64"))
    contents = payload.files(cluster.payload_view, node.role, node.arch, by_component, layers.debian_id(archive))
    contents += served_images.for_payload(images, {})[0]
    contents += [File(f"{CURRENT}/{name}", data=head) for name, head in runtime.listing(archive).heads.items()]
    built = nodefiles.built_payload(build, node.role, node.arch)
    node_files = [
        *nodefiles.settings(build, node.role, node.arch),
        *nodefiles.render(build, node, built, Lineage(Generation(1)), {}),
    ]
    return Parts(cluster, node, images, [*contents, *node_files], {file.path for file in node_files})


def holes(parts: Parts, files: Sequence[File], arch: Arch = "amd64") -> str:
    shared = [file for file in files if file.path not in parts.node_paths]
    try:
        proven = closure.check_payload(shared, parts.cluster, "control-plane", arch, parts.images)
        node_files = [file for file in files if file.path in parts.node_paths]
        closure.check_machine(proven, parts.cluster, parts.node, node_files)
    except BakeErrors as errors:
        return str(errors)
    return ""


def test_built_artifacts_pass_the_closure_check(parts: Parts) -> None:
    assert holes(parts, parts.files) == ""


@pytest.mark.parametrize(
    ("removed", "named"),
    [
        (r"/bin/kube-scheduler$", "kube-scheduler"),
        (r"/bin/runc$", "runc"),
        (r"/bin/ctr$", "ctr"),
        (r"/images\.json$", "pause"),
        (r"/images\.json$", "coredns"),
        (r"/bin/python3\.13$", "python3.13"),
        (r"/bin/xtables-nft-multi$", "xtables-nft-multi"),
        (r"/system/containerd\.service$", "containerd.service"),
        (r"/system/etcd\.service$", "etcd.service"),
        (r"/lib/nodebake/bypass-proxy$", "bypass-proxy"),
        (r"/etc/kubernetes/pki/kube-apiserver\.key$", "kube-apiserver.key"),
        (r"/etc/kubernetes/audit-policy\.yaml$", "audit-policy.yaml"),
        (r"/etc/nodebake/node\.env$", "node.env"),
    ],
)
def test_the_closure_check_names_missing_files(parts: Parts, removed: str, named: str) -> None:
    left = [file for file in parts.files if not re.search(removed, file.path)]
    assert len(left) == len(parts.files) - 1
    assert named in holes(parts, left)


def test_the_closure_check_finds_programs_for_another_architecture(parts: Parts, tmp_path: Path) -> None:
    [file] = [file for file in parts.files if file.path.endswith("/bin/etcd")]
    assert file.source is not None
    with file.source.open("rb") as stream:
        head = bytearray(stream.read(4096))
    head[18:20] = (183).to_bytes(2, "little")
    foreign = tmp_path / "etcd"
    foreign.write_bytes(head)
    changed = [
        replace(entry, source=foreign, sha256=sha256(foreign)) if entry is file else entry for entry in parts.files
    ]
    errors = holes(parts, changed)
    assert "/bin/etcd" in errors and "arm64" in errors and "amd64" in errors
    assert "/bin/kubelet" in holes(parts, parts.files, "arm64")


def test_a_failed_closure_check_keeps_the_old_payload(rebaking: Project) -> None:
    unit = rebaking.root / "overlays/kubelet/etc/systemd/system/containerd.service"
    unit.write_text(unit.read_text().replace("[Service]\n", "[Service]\nExecStartPre=/usr/bin/no-such-program\n"))
    before = sha256(ha(rebaking) / "payloads" / "worker-amd64.json")
    errors = rebaking.doit("payload:worker-amd64", fails=True).stdout
    assert "this file refers to /usr/bin/no-such-program, which is not in the artifact" in errors
    assert "containerd.service" in errors and "Traceback" not in errors
    assert sha256(ha(rebaking) / "payloads" / "worker-amd64.json") == before


def test_a_failed_closure_check_stops_only_its_machine(rebaking: Project) -> None:
    """The payload is not packed again, because its record lists its contents."""
    template = rebaking.root / "overlays/per-node/etc/nodebake/node.env.identity.j2"
    template.write_text(template.read_text() + "{% if node.name == 'worker-2' %}EXTRA=/srv/absent{% endif %}\n")
    names = ("nodes/worker-1.tar", "nodes/worker-2.tar", "seeds/worker-2.iso", "payloads/worker-amd64.json")
    before = {name: (ha(rebaking) / name).stat() for name in names}
    rebaking.doit("node:worker-1")
    errors = rebaking.doit("node:worker-2", fails=True).stdout
    assert "worker-2:/etc/nodebake/node.env: this file refers to /srv/absent, which is not in the artifact" in errors
    assert "Traceback" not in errors
    changed = [name for name in names if (ha(rebaking) / name).stat().st_mtime_ns != before[name].st_mtime_ns]
    assert changed == ["nodes/worker-1.tar"]
    assert sorted(path.name for path in (ha(rebaking) / "nodes").iterdir()) == sorted(
        f"{node.name}.tar" for node in loaded(rebaking, "ha")[0].nodes
    )


# -- images, registries and passwords of the operator -----------------------------------------------------------------


def test_artifacts_contain_the_operator_s_images_and_registries(thin: Thin, archives: dict[str, Path]) -> None:
    assert [APP, "", "operator"] in [row[:3] for row in record(thin.folder("single"), "control-plane")]
    assert blobs(thin.project.clusters / "app.tar")[0]["layer.tar"] in blobs(archives["app"])[0].values()
    folder = "etc/containerd/certs.d/docker.io"
    files = node_files(thin.node("single", "only"))
    hosts = files[f"{folder}/hosts.toml"].decode()
    assert '[host."https://mirror.example.internal"]' in hosts and f'ca = "/{folder}/ca.crt"' in hosts
    auth = json.loads(files["var/lib/kubelet/config.json"])["auths"]["registry.example.internal:5000"]["auth"]
    assert base64.b64decode(auth).decode() == f"puller:{PASSWORD}"
    assert b"PRIVATE KEY" in files["etc/ssh/ssh_host_ed25519_key"]
    assert "only,192.168.10.11 ssh-ed25519 " in (thin.folder("single") / "known_hosts").read_text()


def test_a_new_password_reaches_the_machines(thin: Thin) -> None:
    file = thin.project.clusters / "puller.password"
    before = sha256(thin.node("single", "only"))
    file.write_text("another\n")
    try:
        thin.project.doit("cluster=recipes/clusters/single.yaml", "node:only")
        assert sha256(thin.node("single", "only")) != before
    finally:
        file.write_text(f"{PASSWORD}\n")
        thin.project.doit("cluster=recipes/clusters/single.yaml", "node:only", "accept=file:puller.password")


# -- secrets ----------------------------------------------------------------------------------------------------------


def secrets_of(folder: Path) -> dict[str, bytes]:
    """Return a search pattern for each form of each secret in a secret store, by the secret's name.

    A pattern is a part of a key's base64 text, the secret half of a token, or an encryption key as text or hex.
    """
    patterns: dict[str, bytes] = {}
    files = stores.files_in(folder)
    for name in sorted(name for name in files if name.endswith(".key")):
        data = files[name]
        if b"-----BEGIN" in data:
            # In a P-256 key (PKCS #8), 48 base64 characters are the same in all keys. The secret follows them.
            patterns[name] = data.splitlines()[1][44:]
            patterns[f"{name}, base64 in base64"] = base64.b64encode(data)[104:122]
        elif data.startswith(b"AGE-SECRET-KEY-"):
            patterns[name] = data.strip()
        else:
            raw = base64.b64decode(data)
            patterns |= {name: data.strip(), f"{name}, hex": raw.hex().encode()}
    seed = files["serial.seed"].strip()
    patterns |= {"serial.seed": seed, "serial.seed, hex": base64.b64decode(seed).hex().encode()}
    for node, token in json.loads(files["tokens.json"])["content"].items():
        patterns[f"token of {node}"] = token.split(".")[1].encode()
        patterns[f"token of {node}, base64"] = base64.b64encode(token.split(".")[1].encode())
    if ssh := files.get("ssh-host-keys.json"):
        for node, pair in json.loads(ssh)["content"].items():
            # The secret follows the public key.
            patterns[f"SSH host key of {node}"] = pair["private"].splitlines()[4][10:34].encode()
    return patterns


def seen_in(data: bytes, secrets: dict[str, bytes]) -> list[str]:
    return [name for name, needle in secrets.items() if needle in data]


def test_the_search_for_secrets_finds_them(baked: Project, plane: Machine) -> None:
    secrets = secrets_of(baked.clusters / "ha.yaml.secrets")
    key = (plane.node / "etc/kubernetes/pki/kubernetes-ca.key").read_bytes()
    assert seen_in(key, secrets) == ["ca/kubernetes.key"]
    tokens = seen_in((plane.node / "etc/nodebake/objects/90-tokens.yaml").read_bytes(), secrets)
    assert {"token of worker-2", "token of worker-2, base64"} & {*tokens}
    assert "encryption.key" in seen_in((plane.node / "etc/kubernetes/encryption.yaml").read_bytes(), secrets)


@pytest.mark.parametrize("name", ["plane", "worker"])
def test_payloads_contain_no_secret(baked: Project, name: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    """Each file with a secret is a node file with mode 0600."""
    machine: Machine = request.getfixturevalue(name)
    patterns = tmp_path / "patterns"
    patterns.write_bytes(b"\n".join(secrets_of(baked.clusters / "ha.yaml.secrets").values()))
    environment = {**os.environ, "LC_ALL": "C"}

    def hits(folder: Path) -> set[str]:
        words = ["grep", "-rlaF", "-f", str(patterns), "."]
        done = subprocess.run(words, cwd=folder, env=environment, capture_output=True, text=True)
        return {line.removeprefix("./") for line in done.stdout.splitlines()}

    assert hits(machine.image) == set()
    hit = hits(machine.node)
    assert "etc/kubernetes/bootstrap-kubelet.conf" in hit
    assert all(stat.S_IMODE((machine.node / path).stat().st_mode) == 0o600 for path in hit), hit
    if name == "worker":
        assert hit == {"etc/kubernetes/bootstrap-kubelet.conf"}


def test_machines_have_only_their_own_secrets(baked: Project) -> None:
    secrets = secrets_of(baked.clusters / "ha.yaml.secrets")
    for number in (1, 2, 3):
        files = node_files(ha(baked) / "nodes" / f"worker-{number}.tar")
        assert seen_in(b"\0".join(files.values()), secrets) == [f"token of worker-{number}"]
        assert not [path for path, data in files.items() if b"PRIVATE KEY" in data]
        files = node_files(ha(baked) / "nodes" / f"control-{number}.tar")
        held = set(seen_in(b"\0".join(files.values()), secrets))
        assert {"ca/kubernetes.key", "ca/kubelet-serving.key", "service-account.key", "encryption.key"} <= held
        never = ("ca/etcd.key", "ca/front-proxy.key", "signing.key", "serial.seed", "keys/_admin")
        others = tuple(f"keys/control-{other}/" for other in (1, 2, 3) if other != number)
        assert not [name for name in held if name.startswith((*never, *others))]


def test_load_balancers_have_no_cluster_key_and_etcd_machines_no_token(thin: Thin) -> None:
    secrets = secrets_of(store.default_directory(thin.file("external-etcd")))
    for name in ("balancer-1", "balancer-2"):
        files = node_files(thin.node("external-etcd", name))
        assert seen_in(b"\0".join(files.values()), secrets) == [f"update/{name}.key"]
        assert [path for path, data in files.items() if b"PRIVATE KEY" in data] == ["etc/nodebake/machine.pem"]
    for number in (1, 2, 3):
        content = b"\0".join(node_files(thin.node("external-etcd", f"etcd-{number}")).values())
        held = seen_in(content, secrets)
        assert held and all(
            name.startswith((f"keys/etcd-{number}/", f"update/etcd-{number}.key", "backup.key")) for name in held
        )


def test_a_build_fails_if_an_artifact_would_leak_a_secret(rebaking: Project) -> None:
    before = sha256(ha(rebaking) / "payloads" / "worker-amd64.json")
    token = json.loads(stores.files_in(rebaking.clusters / "ha.yaml.secrets")["tokens.json"])["content"]["worker-2"]
    overlay_file = rebaking.root / "overlays/load-balancer/etc/motd"  # a layer that control planes do not have
    overlay_file.write_text(f"{base64.b64encode(token.encode()).decode()}\n")
    errors = rebaking.doit("node:worker-1", fails=True).stdout
    assert (
        "ERROR: payload worker amd64:/etc/motd: this file must not contain the bootstrap token of worker-2\n" in errors
    )
    assert sha256(ha(rebaking) / "payloads" / "worker-amd64.json") == before
    overlay_file.unlink()
    template = rebaking.root / "overlays/per-node/etc/nodebake/node.env.identity.j2"
    template.write_text(template.read_text() + f"{{% if node.name == 'worker-1' %}}A={token}{{% endif %}}\n")
    errors += rebaking.doit("node:worker-1", fails=True).stdout
    assert (
        "ERROR: worker-1:/etc/nodebake/node.env: this file must not contain the bootstrap token of worker-2\n" in errors
    )
    assert token.split(".")[1] not in errors and "Traceback" not in errors
