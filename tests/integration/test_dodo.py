"""The task graph from an operator's view. Every test runs doit in a copy of the project."""

from __future__ import annotations

import base64
import fcntl
import gzip
import hashlib
import json
import os
import pty
import re
import shutil
import signal
import sqlite3
import struct
import subprocess
import termios
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from recipes.credentials.profiles import PROFILES
from recipes.sources.components import load_components
from tests.conftest import REMEMBERED, Project, copy_project
from tests.support.disk_images import partitioned

KINDS = (
    "base",
    "binaries",
    "admin",
    "disk",
    "images",
    "node",
    "packages",
    "payload",
    "schema",
    "volume",
)
SMALL = """\
name: small
media: thin
machineNetwork: {subnet: 192.168.10.0/24}
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b"}
  - {name: worker-1, role: worker, address: 192.168.10.21, mac: "52:54:00:00:10:15"}
  - {name: worker-2, role: worker, address: 192.168.10.22, mac: "52:54:00:00:10:16"}
"""
APART = """\
name: apart
etcd: external
machineNetwork: {subnet: 192.168.10.0/24, interface: eth0}
nodes:
  - {name: etcd-1, role: etcd, address: 192.168.10.31}
  - {name: control-1, role: control-plane, address: 192.168.10.11}
"""
MANY = """\
name: many
media: thin
machineNetwork: {subnet: 192.168.10.0/24, interface: eth0}
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11}
pools:
  - {name: worker, role: worker, count: 60, firstAddress: 192.168.10.21}
"""
MANIFEST = """\
apiVersion: v1
kind: ConfigMap
metadata: {name: dns, namespace: kube-system}
data: {Corefile: ". { cache 30 }"}
"""

pytestmark = pytest.mark.built


@dataclass(frozen=True)
class BuildHost:
    """A project and one cluster in it."""

    project: Project
    name: str

    @property
    def file(self) -> Path:
        return self.project.clusters / f"{self.name}.yaml"

    @property
    def store(self) -> Path:
        return self.file.with_name(f"{self.file.name}.secrets")

    @property
    def build(self) -> Path:
        return self.project.root / "build" / self.name

    def doit(self, *words: str, fails: bool = False, **environment: str) -> str:
        """Run doit and return its output, which must not contain a traceback."""
        output = self.project.doit(*words, f"cluster={self.file}", fails=fails, **environment).stdout
        assert "Traceback" not in output
        return output

    def start(self, *words: str) -> subprocess.Popen[str]:
        """Start doit in its own process group, as a shell does. It reacts to SIGINT, even if pytest ignores SIGINT."""
        return subprocess.Popen(
            ["env", "--default-signal=INT", *self.project.command(*words, f"cluster={self.file}")],
            cwd=self.project.root,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def finish(self, process: subprocess.Popen[str]) -> str:
        """Wait for a started doit, and return its output. Kill it if it hangs, because others would wait for it."""
        try:
            return process.communicate(timeout=120)[0]
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            pytest.fail(f"doit did not end:\n{process.communicate()[0]}")

    def times(self) -> dict[str, int]:
        """Return each artifact's modification time, which also changes if the same bytes are written again."""
        kinds = ("payloads", "nodes", "seeds")
        paths = [path for kind in kinds for path in (self.build / kind).glob("*")]
        return {path.relative_to(self.build).as_posix(): path.stat().st_mtime_ns for path in paths}

    def store_times(self) -> dict[Path, int]:
        """Return the modification time of each file in the secret store."""
        return {path: path.stat().st_mtime_ns for path in self.store.rglob("*")}

    def digests(self) -> dict[str, str]:
        return {name: sha256(self.build / name) for name in self.times()}


def sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def changed(before: Mapping[str, object], after: Mapping[str, object]) -> set[str]:
    return {name for name in before.keys() | after.keys() if before.get(name) != after.get(name)}


def artifacts_of(name: str) -> set[str]:
    return {f"nodes/{name}.tar", f"seeds/{name}.iso"}


def payload_files(role: str) -> set[str]:
    return {f"payloads/{role}-amd64.{ending}" for ending in ("img", "json", "cdx.json")}


def tasks_in(output: str) -> set[str]:
    """Return the tasks that ran, from the output of doit."""
    return set(re.findall(rf"^(?:{'|'.join(KINDS)})(?::[\w-]+)?$", output, re.MULTILINE))


@contextmanager
def edited(path: Path, change: Callable[[str], str]) -> Iterator[None]:
    """Change a file until the block ends."""
    before = path.read_text()
    after = change(before)
    assert after != before
    path.write_text(after)
    try:
        yield
    finally:
        path.write_text(before)


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Project:
    if not REMEMBERED.exists():  # the cache is empty: building the sample cluster fills it
        request.getfixturevalue("baked")
    project = copy_project(tmp_path_factory.mktemp("graph"))
    for name, text in (("small", SMALL), ("apart", APART), ("many", MANY)):
        (project.clusters / f"{name}.yaml").write_text(text)
        project.remember(name)
    return project


@dataclass(frozen=True)
class FirstBuild:
    """The first builds in a new project.

    artifacts, tasks: written and run by `doit node:worker-2`
    output: of the `doit` that followed, which builds everything else
    """

    artifacts: set[str]
    tasks: set[str]
    output: str


@pytest.fixture(scope="module")
def first(project: Project) -> FirstBuild:
    build_host = BuildHost(project, "small")
    tasks = tasks_in(build_host.doit("node:worker-2"))
    return FirstBuild(set(build_host.times()), tasks, build_host.doit())


@pytest.fixture(scope="module")
def small(project: Project, first: FirstBuild) -> BuildHost:
    """A complete build of a cluster with thin media: one control plane with etcd, and two workers."""
    return BuildHost(project, "small")


@pytest.fixture
def editing(small: BuildHost) -> Iterator[BuildHost]:
    """The cluster `small`, for a test that edits its inputs. It is built again afterwards."""
    yield small
    small.file.write_text(SMALL)
    small.doit()


@pytest.fixture(scope="module")
def apart(project: Project) -> BuildHost:
    """The machine etcd-1 with full media. Its payload is the smallest."""
    build_host = BuildHost(project, "apart")
    build_host.doit("node:etcd-1")
    return build_host


@pytest.fixture(scope="module")
def many(project: Project) -> BuildHost:
    """A cluster with so many machines that doit builds them in parallel."""
    build_host = BuildHost(project, "many")
    build_host.doit("node")
    return build_host


# ---- commands and messages ------------------------------------------------------------------------------------------


def test_list_describes_each_task_and_generates_no_keys(tmp_path: Path) -> None:
    project = copy_project(tmp_path / "fresh")
    lines = project.doit("list").stdout.splitlines()
    assert [line.split()[0] for line in lines] == sorted([*KINDS, "lab", "lab:down", "update"])
    assert all(len(line.split()) > 3 for line in lines), "each line has a description"
    assert not list(project.clusters.glob("*.secrets"))


def test_one_machine_is_built_without_the_others(first: FirstBuild) -> None:
    assert first.artifacts == artifacts_of("worker-2") | payload_files("worker")
    expected = {"binaries:amd64", "images:amd64", "packages:worker-amd64", "payload:worker-amd64", "node:worker-2"}
    assert first.tasks == expected
    assert tasks_in(first.output) == {
        "packages:control-plane-amd64",
        "payload:control-plane-amd64",
        "node:control-1",
        "node:worker-1",
        "volume:payloads",
        "admin",
        "schema",
    }


def test_a_second_run_builds_nothing(small: BuildHost) -> None:
    before = small.times()
    output = small.doit()
    assert tasks_in(output) == set()
    assert small.times() == before


def test_a_build_ends_with_a_summary_and_the_next_steps(first: FirstBuild) -> None:
    output = first.output
    for name in ("control-1", "worker-1", "worker-2"):
        row = next(line for line in output.splitlines() if line.startswith(f"{name} "))
        until = r"20\d\d-\d\d-\d\d" if name == "control-1" else "issued when it joins"
        assert re.fullmatch(
            rf"{name} +(control-plane|worker) +192\.168\.10\.\d+ +thin +[\d.]+ kB +[\d.]+ kB +{until}", row
        )
    assert re.search(r"^Sources: .*\d+ packages from debian", output, re.MULTILINE)
    assert re.search(r"^Install by 20\d\d-\d\d-\d\d", output, re.MULTILINE)
    for step in ("Next:", "seeds", "payloads.iso", "admin.conf get nodes", "small.yaml.secrets"):
        assert step in output


@pytest.mark.parametrize(
    ("words", "parts"),
    [
        (("node:worker-9",), ["no node worker-9", "worker-1 to worker-2", "control-1"]),
        (("nodes",), ["unknown task nodes", "Did you mean node", "payload", "info"]),
        (("payload:wroker-amd64",), ["unknown task payload:wroker-amd64", "Did you mean payload:worker-amd64"]),
        (("clean", "nodes"), ["unknown task nodes", "Did you mean node"]),
        (
            ("clutser=other.yaml", "mirrror=x"),
            ["unknown argument clutser=", "Did you mean cluster=", "unknown argument mirrror="],
        ),
        (("list", "clutser=other.yaml"), ["unknown argument clutser=", "Did you mean cluster="]),
        (("source=relaese",), ["source=relaese", "release, modules"]),
        (("secrets=",), ["cannot use secrets=: the value is empty"]),
        (("info", "worker-9"), ["no node worker-9", "worker-1 to worker-2"]),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, tuple) else "",
)
def test_wrong_arguments_are_reported_with_a_remedy(small: BuildHost, words: tuple[str, ...], parts: list[str]) -> None:
    output = small.doit(*words, fails=True)
    assert output.startswith("ERROR: ")
    for part in parts:
        assert part in output
    assert tasks_in(output) == set()


def test_each_error_in_the_cluster_file_is_reported(project: Project) -> None:
    wrong = BuildHost(project, "wrong")
    wrong.file.write_text(SMALL.replace("small", "wrong").replace(".22,", ".21,").replace("00:10:15", "00:10:0b"))
    output = wrong.doit(fails=True)
    starts = [line for line in output.splitlines() if not line.startswith(" ")]
    assert len(starts) == 2, output
    assert all(re.match(r"ERROR: \S+wrong\.yaml:\d+:\d+: ", line) for line in starts)
    assert not wrong.store.exists() and not wrong.build.exists()
    wrong.file.unlink()
    assert wrong.doit(fails=True).startswith("ERROR: ")


def test_the_error_of_a_failed_task_is_reported_once(small: BuildHost) -> None:
    key = small.store / "signing.key"
    original = key.read_bytes()
    key.write_bytes(original[:-10])
    try:
        output = small.doit(fails=True)
    finally:
        key.write_bytes(original)
    starts = [line for line in output.splitlines() if line.startswith("ERROR")]
    assert len(starts) == 1 and re.match(r"ERROR: \S+signing\.key: .*damaged", starts[0])


# ---- rekey ----------------------------------------------------------------------------------------------------------


def read_from(tarball: Path, path: str) -> bytes:
    """Return a node file from a node tarball."""
    command = ["sh", "-c", 'tar -xOf "$1" node-files.tar.gz | tar -xzO "$2"', "sh", str(tarball), path]
    return subprocess.run(command, capture_output=True, check=True).stdout


def token_of(build_host: BuildHost, name: str) -> bytes:
    """Return the bootstrap token from a machine's tarball."""
    config = read_from(build_host.build / f"nodes/{name}.tar", "etc/kubernetes/bootstrap-kubelet.conf")
    match = re.search(rb"token: (\S+)", config)
    assert match is not None
    return match[1].strip(b'"')


def test_rekeying_a_worker_rebuilds_it_and_the_control_planes(small: BuildHost) -> None:
    before = small.times()
    old = token_of(small, "worker-2")
    output = small.doit("rekey", "node:worker-2")
    assert old.decode()[7:] not in output
    for line in (
        rf"worker-2 +- +{old.decode()[:6]} -> [a-z0-9]{{6}} +20\d\d-\d\d-\d\d",
        rf"Secret bootstrap-token-{old.decode()[:6]}: is deleted",
        r"Secret bootstrap-token-[a-z0-9]{6}: is created, unless worker-2 is a Node already",
        r"Run doit update, .*\n  2. On any one control plane: sudo nodebake update BUNDLE",
    ):
        assert re.search(line, output), output
    assert small.times() == before
    small.doit()
    assert changed(before, small.times()) == artifacts_of("worker-2") | artifacts_of("control-1")
    new = token_of(small, "worker-2")
    tokens = read_from(small.build / "nodes/control-1.tar", "etc/nodebake/objects/90-tokens.yaml")
    assert new != old and new[7:] in tokens and old[7:] not in tokens
    assert tasks_in(small.doit()) == set()
    digests = small.digests()
    small.doit("clean", "node")
    small.doit()
    assert small.digests() == digests, "the same store gives the same bytes"


def test_rekeying_a_control_plane_and_an_administrator_renews_their_files(small: BuildHost) -> None:
    before = small.times()
    output = small.doit("rekey", "control-1", "admin.conf")
    assert re.search(r"control-1 +11, until 20\d\d-\d\d-\d\d +[a-z0-9]{6} -> [a-z0-9]{6}", output), output
    assert re.search(r"admin\.conf +1, until 20\d\d-\d\d-\d\d", output), output
    admin = (small.build / "admin.conf").read_bytes()
    assert small.times() == before
    small.doit()
    assert (small.build / "admin.conf").read_bytes() != admin
    assert artifacts_of("control-1") <= changed(before, small.times())
    output = small.doit("verify", str(small.build / "nodes/control-1.tar"))
    assert "control-1 (control-plane, amd64) of the cluster small, intact" in output


def test_wrong_names_for_rekey_are_reported(small: BuildHost) -> None:
    assert "ERROR: cannot rekey: no machine, administrator or key is named\n  -> run doit rekey NODE" in small.doit(
        "rekey", fails=True
    )
    assert "no node worker-9" in small.doit("rekey", "worker-1", "worker-9", fails=True)


# ---- info and clean -------------------------------------------------------------------------------------------------


def test_info_describes_cluster_and_machines_and_generates_no_keys(tmp_path: Path, small: BuildHost) -> None:
    fresh = copy_project(tmp_path / "fresh")
    output = fresh.doit("info").stdout
    for part in ("up to 100 workers", "control-plane needs  2 CPUs", "under 10 ms", "Nothing is built yet. Run doit"):
        assert part in output
    assert "Not built yet. Run doit node:worker-3" in fresh.doit("info", "worker-3").stdout
    assert not list(fresh.clusters.glob("*.secrets"))

    output = small.doit("info")
    for part in ("1 control-plane, 2 worker", "kubernetes", load_components()["kubernetes"].version, "Install by"):
        assert part in output
    cas = ("kubernetes-ca", "kubelet-serving-ca", "etcd-ca", "front-proxy-ca")
    day = r"20\d\d-\d\d-\d\d"
    expiries = [
        *(rf"{name} +the cluster +{day}" for name in cas),
        rf"admin +admin\.conf +{day}",
        *(rf"{spec.name} +control-1 +{day}" for spec in PROFILES if spec.holder != "build-host"),
        rf"bootstrap token +control-1, worker-1, worker-2 +{day}",
        "kubelet certificates +control-1, worker-1, worker-2 +365 days after they are issued, renewed automatically",
    ]
    for line in expiries:
        assert re.search(f"^{line}$", output, re.MULTILINE), line
    output = small.doit("info", "worker-2")
    for part in ("192.168.10.22", "52:54:00:00:10:16", "kubernetes", "containerd", "nodes/worker-2.tar"):
        assert part in output
    assert "kube-apiserver" not in output
    for line in (rf"kubernetes-ca +{day}", rf"bootstrap token +{day}", "kubelet certificates +365 days"):
        assert re.search(f"^{line}", output, re.MULTILINE), line

    before = small.store_times()
    with edited(small.file, lambda text: text + "  - {name: control-2, role: worker, address: 192.168.10.12}\n"):
        small.doit("info", "worker-1", fails=True)  # it lacks a MAC address
    with edited(small.file, lambda text: text + LATER):
        assert "3 worker" in small.doit("info")
        assert "Not built yet" in small.doit("info", "worker-3")
    assert small.store_times() == before


LATER = '  - {name: worker-3, role: worker, address: 192.168.10.23, mac: "52:54:00:00:10:17"}\n'


def can_create_namespaces() -> bool:
    return shutil.which("unshare") is not None and subprocess.run(["unshare", "-rn", "true"]).returncode == 0


def differences(old: Path, new: Path) -> str:
    """Return where two artifacts differ, and for gzip files whether their content differs too."""
    output = [subprocess.run(["cmp", old, new], capture_output=True, text=True).stdout]
    if old.suffix == ".gz":
        command = "bash", "-c", 'cmp <(gzip -dc "$1") <(gzip -dc "$2") && echo "same content"', "cmp", old, new
        output.append(subprocess.run(command, capture_output=True, text=True).stdout)
    return f"{old.name}: {old.stat().st_size} and {new.stat().st_size} bytes; {' '.join(output)}"


def test_clean_keeps_store_and_cache_and_an_offline_build_gives_the_same_bytes(
    small: BuildHost, tmp_path: Path
) -> None:
    digests = small.digests()
    times = small.times()
    store = small.store_times()
    shutil.copytree(small.build, tmp_path / "before", copy_function=os.link)
    cache = {path.name for path in (small.project.root / "build/downloads/sha256").iterdir()}
    obsolete = {"seeds/gone.iso", "nodes/gone.tar"}  # of a machine that was removed from the cluster file
    for name in (*obsolete, "known_hosts"):
        (small.build / name).write_bytes(b"")
    output = small.doit("clean", "-n")
    assert "seeds/gone.iso" in output and output.count("seeds/worker-1.iso") == 1
    assert changed(times, small.times()) == obsolete
    small.doit("clean")
    assert small.times() == {}
    assert not [name for name in ("admin.conf", "known_hosts", "trust.tar.gz") if (small.build / name).exists()]
    assert small.store_times() == store
    assert {path.name for path in (small.project.root / "build/downloads/sha256").iterdir()} >= cache
    offline = ["unshare", "-rn"] if can_create_namespaces() else []
    command = [*offline, *small.project.command(f"cluster={small.file}")]
    result = subprocess.run(command, cwd=small.project.root, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    after = small.digests()
    assert after.keys() == digests.keys()
    changed_files = [name for name in after if after[name] != digests[name]]
    assert not changed_files, [differences(tmp_path / "before" / name, small.build / name) for name in changed_files]
    if not offline:
        pytest.skip("cannot create a network namespace: the build had a network")


def test_a_copied_cluster_file_touches_nothing_of_the_first_cluster(small: BuildHost) -> None:
    copy = small.file.with_name("copy.yaml")
    copy.write_text(SMALL)
    before = small.times()
    for words in (["clean"], ["clean", "node"], ["lab:down"], []):
        output = small.project.doit(*words, f"cluster={copy}", fails=True).stdout
        assert f"{copy}:1:7: " in output and "belongs to another cluster named small" in output
        assert f"secrets={small.store}" in output and tasks_in(output) == set()
    assert small.times() == before
    assert not list(copy.with_name("copy.yaml.secrets").rglob("*.key"))


def test_the_source_of_each_component_is_remembered(small: BuildHost) -> None:
    """A later build uses the same source, even if others are available then."""
    remembered = small.store / "choices.json"
    components = json.loads(remembered.read_text())["components"]
    assert components["kubernetes/amd64"]["source"] in ("release", "modules")
    assert remembered.stat().st_mode & 0o777 == 0o600
    record = small.build / "binaries/amd64.json"
    before = record.read_bytes()
    record.unlink()
    assert tasks_in(small.doit("binaries", "mirror=/nonexistent")) == {"binaries:amd64"}
    assert record.read_bytes() == before
    assert json.loads(remembered.read_text())["components"] == components


def test_cluster_file_and_store_can_be_outside_of_the_project(project: Project, tmp_path: Path) -> None:
    file = tmp_path / "mine" / "other.yaml"
    store = tmp_path / "keys"
    file.parent.mkdir()
    file.write_text(SMALL.replace("name: small", "name: other"))
    output = project.doit("admin", f"cluster={file}", f"secrets={store}").stdout
    assert tasks_in(output) == {"admin"}
    assert (store / "cluster.json").exists() and store.stat().st_mode & 0o777 == 0o700
    assert [path.name for path in file.parent.iterdir()] == ["other.yaml"]
    assert (project.root / "build/other/admin.conf").exists()


def test_no_secret_is_in_the_build_state_or_the_output(small: BuildHost, first: FirstBuild) -> None:
    tokens = json.loads((small.store / "tokens.json").read_text())["content"]
    secrets = [bearer.partition(".")[2] for bearer in tokens.values()]
    for name in ("encryption.key", "serial.seed"):
        text = (small.store / name).read_text().strip()
        secrets += [text, base64.b64decode(text).hex()]
    for key in small.store.rglob("*.key"):
        secrets += [line for line in key.read_text().splitlines() if len(line) > 40]
        secrets.append(sha256(key))
    assert len(secrets) > 15
    states = list(small.build.glob(".state.db*"))
    assert states
    for content in [*(path.read_bytes() for path in states), first.output.encode()]:
        assert not [secret for secret in secrets if secret.encode() in content]
    rows = sqlite3.connect(small.build / ".state.db").execute("select count(*) from doit").fetchone()
    assert rows[0] > 8


# ---- disk images ----------------------------------------------------------------------------------------------------


def test_disk_images_are_built_only_on_request(small: BuildHost) -> None:
    disk = partitioned(small.file.with_name("debian.raw"))
    image = small.build / "disks" / "worker-1.raw.gz"
    with edited(small.file, lambda text: f"{text}baseImages: [{{image: debian.raw}}]\n"):
        assert tasks_in(small.doit()) <= {"schema", "admin"}
        output = small.doit("disk:worker-1")
        assert tasks_in(output) == {"base:amd64", "disk:worker-1"}
        assert re.search(rf"^worker-1 +\S*{image.name} +[\d.]+ kB +\d+ MB$", output, re.MULTILINE)
        assert f"{image.name} | sudo dd of=/dev/sdX" in output
        assert [path.name for path in image.parent.iterdir()] == [image.name]
        assert (small.build / "seeds/worker-1.iso").read_bytes() in gzip.decompress(image.read_bytes())
        assert tasks_in(small.doit("disk:worker-1")) == set()
        assert f"disks/{image.name}" in small.doit("info", "worker-1")
        with disk.open("r+b") as file:
            file.write(b"other boot code")
        assert tasks_in(small.doit("disk:worker-1")) == {"base:amd64", "disk:worker-1"}
        assert gzip.decompress(image.read_bytes()).startswith(b"other boot code")
        disk.write_bytes(b"QFI")
        assert "not a raw disk image" in small.doit("disk:worker-1", fails=True)
        assert tasks_in(small.doit("disk:worker-9", fails=True)) == set()
    small.doit()


def test_missing_programs_are_reported_before_the_build(small: BuildHost, tmp_path: Path) -> None:
    output = small.doit("disk:worker-1", fails=True, PATH=str(tmp_path))
    assert re.search("^ERROR: cannot build disk images: mmdebstrap", output, re.MULTILINE)
    assert tasks_in(output) == set()


# ---- what an edit rebuilds ------------------------------------------------------------------------------------------


def test_a_changed_mac_address_rebuilds_only_that_machine(editing: BuildHost) -> None:
    before = editing.times()
    editing.file.write_text(SMALL.replace("00:10:15", "00:10:99"))
    assert tasks_in(editing.doit()) >= {"node:worker-1"}
    assert changed(before, editing.times()) == artifacts_of("worker-1")


def test_a_changed_worker_address_rebuilds_it_and_the_control_planes(editing: BuildHost) -> None:
    before = editing.times()
    editing.file.write_text(SMALL.replace("192.168.10.21", "192.168.10.29"))
    editing.doit()
    assert changed(before, editing.times()) == artifacts_of("worker-1") | artifacts_of("control-1")


def test_a_new_worker_rebuilds_only_the_control_planes(editing: BuildHost) -> None:
    times = editing.times()
    digests = editing.digests()
    editing.file.write_text(SMALL + LATER)
    editing.doit()
    expected = artifacts_of("worker-3") | artifacts_of("control-1")
    assert changed(times, editing.times()) == expected
    assert changed(digests, editing.digests()) == expected
    for name in artifacts_of("worker-3"):
        (editing.build / name).unlink()


def test_a_changed_etcd_unit_rebuilds_only_control_planes(editing: BuildHost) -> None:
    before = editing.times()
    unit = editing.project.root / "overlays/etcd/etc/systemd/system/etcd.service.j2"
    with edited(unit, lambda text: text.replace("[Unit]\n", "[Unit]\n# edited\n", 1)):
        output = editing.doit("node")
    assert tasks_in(output) == {"payload:control-plane-amd64", "node:control-1"}
    assert changed(before, editing.times()) == payload_files("control-plane") | artifacts_of("control-1")


def test_changed_links_and_execute_bits_in_overlays_rebuild_payloads(editing: BuildHost, unsquashfs: list[str]) -> None:
    """A link's target counts, not the file there: the target is a path on the machine, not on the build host."""
    tree = editing.project.root / "overlays/etcd"
    link = tree / "etc/nodebake/zones"
    program = tree / "usr/local/bin/example"
    with ExitStack() as stack:
        for path in (link, program):
            path.parent.mkdir(parents=True, exist_ok=True)
            stack.callback(path.unlink)
        link.symlink_to("/run/systemd")
        program.write_text("#!/bin/sh\n")
        assert "payload:control-plane-amd64" in tasks_in(editing.doit("payload"))
        assert tasks_in(editing.doit("payload")) == set()
        program.chmod(0o755)
        assert tasks_in(editing.doit("payload")) == {"payload:control-plane-amd64"}
        link.unlink()
        link.symlink_to("/run/missing-on-the-build-host")
        assert tasks_in(editing.doit("payload")) == {"payload:control-plane-amd64"}
        listing = subprocess.run(
            [*unsquashfs, "-lls", editing.build / "payloads/control-plane-amd64.img"], capture_output=True, text=True
        ).stdout
    assert re.search(r"-rwxr-xr-x .* squashfs-root/files/usr/local/bin/example$", listing, re.MULTILINE), listing
    assert "etc/nodebake/zones -> /run/missing-on-the-build-host" in listing


def test_a_new_host_key_changes_known_hosts(editing: BuildHost) -> None:
    editing.file.write_text(f"{SMALL}sshHostKeys: baked\n")
    editing.doit("admin")
    before = (editing.build / "known_hosts").read_text().splitlines()
    editing.doit("rekey", "worker-1")
    editing.doit("admin")
    after = (editing.build / "known_hosts").read_text().splitlines()
    changed_lines = [line.split(",")[0] for line in after if line not in before]
    assert changed_lines == ["worker-1"]


def test_a_changed_manifest_rebuilds_only_control_planes(editing: BuildHost) -> None:
    manifest = editing.file.with_name("dns.yaml")
    manifest.write_text(MANIFEST)
    editing.file.write_text(SMALL + "extraObjects: [dns.yaml]\n")
    editing.doit()
    before = editing.times()
    manifest.write_text(MANIFEST.replace("30", "60"))
    assert tasks_in(editing.doit()) == {"node:control-1"}
    assert changed(before, editing.times()) == artifacts_of("control-1")


def test_a_changed_template_of_node_files_rebuilds_no_payload(editing: BuildHost) -> None:
    before = editing.times()
    template = editing.project.root / "overlays/per-node/etc/nodebake/node.env.j2"
    with edited(template, lambda text: f"{text}# edited\n"):
        editing.doit()
    assert changed(before, editing.times()) == {name for name in before if not name.startswith("payloads/")}


def test_a_deleted_artifact_is_built_again(small: BuildHost) -> None:
    before = small.times()
    digest = sha256(small.build / "seeds/worker-2.iso")
    (small.build / "seeds/worker-2.iso").unlink()
    assert tasks_in(small.doit()) == {"node:worker-2"}
    assert sha256(small.build / "seeds/worker-2.iso") == digest
    assert changed(before, small.times()) == artifacts_of("worker-2")


def test_a_file_that_was_deleted_from_the_cache_is_obtained_again(small: BuildHost) -> None:
    """The test uses a separate cache, whose files are links to the shared one."""
    cache = small.project.root / "build/downloads"
    shared_cache = cache.resolve()
    cache.unlink()
    try:
        shutil.copytree(shared_cache, cache, copy_function=lambda source, target: Path(target).symlink_to(source))
        record = json.loads((small.build / "images/amd64.json").read_text())
        archive = Path(next(image["archive"]["path"] for image in record if image["name"] == "coredns"))
        digest = sha256(archive)
        before = small.times()
        archive.unlink()
        assert tasks_in(small.doit()) == {"images:amd64"}
        assert sha256(archive) == digest
        assert small.times() == before
    finally:
        shutil.rmtree(cache)
        cache.symlink_to(shared_cache)


@pytest.mark.parametrize("name", ["binaries/amd64.json", "images/amd64.json", "packages/worker-amd64.json"])
def test_a_changed_record_is_replaced_and_not_used(small: BuildHost, name: str) -> None:
    """A record contains the digests by which files are checked."""
    record = small.build / name
    before = small.times()
    text = record.read_text()
    digest = json.loads(text)[0].get("archive", json.loads(text)[0])["sha256"]
    record.write_text(text.replace(digest, "0" * 64))
    assert tasks_in(small.doit()) == {name.removesuffix(".json").replace("/", ":")}
    assert record.read_text() == text
    assert small.times() == before


def test_a_changed_payload_is_not_used_for_machines(small: BuildHost) -> None:
    record = small.build / "payloads/worker-amd64.json"
    tarball = small.build / "payloads/worker-amd64.img"
    text = record.read_text()
    data = tarball.read_bytes()
    record.write_text(text.replace('"release": "', '"release": "0')[: len(text)])
    assert tasks_in(small.doit()) == {"payload:worker-amd64"}
    assert record.read_text() == text and tarball.read_bytes() == data
    damaged = bytearray(data)
    damaged[len(data) // 2] ^= 1
    tarball.write_bytes(damaged)
    (small.build / "nodes/worker-2.tar").unlink()
    output = small.doit("node:worker-2", fails=True)
    assert "worker-amd64.img: cannot use this file: it is missing or has changed since the last build" in output
    tarball.unlink()
    small.doit()
    assert tarball.read_bytes() == data


# ---- interruptions --------------------------------------------------------------------------------------------------


def interrupt(build_host: BuildHost, pattern: str, number: signal.Signals) -> tuple[int, str]:
    """Run `doit node:etcd-1`, and send the signal to its group as soon as a file of this pattern has a megabyte.

    Return the exit code and the output.
    """
    process = build_host.start("node:etcd-1")
    deadline = time.monotonic() + 60
    while process.poll() is None and time.monotonic() < deadline:
        with suppress(FileNotFoundError):
            if any(path.stat().st_size > 1 << 20 for path in build_host.build.glob(pattern)):
                os.killpg(process.pid, number)
                break
        time.sleep(0.001)
    output = build_host.finish(process)
    return process.returncode, output


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL], ids=lambda number: number.name)
@pytest.mark.parametrize(
    ("partial_file", "deleted", "expected_tasks"),
    [
        (
            "payloads/.etcd-amd64.img.*",
            ["payloads/etcd-amd64.img", "payloads/etcd-amd64.json", "nodes/etcd-1.tar"],
            {"payload:etcd-amd64", "node:etcd-1"},
        ),
        ("nodes/.etcd-1.tar.*", ["nodes/etcd-1.tar", "seeds/etcd-1.iso"], {"node:etcd-1"}),
        ("seeds/.etcd-1.iso.*", ["seeds/etcd-1.iso"], {"node:etcd-1"}),
    ],
    ids=["payload", "node", "seed"],
)
def test_the_next_run_continues_after_an_interruption(
    apart: BuildHost, number: signal.Signals, partial_file: str, deleted: list[str], expected_tasks: set[str]
) -> None:
    before = apart.digests()
    for name in deleted:
        (apart.build / name).unlink()
    code, output = interrupt(apart, partial_file, number)
    assert code == (-9 if number == signal.SIGKILL else 130), output
    assert "Traceback" not in output
    assert not (apart.build / deleted[0]).exists(), "an unfinished file must not have the final name"
    if number != signal.SIGKILL:
        assert "Run doit again to continue" in output
        assert not list(apart.build.glob("*/.*")), "temporary files are removed"
    assert tasks_in(apart.doit("node:etcd-1")) == expected_tasks
    assert apart.digests() == before
    assert not list(apart.build.glob("*/.*")), "the next run removes temporary files of a killed one"


def delete_machines(build_host: BuildHost) -> dict[str, str]:
    """Delete the machines' artifacts, and return the digests that all artifacts had."""
    before = build_host.digests()
    for kind in ("nodes", "seeds"):
        shutil.rmtree(build_host.build / kind)
    return before


def test_parallel_and_serial_builds_give_the_same_bytes(many: BuildHost) -> None:
    before = delete_machines(many)
    assert len(tasks_in(many.doit("node"))) == 61
    assert many.digests() == before
    delete_machines(many)
    command = ["taskset", "--cpu-list", "0", *many.project.command("node", f"cluster={many.file}")]
    subprocess.run(command, cwd=many.project.root, check=True, capture_output=True)
    assert many.digests() == before


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL], ids=lambda number: number.name)
def test_the_next_run_continues_after_an_interrupted_parallel_build(many: BuildHost, number: signal.Signals) -> None:
    before = delete_machines(many)
    process = many.start("node")
    while process.poll() is None and len(list(many.build.glob("seeds/*.iso"))) < 10:
        time.sleep(0.001)
    process.send_signal(number)  # only to the main process, as a service manager does
    output = many.finish(process)
    assert process.returncode == (-9 if number == signal.SIGKILL else 130), output
    assert "Traceback" not in output
    finished = {name: digest for name, digest in many.digests().items() if "/." not in name}
    assert 0 < len(finished) < len(before) and finished.items() <= before.items()
    if number != signal.SIGKILL:
        assert "Run doit again to continue" in output
        assert not list(many.build.glob("*/.*")), "temporary files are removed"
    assert "Another build" not in (output := many.doit("node")), "a process of the killed run still holds the lock"
    assert len(tasks_in(output)) < 61 or number == signal.SIGKILL
    assert many.digests() == before
    assert not list(many.build.glob("*/.*"))


def test_an_interrupted_task_runs_again_even_if_its_inputs_are_restored(apart: BuildHost) -> None:
    """The build is killed between tarball and ISO. The tarball has the edited input, and the ISO the original one."""
    before = apart.digests()
    with edited(apart.file, lambda text: text.replace("192.168.10.31}", "192.168.10.31, serial: CUT}")):
        code, output = interrupt(apart, "seeds/.etcd-1.iso.*", signal.SIGKILL)
    assert code == -9, output
    assert (apart.build / "seeds/etcd-1.iso").exists()
    assert tasks_in(apart.doit("node:etcd-1")) == {"node:etcd-1"}
    assert apart.digests() == before


def test_a_second_build_waits_for_the_first(apart: BuildHost) -> None:
    before = apart.digests()
    for name in before:
        (apart.build / name).unlink()
    processes = [apart.start("node:etcd-1"), apart.start("node:etcd-1")]
    outputs = [apart.finish(process) for process in processes]
    assert [process.returncode for process in processes] == [0, 0], outputs
    first, second = sorted(outputs, key=lambda output: "Another build is running" in output)
    assert "Another build is running" in second and "Another build is running" not in first
    assert (len(tasks_in(first)), len(tasks_in(second))) == (2, 0)
    assert apart.digests() == before


# ---- progress -------------------------------------------------------------------------------------------------------


def on_a_terminal(build_host: BuildHost, **environment: str) -> str:
    """Run `doit node:etcd-1` on a terminal with 100 columns, and return its output."""
    leader, follower = pty.openpty()
    fcntl.ioctl(follower, termios.TIOCSWINSZ, struct.pack("HHHH", 40, 100, 0, 0))
    process = subprocess.Popen(
        build_host.project.command("node:etcd-1", f"cluster={build_host.file}"),
        cwd=build_host.project.root,
        stdin=follower,
        stdout=follower,
        stderr=follower,
        env={**{k: v for k, v in os.environ.items() if k != "NO_COLOR"}, "TERM": "xterm-256color", **environment},
    )
    os.close(follower)
    output = b""
    with suppress(OSError):  # EIO: the other end is closed
        while data := os.read(leader, 1 << 16):
            output += data
    os.close(leader)
    assert process.wait() == 0, output
    return output.decode()


COLOUR = re.compile(r"\x1b\[(?:\d+;)*(?:3[0-7]|9[0-7]|38;[\d;]+)m")


def test_a_terminal_shows_a_progress_bar(apart: BuildHost) -> None:
    payload = apart.build / "payloads/etcd-amd64.img"
    payload.unlink()
    output = on_a_terminal(apart)
    assert len(set(re.findall(r"pack the payload apart/etcd-amd64.*?([\d.]+ MB) of [\d.]+ MB", output))) > 1, (
        "the progress does not change"
    )
    assert COLOUR.search(output)
    payload.unlink()
    assert not COLOUR.search(on_a_terminal(apart, NO_COLOR="1"))


def test_a_log_has_plain_lines(apart: BuildHost) -> None:
    (apart.build / "payloads/etcd-amd64.img").unlink()
    output = apart.doit("node:etcd-1", TERM="xterm-256color")
    assert tasks_in(output) == {"payload:etcd-amd64"}
    assert "\x1b" not in output and "\r" not in output


# ---- a newer Nodebake ----------------------------------------------------------------------------------------------


def test_changed_code_rebuilds_a_worker_with_the_same_bytes(small: BuildHost) -> None:
    """The changed code affects only control planes. This is the last test, because it leaves much to build again."""
    digests = small.digests()
    times = small.times()
    recipe = small.project.root / "recipes/render/objects.py"
    with edited(recipe, lambda text: text.replace('"cpu": "100m"', '"cpu": "101m"')):
        output = small.doit("node:worker-1")
        assert {"payload:worker-amd64", "node:worker-1"} <= tasks_in(output)
        assert artifacts_of("worker-1") <= changed(times, small.times())
        assert small.digests() == digests
