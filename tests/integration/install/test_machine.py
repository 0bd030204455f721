"""Test how first boot finds, checks and copies an artifact, in a chroot with a real Debian 13.

The chroot has plain files instead of /proc and /sys, so that each test can change one property of the machine.
Stand-ins replace the mounts and the entry point. The agent then runs in this process, until it has all blobs.
tests/unit/agent/install tests the rest of the agent.
"""

import fcntl
import gzip
import io
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import redirect_stderr
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from nodebake.agent.cli import main as cli
from nodebake.agent.host.system import CommandResult, System
from nodebake.agent.install import main
from nodebake.agent.install.checks import identity_check
from nodebake.agent.install.store import layers
from nodebake.builder.artifacts import seed
from nodebake.builder.artifacts.payload import BuiltPayload
from nodebake.builder.credentials import store
from nodebake.builder.formats import archive, targz
from nodebake.builder.lab import host
from nodebake.builder.model.cluster import Cluster, Node
from nodebake.builder.model.files import File
from nodebake.protocol import paths
from nodebake.protocol.artifacts import manifest
from nodebake.protocol.artifacts.archive import read_manifest
from nodebake.protocol.artifacts.payload import NODE_FILES
from tests.lab.harness import rootfs
from tests.support import samples, servers
from tests.support.builder import artifacts
from tests.support.needs import unavailable
from tests.support.servers import Server

NOW = datetime.now(tz=UTC)
PROGRAM = Path(__file__).parents[3] / "overlays/common/opt/nodebake/first-boot"
STATE = "/var/lib/nodebake"
RUN = "/run/nodebake"
FIB_TRIE = """Local:
  +-- 0.0.0.0/0 3 0 5
     |-- {address}
        /32 host LOCAL
"""
# A volume LABEL is the folder /volumes/LABEL.
MOUNT = """#!/bin/sh
for where in "$@"; do what=$last last=$where; done
echo "$*" >>/run/mounts
case $2 in
squashfs)
    mkdir -p "$where/bin"
    printf '#!/bin/sh\\necho "agent: $*"; cp -a /run/nodebake/stage /run/handed\\n' >"$where/bin/python3.13"
    chmod +x "$where/bin/python3.13"
    ;;
iso9660) cp -r "/volumes/${what##*/}/." "$where" ;;
esac
"""

pytestmark = pytest.mark.lab


@pytest.fixture(autouse=True, scope="module")
def what_the_lab_needs() -> None:
    if (error := host.missing_requirement({**host.PROGRAMS, **rootfs.PROGRAMS})) is not None:
        unavailable(str(error))


@dataclass(frozen=True)
class Machine:
    """A chroot with the installation media in /media."""

    root: Path

    def path(self, name: str) -> Path:
        return self.root / name.lstrip("/")

    def write(self, name: str, text: str) -> None:
        self.path(name).parent.mkdir(parents=True, exist_ok=True)
        self.path(name).write_text(text)

    def program(self, name: str, script: str) -> None:
        """Add a program that first boot finds before the system's."""
        self.write(f"/usr/local/sbin/{name}", script if script.startswith("#!") else f"#!/bin/sh\n{script}\n")
        self.path(f"/usr/local/sbin/{name}").chmod(0o755)

    def attach(self, label: str, **files: Path) -> None:
        """Attach a volume. files: names with "_" instead of ".", and their contents"""
        self.write(f"/dev/disk/by-label/{label}", "")
        folder = self.path(f"/volumes/{label}")
        folder.mkdir(parents=True, exist_ok=True)
        for name, source in files.items():
            shutil.copy(source, folder / name.replace("_", "."))

    def first_boot(self, *arguments: str, user: int = 0) -> subprocess.CompletedProcess[str]:
        """Run first boot with these arguments, by default with the artifact in /media."""
        command = ["chroot", f"--userspec={user}:{user}", str(self.root), "/bin/sh", "/program", "install"]
        words = arguments or ("--media", "/media")
        shutil.rmtree(self.path("/run/handed"), ignore_errors=True)
        done = subprocess.run([*command, *filter(None, words)], capture_output=True, text=True, timeout=120)
        if done.returncode == 0 and "agent: " in done.stdout:
            with redirect_stderr(io.StringIO()) as output:
                done.returncode = self._run_agent(started(done))
            done.stderr += output.getvalue()
        return done

    def _run_agent(self, arguments: str) -> int:
        media = self.path("/run/handed/media")
        if media.exists():
            media.write_text(f"{self.root}{media.read_text()}")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(main, "System", lambda: System(self.root))
            patch.setattr(main, "activate", main._load)
            patch.setattr(main, "_finish", Mock())
            patch.setattr(main, "_run_preflight_checks", Mock())
            patch.setattr(identity_check, "time", Mock())
            patch.setattr(layers, "run", Mock(return_value=CommandResult("", 0)))
            patch.setattr(shutil, "disk_usage", self._disk_usage)
            code = cli.main(arguments.replace(f"{RUN}/stage", str(media.parent)).split())
        if code == 0:
            shutil.rmtree(self.path(paths.MEMORY_BLOBS))
        return code

    def _disk_usage(self, folder: Path) -> SimpleNamespace:
        is_full = self.path("/full").exists() and not folder.is_relative_to(self.path("/run"))
        return SimpleNamespace(free=1 if is_full else 1 << 30)

    def interrupt(self, reason: str) -> None:
        """Leave an unfinished activation of the artifact in /media."""
        started(self.first_boot())
        self.path("/run/handed").rename(self.path("/generation"))
        self.write("/generation/reason", reason)
        self.write("/generation/media", str(self.path(f"{RUN}/media/cidata" if reason == "install" else "/gone")))
        self.path(STATE).mkdir(exist_ok=True)
        self.path(paths.PENDING_ARTIFACT).symlink_to("/generation")

    def files(self) -> set[tuple[str, int, int]]:
        """Return path, size and modification time of every changed file, except those in memory."""
        upper = self.root.with_name("upper")
        changed = (path for path in upper.rglob("*") if not path.is_dir() or path.is_symlink())
        stats = ((f"/{path.relative_to(upper)}", path.lstat()) for path in changed)
        return {(name, stat.st_size, stat.st_mtime_ns) for name, stat in stats if not name.startswith("/run/")}

    @property
    def left(self) -> set[str]:
        """The names in first boot's state folder."""
        return {path.name for path in self.path(STATE).iterdir()}

    @property
    def blobs(self) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in self.path(paths.BLOBS).glob("*")}


def blobs_of(payload: BuiltPayload) -> dict[str, bytes]:
    return {blob.part.digest: artifacts.content_of(blob) for blob in payload.blobs}


def bake(folder: Path, cluster: Cluster, node: Node, parts: artifacts.Parts, generated: datetime = NOW) -> Path:
    secrets = store.open(folder / "secrets", cluster, now=generated)
    return artifacts.bake(folder / node.media, cluster, node, parts, secrets)[1]


@pytest.fixture(scope="module")
def parts(tmp_path_factory: pytest.TempPathFactory) -> artifacts.Parts:
    return artifacts.Parts(tmp_path_factory.mktemp("parts"))


@pytest.fixture(scope="module")
def tarballs(tmp_path_factory: pytest.TempPathFactory, parts: artifacts.Parts) -> dict[str, Path]:
    """Return tarballs of worker-1 by name: of the sample cluster, of other times and for other machines."""
    folder = tmp_path_factory.mktemp("tarballs")
    cluster = samples.ha()
    worker = cluster.workers[0]
    with pytest.MonkeyPatch.context() as patch:  # without a server to fetch from, like a cluster's only control plane
        patch.setattr("nodebake.builder.model.distribution.fetch", lambda *arguments, **options: None)
        thin = bake(folder / "now", cluster, worker._replace(media="thin"), parts)
    arm_parts = artifacts.Parts(folder / "parts", "arm64")
    balancer = samples.node("balancer-1", "load-balancer", 21)  # on the hardware of worker-1
    balanced = replace(samples.balanced(), nodes=(*cluster.control_planes, balancer))
    return {
        "old balancer": bake(folder / "balancer", balanced, balancer, parts, NOW - timedelta(days=365)),
        "worker": bake(folder / "now", cluster, worker, parts),
        "thin": thin,
        "tomorrow": bake(folder / "tomorrow", cluster, worker, parts, NOW + timedelta(days=1)),
        "last year": bake(folder / "past", cluster, worker, parts, NOW - timedelta(days=365)),
        "with a serial": bake(folder / "serial", cluster, worker._replace(serial="CZ1900AA01"), parts),
        "arm64": bake(folder / "arm64", cluster, worker._replace(arch="arm64"), arm_parts),
    }


@pytest.fixture(scope="module")
def payload(parts: artifacts.Parts) -> BuiltPayload:
    return artifacts.fake_payload(parts.folder, samples.ha(), samples.ha().workers[0], parts)


@pytest.fixture
def machine(tmp_path: Path, tarballs: dict[str, Path]) -> Iterator[Machine]:
    """Return the machine worker-1, with its artifact in /media."""
    for name in ("upper", "work", "root"):
        (tmp_path / name).mkdir()
    root = tmp_path / "root"
    layers = f"lowerdir={rootfs.obtain()},upperdir={tmp_path / 'upper'},workdir={tmp_path / 'work'}"
    host.run(["mount", "-t", "overlay", "overlay", "-o", layers, root])
    try:
        machine = Machine(root)
        machine.write("/proc/meminfo", "MemTotal: 4000000 kB\n")
        machine.write("/proc/net/fib_trie", FIB_TRIE.format(address="192.168.10.21"))
        machine.write("/sys/class/net/eth0/address", "52:54:00:00:10:15\n")
        machine.write("/sys/class/dmi/id/product_serial", "VM-1\n")
        for name, minor in (("null", "3"), ("zero", "5")):
            if not machine.path(f"/dev/{name}").exists():
                host.run(["mknod", "-m", "666", machine.path(f"/dev/{name}"), "c", "1", minor])
        machine.program("mount", MOUNT)
        machine.program("umount", "")
        machine.program("sleep", "")
        shutil.copy(PROGRAM, machine.path("/program"))
        machine.path("/media").mkdir(exist_ok=True)
        shutil.copy(tarballs["worker"], machine.path("/media/node.tar"))
        yield machine
    finally:
        host.run(["umount", "--lazy", root])


def started(done: subprocess.CompletedProcess[str]) -> str:
    """Return the arguments with which first boot has started the agent."""
    match = re.search(r"^agent: -BI /run/nodebake_layers/[0-9a-f]{16}/nodebake/agent (.*)$", done.stdout, re.MULTILINE)
    assert done.returncode == 0 and match, done.stdout + done.stderr
    return match[1]


def test_a_verified_artifact_is_handed_to_the_agent(machine: Machine, payload: BuiltPayload) -> None:
    assert started(machine.first_boot()) == f"install --reason apply {RUN}/stage"
    assert machine.blobs == blobs_of(payload)
    modes = {RUN: 0o700, paths.BLOBS: 0o750, "/run/handed/files/etc/kubernetes/bootstrap-kubelet.conf": 0o600}
    assert {name: machine.path(name).stat().st_mode & 0o777 for name in modes} == modes
    assert machine.path("/run/mounts").read_text().count("-t squashfs -o loop,ro,nodev,nosuid") == 2


# ---- refusals


def another_card(machine: Machine) -> None:
    machine.write("/sys/class/net/eth0/address", "52:54:00:00:10:16\n")


def another_address(machine: Machine) -> None:
    machine.write("/proc/net/fib_trie", FIB_TRIE.format(address="192.168.10.22"))


def small_disk(machine: Machine) -> None:
    machine.write("/full", "")


def no_squashfs(machine: Machine) -> None:
    machine.program("mount", '[ "$2" = tmpfs ]')


def another_cluster(machine: Machine) -> None:
    machine.write("/etc/nodebake/signing.pub", "another key")


def another_trust(machine: Machine) -> None:
    machine.write("/etc/nodebake-trust/a.pub", "another key")


def no_tarball(machine: Machine) -> None:
    machine.path("/media/node.tar").unlink()


def damaged_last_layer(machine: Machine) -> None:
    tarball = machine.path("/media/node.tar")
    tarball.write_bytes(b"????".join(tarball.read_bytes().rsplit(b"hsqs", 1)))


def truncated(machine: Machine) -> None:
    tarball = machine.path("/media/node.tar")
    tarball.write_bytes(tarball.read_bytes()[:-1500])


def extended(machine: Machine) -> None:
    tarball = machine.path("/media/node.tar")
    tarball.write_bytes(tarball.read_bytes() + bytes(512))


def nothing(machine: Machine) -> None:
    pass


REFUSED: list[tuple[int, str, Callable[[Machine], None], str]] = [
    (65, "worker", damaged_last_layer, "cannot accept layers/role-"),
    (65, "worker", truncated, "cannot accept layers/role-"),
    (65, "worker", extended, "it has data after its end"),
    (66, "worker", no_tarball, "cannot read /media/node.tar"),
    (66, "thin", nothing, "cannot find layers/debian-"),
    (67, "worker", another_cluster, "signed with the key of another cluster"),
    (67, "worker", another_trust, "which this system does not trust"),
    (80, "worker", another_card, "no network interface has the MAC address 52:54:00:00:10:15 of worker-1"),
    (81, "with a serial", nothing, "serial number is 'VM-1', but worker-1 has 'CZ1900AA01'"),
    (82, "worker", another_address, "does not have the address 192.168.10.21 of worker-1"),
    (83, "arm64", nothing, "this machine is amd64, but the artifact is for arm64"),
    (85, "tomorrow", nothing, "is earlier than the build"),
    (86, "old balancer", nothing, "the artifact has expired: installBy was"),
    (88, "worker", small_disk, "not enough space for /var/lib/nodebake-blobs"),
    (94, "worker", no_squashfs, "use a kernel with squashfs"),
]


@pytest.mark.parametrize(
    ("code", "which", "change", "message"),
    REFUSED,
    ids=[f"{code}-{which}-{change.__name__}" for code, which, change, _ in REFUSED],
)
def test_a_machine_that_does_not_match_is_refused_and_not_changed(
    machine: Machine,
    tarballs: dict[str, Path],
    code: int,
    which: str,
    change: Callable[[Machine], None],
    message: str,
) -> None:
    """First boot tries again every 20 seconds. So it must not copy a payload, which may have a gigabyte."""
    shutil.copy(tarballs[which], machine.path("/media/node.tar"))
    change(machine)
    before = machine.files()
    done = machine.first_boot()
    assert done.returncode == code, done.stdout + done.stderr
    assert message in done.stderr and "\n  -> " in done.stderr
    assert machine.files() == before
    assert not list(machine.path(RUN).glob("stage")), "no copy of the secrets is left"


def test_only_root_can_install(machine: Machine) -> None:
    assert machine.first_boot(user=65534).returncode == 77 and not machine.path(STATE).exists()


def test_a_trusted_key_is_accepted(machine: Machine, tarballs: dict[str, Path]) -> None:
    with tarballs["worker"].open("rb") as file:
        key = manifest.claimed_key(read_manifest(file))
    another_trust(machine)
    machine.write("/etc/nodebake-trust/b.pub", key.decode())
    machine.write("/etc/nodebake/signing.pub", key.decode())
    started(machine.first_boot())


def test_a_worker_is_installed_after_install_by(machine: Machine, tarballs: dict[str, Path]) -> None:
    shutil.copy(tarballs["last year"], machine.path("/media/node.tar"))
    started(machine.first_boot())


def test_an_installed_machine_accepts_an_artifact_after_install_by(machine: Machine, tarballs: dict[str, Path]) -> None:
    """An installed machine needs no token. So an operator can go back to an earlier artifact."""
    shutil.copy(tarballs["old balancer"], machine.path("/media/node.tar"))
    machine.write("/etc/nodebake/node.json", "{}")
    started(machine.first_boot())


def test_volumes_are_only_mounted_as_iso_9660(machine: Machine) -> None:
    """Otherwise the kernel would try all its file systems on an untrusted volume."""
    machine.attach("cidata")
    machine.program("mount", 'echo "$*" >/mounts; [ "$2" = tmpfs ]')
    done = machine.first_boot("")
    assert done.returncode == 74 and "cannot mount the volume cidata" in done.stderr, done.stderr
    assert done.stderr.endswith("\n  First boot tries again every 20 seconds.\n"), done.stderr
    assert machine.path("/mounts").read_text().startswith("-t iso9660 -o ro,nosuid,nodev,noexec ")


# ---- the payload


@pytest.mark.parametrize("source", ["folder", "volume"])
def test_thin_media_get_their_payload_from_the_folder_or_a_volume(
    machine: Machine, tarballs: dict[str, Path], payload: BuiltPayload, source: str
) -> None:
    """A damaged archive is ignored."""
    shutil.copy(tarballs["thin"], machine.path("/media/node.tar"))
    secrets = store.open(tarballs["thin"].parents[2] / "secrets", samples.ha(), now=NOW)
    iso = seed.write_payloads(reversed(payload.blobs), machine.path("/payloads.iso"), secrets, mtime=1)
    data = iso.read_bytes()
    beside = machine.path("/media/payloads.tar")
    beside.write_bytes(data[data.index(b"manifest\0") :])
    if source == "volume":
        machine.attach("nodebake", payloads_tar=beside)
        iso.replace(machine.path("/dev/disk/by-label/nodebake"))
        beside.write_text("damaged")
    done = machine.first_boot()
    started(done)
    assert ("/media/payloads.tar: cannot accept" in done.stderr) == (source == "volume")
    assert machine.blobs == blobs_of(payload)


@pytest.fixture
def server(machine: Machine, parts: artifacts.Parts, payload: BuiltPayload, tmp_path: Path) -> Iterator[Server]:
    """Give the machine a thin tarball, and yield the payload server."""
    with servers.serving() as server:
        cluster = samples.ha(payload_server=server.url)
        tarball = bake(tmp_path / "baked", cluster, cluster.workers[0]._replace(media="thin"), parts)
        shutil.copy(tarball, machine.path("/media/node.tar"))
        server.answers.update({f"/{digest}": [servers.body(data)] for digest, data in blobs_of(payload).items()})
        yield server


@pytest.mark.parametrize("index", [0, -1], ids=["by the shell program", "by the agent"])
def test_a_payload_is_fetched_and_verified(machine: Machine, server: Server, payload: BuiltPayload, index: int) -> None:
    """After an interrupted download, the next run resumes it."""
    blob = payload.blobs[index]
    data = artifacts.content_of(blob)
    path = f"/{blob.part.digest}"
    before = machine.files()
    server.answers[path] = [servers.body(data[:-1])]
    assert machine.first_boot().returncode == 65
    server.answers[path] = [servers.body(data, cut=100), servers.status(404)]
    done = machine.first_boot()
    assert done.returncode == 66, done.stderr
    assert f"cannot fetch {blob.part.name} from {server.url}: the server answers 404 Not Found" in done.stderr
    assert machine.files() == before
    server.answers[path] = [servers.body(data)]
    server.requests.clear()
    started(machine.first_boot())
    assert server.requests[0][1]["Range"] == "bytes=100-" and machine.blobs == blobs_of(payload)


def test_another_machine_fetches_only_the_agent_and_only_once(machine: Machine, server: Server) -> None:
    tarball = machine.path("/media/node.tar")
    data = tarball.read_bytes()
    tarball.write_bytes(data.replace(b"\x1f\x8b\x08", b"???"))
    assert machine.first_boot().returncode == 65 and not server.requests
    tarball.write_bytes(data)
    another_card(machine)
    assert machine.first_boot().returncode == machine.first_boot().returncode == 80
    assert len(server.requests) == 2


@pytest.mark.parametrize("index", [0, -1])
def test_a_payload_is_copied_only_once(machine: Machine, payload: BuiltPayload, index: int) -> None:
    """A damaged copy is replaced."""
    started(machine.first_boot())
    image = machine.path(paths.BLOBS) / payload.blobs[index].part.digest
    before = (image.stat().st_ino, image.stat().st_mtime_ns)
    started(machine.first_boot())
    assert (image.stat().st_ino, image.stat().st_mtime_ns) == before
    image.write_bytes(b"damaged")
    done = machine.first_boot()
    assert started(done) and "on this machine is damaged, and will be replaced" in done.stderr
    assert machine.blobs == blobs_of(payload) and "restart" in machine.left


def test_a_damaged_payload_is_not_copied_again_and_again(
    machine: Machine, tarballs: dict[str, Path], payload: BuiltPayload
) -> None:
    """The payload does not fit into memory."""
    machine.write("/proc/meminfo", "MemTotal: 1 kB\n")
    data = artifacts.content_of(payload.blobs[3])
    machine.path("/media/node.tar").write_bytes(tarballs["worker"].read_bytes().replace(data, bytes(len(data))))
    assert machine.first_boot().returncode == 65
    written = machine.path(paths.BLOBS).stat().st_mtime_ns
    assert machine.first_boot().returncode == 65
    assert machine.path(paths.BLOBS).stat().st_mtime_ns == written and machine.blobs.items() < blobs_of(payload).items()
    shutil.copy(tarballs["worker"], machine.path("/media/node.tar"))
    started(machine.first_boot())


def test_a_full_disk_leaves_no_incomplete_payload(
    machine: Machine, payload: BuiltPayload, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The disk fills up after the agent has looked at it."""
    started(machine.first_boot())
    (machine.path(paths.BLOBS) / payload.blobs[3].part.digest).unlink()
    monkeypatch.setattr("nodebake.protocol.artifacts.archive.read_part", Mock(side_effect=OSError(28, "No space left")))
    assert machine.first_boot().returncode == 73
    assert machine.blobs.items() < blobs_of(payload).items()


# ---- interruptions


def test_an_interrupted_installation_continues_without_media(
    machine: Machine, tarballs: dict[str, Path], tmp_path: Path
) -> None:
    """Another ISO replaces it, because its artifact may be the reason why the installation does not end."""
    machine.interrupt("install")
    assert started(machine.first_boot("")) == "install"
    (tmp_path / "overwritten.tar").write_bytes(bytes(5000))
    for tarball in (tarballs["worker"], tmp_path / "overwritten.tar"):
        machine.attach("cidata", node_tar=tarball)
        assert started(machine.first_boot("")) == "install"
    machine.attach("cidata", node_tar=tarballs["old balancer"])
    assert machine.first_boot("").returncode == 86


def test_an_iso_does_not_replace_an_interrupted_update(machine: Machine, tarballs: dict[str, Path]) -> None:
    """The machine's first ISO may still be in the drive."""
    machine.interrupt("update")
    machine.attach("cidata", node_tar=tarballs["with a serial"])
    assert started(machine.first_boot("")) == "install"


@pytest.mark.parametrize(("index", "code"), [(0, 65), (-1, 66)])
def test_an_interrupted_installation_checks_its_payload_again(
    machine: Machine, tarballs: dict[str, Path], payload: BuiltPayload, index: int, code: int
) -> None:
    machine.interrupt("install")
    machine.write(f"{paths.BLOBS}/{payload.blobs[index].part.digest}", "damaged")
    assert machine.first_boot("").returncode == code
    machine.attach("cidata", node_tar=tarballs["worker"])
    assert started(machine.first_boot("")) == "install" and machine.blobs == blobs_of(payload)


def test_a_fingerprint_replaces_a_damaged_key(machine: Machine) -> None:
    (fingerprint,) = re.findall(r"signed with the key (\w+)", machine.first_boot().stdout)
    machine.write("/etc/nodebake/signing.pub", "")
    assert "--fingerprint" in machine.first_boot().stderr
    assert machine.first_boot("--media", "/media", "--fingerprint", "0" * 64).returncode == 67
    started(machine.first_boot("--media", "/media", "--fingerprint", fingerprint))


def test_an_installed_machine_ignores_isos(machine: Machine, tarballs: dict[str, Path]) -> None:
    machine.write(f"{STATE}/installed", "x")
    machine.attach("cidata", node_tar=tarballs["worker"])
    done = machine.first_boot("")
    assert done.returncode == 0 and "already installed" in done.stdout and machine.left == {"installed"}


def test_only_one_run_at_a_time(machine: Machine) -> None:
    machine.write(f"{RUN}/lock", "")
    with machine.path(f"{RUN}/lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        done = machine.first_boot()
    assert done.returncode == 73 and "first boot is already running" in done.stderr
    started(machine.first_boot())


# ---- artifacts of attackers. A machine that knows no key yet accepts every key


def attack(machine: Machine, payload: BuiltPayload, node_files: bytes, unpacked: int) -> None:
    """Put a tarball with these node files into /media, signed with its own key."""
    secrets = artifacts.secrets(machine.root.parent / "stranger", samples.ha())
    blob = archive.Blob.of(NODE_FILES, node_files)
    with machine.path("/media/node.tar").open("wb") as out:
        archive.write(out, store.sign_manifest(secrets, payload.payload.manifest("c", blob.part, unpacked)), [blob])


@pytest.mark.parametrize("target", ["/outside", "../../../../../outside"])
def test_node_files_cannot_be_written_through_links(machine: Machine, payload: BuiltPayload, target: str) -> None:
    machine.path("/outside").mkdir()
    link, _ = targz.pack([File("/etc", link=target)], mtime=1)
    through, unpacked = targz.pack([File("/etc/job", data=b"* * * * * root reboot\n")], mtime=1)
    attack(machine, payload, gzip.compress(gzip.decompress(link)[:512]) + through, unpacked + 512)
    assert machine.first_boot().returncode == 73
    assert not list(machine.path("/outside").iterdir())


@pytest.mark.parametrize("is_honest", [True, False])
def test_a_decompression_bomb_does_not_fill_the_disk(machine: Machine, payload: BuiltPayload, is_honest: bool) -> None:
    bomb, unpacked = targz.pack([File("/zeros", data=bytes(64 << 20))], mtime=1)
    attack(machine, payload, bomb, unpacked if is_honest else 1 << 20)
    machine.program("tar", '/usr/bin/tar "$@"; code=$?; du -sm "$3" >>/used; exit $code')
    done = machine.first_boot()
    assert done.returncode == (65 if is_honest else 73), done.stderr
    used = machine.path("/used").read_text() if machine.path("/used").exists() else ""
    assert [int(line.split()[0]) <= 2 for line in used.splitlines()] == ([] if is_honest else [True])
