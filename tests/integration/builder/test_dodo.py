"""The task graph from an operator's view. Every test runs doit in a copy of the project."""

import base64
import hashlib
import json
import re
import shutil
import sqlite3
import subprocess
import uuid
from dataclasses import dataclass
from pathlib import Path

import pytest

from nodebake.builder.credentials.profiles import PROFILES
from nodebake.builder.sources.components import load_components
from tests.conftest import Project, copy_project
from tests.support.builder.artifacts import layer_files, payload_of
from tests.support.builder.cluster_files import SMALL, merged
from tests.support.builder.doit_runs import (
    KINDS,
    BuildHost,
    add_cluster,
    artifacts_of,
    changed,
    edited,
    payload_files,
    sha256,
    tasks_in,
)
from tests.support.security import stores

MANIFEST = """\
apiVersion: v1
kind: ConfigMap
metadata: {name: dns, namespace: kube-system}
data: {Corefile: ". { cache 30 }"}
"""

pytestmark = pytest.mark.built


@pytest.fixture(scope="module")
def project(warm_cache: None, module_path: Path) -> Project:
    return copy_project(module_path)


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
    build_host = add_cluster(project, "small", SMALL)
    tasks = tasks_in(build_host.doit("node:worker-2"))
    artifacts = set(build_host.times())
    output = build_host.doit(TERM="xterm-256color")
    project.share_choices("small")
    return FirstBuild(artifacts, tasks, output)


@pytest.fixture(scope="module")
def small(project: Project, first: FirstBuild) -> BuildHost:
    """A complete build of a cluster with thin media: one control plane with etcd, and two workers."""
    return BuildHost(project, "small")


@pytest.fixture
def editing(small: BuildHost, tmp_path: Path) -> BuildHost:
    """A copy of the built cluster `small`, for a test that edits its inputs or leaves artifacts to build again."""
    return BuildHost(small.project.clone(tmp_path / "copy"), "small")


# ---- commands and messages ------------------------------------------------------------------------------------------


def test_list_describes_each_task_and_generates_no_keys(tmp_path: Path) -> None:
    project = copy_project(tmp_path / "fresh")
    heading, _, *lines = project.doit("list").stdout.splitlines()
    assert heading.startswith("Nodebake's tasks for the cluster ha.")
    lines = [line for line in lines if not line.startswith(" ")]  # long descriptions are wrapped
    assert [line.split()[0] for line in lines] == sorted([*KINDS, "charts", "lab", "lab:down", "report", "update"])
    assert all(len(line.split()) > 3 for line in lines), "each line has a description"
    assert not list(project.clusters.glob("*.secrets"))


def test_one_machine_is_built_without_the_others(first: FirstBuild) -> None:
    assert first.artifacts == artifacts_of("worker-2") | payload_files("worker") | payload_files("control-plane")
    expected = {"binaries:amd64", "images:amd64", "packages:worker-amd64", "payload:worker-amd64", "node:worker-2"}
    assert first.tasks == {*expected, "os:amd64", "packages:control-plane-amd64", "payload:control-plane-amd64"}
    assert "This is generation 1 (" in first.output, "both builds record the same generation"
    assert tasks_in(first.output) == {
        "node:control-1",
        "node:worker-1",
        "volume:payloads",
        "boot:amd64",
        "admin",
        "schema",
    }


def test_a_second_run_builds_nothing(small: BuildHost) -> None:
    before = small.times()
    output = small.doit()
    assert tasks_in(output) == set()
    assert small.times() == before
    assert output.startswith("Nothing to build.") and len(output.splitlines()) <= 5, output
    assert output.count("[low-redundancy:etcd]") == 1


def test_a_build_prints_each_warning_once(first: FirstBuild) -> None:
    [line] = [line for line in first.output.splitlines() if "[low-redundancy:etcd]" in line]
    assert line.startswith("warning: ")


def test_a_log_has_plain_lines(first: FirstBuild) -> None:
    assert "node:control-1" in tasks_in(first.output)
    assert "\x1b" not in first.output and "\r" not in first.output


def test_a_build_ends_with_a_summary_and_the_next_steps(first: FirstBuild) -> None:
    output = first.output
    for name in ("control-1", "worker-1", "worker-2"):
        row = next(line for line in output.splitlines() if line.startswith(f"{name} "))
        until = r"20\d\d-\d\d-\d\d"
        assert re.fullmatch(
            rf"{name} +(control-plane|worker) +192\.168\.10\.\d+ +thin +[\d.]+ kB +[\d.]+ kB +{until}", row
        )
    assert re.search(r"^Sources: .*\d+ packages from debian", output, re.MULTILINE)
    assert re.search("security (fixes up to|index of) 20", output)
    assert "keep there: each machine's newest ISO" in output and "with their blobs, and an etcd backup" in output
    assert re.search(r"^Install by 20\d\d-\d\d-\d\d", output, re.MULTILINE)
    for step in ("Next:", "seeds", "boot-amd64/boot.iso", "payloads.iso", "admin.conf get nodes", "small.yaml.secrets"):
        assert step in output


def test_the_installer_requires_the_disk_that_the_summary_names(first: FirstBuild, small: BuildHost) -> None:
    [gib] = re.findall(r"^control-plane +(\d+) GiB +\d+ GiB +control-1$", first.output, re.MULTILINE)
    assert f'"disk_gib": {gib},'.encode() in (small.build / "seeds/control-1.iso").read_bytes()


@pytest.mark.parametrize(
    ("words", "parts"),
    [
        (("node:worker-9",), ["no node worker-9", "worker-1 to worker-2", "control-1"]),
        (("nodes",), ["unknown task nodes", "Did you mean node", "payload", "doit help"]),
        (("payload:wroker-amd64",), ["unknown task payload:wroker-amd64", "Did you mean payload:worker-amd64"]),
        (("clean", "nodes"), ["unknown task nodes", "Did you mean node"]),
        (
            ("clutser=other.yaml", "mirrror=x"),
            ["unknown argument clutser=", "Did you mean cluster=", "unknown argument mirrror="],
        ),
        (("list", "clutser=other.yaml"), ["unknown argument clutser=", "Did you mean cluster="]),
        (("source=relaese",), ["source=relaese", "release, modules"]),
        (("after=7",), ["cannot use after=7", "such as after=7-"]),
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
    key = small.store / "secrets.tar.age"
    original = key.read_bytes()
    key.write_bytes(original[:-10])
    try:
        output = small.doit(fails=True)
    finally:
        key.write_bytes(original)
    starts = [line for line in output.splitlines() if line.startswith("ERROR")]
    assert len(starts) == 1 and re.match(r"ERROR: \S+secrets\.tar\.age: .*damaged", starts[0])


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
        r"Run doit update, .* yet\n  2. Run kubectl nodebake update BUNDLE",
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
    assert re.search(r"control-1 +12, until 20\d\d-\d\d-\d\d +[a-z0-9]{6} -> [a-z0-9]{6}", output), output
    assert re.search(r"admin\.conf +1, until 20\d\d-\d\d-\d\d", output), output
    admin = (small.build / "admin.conf").read_bytes()
    assert small.times() == before
    small.doit()
    assert (small.build / "admin.conf").read_bytes() != admin
    assert artifacts_of("control-1") <= changed(before, small.times())
    output = small.doit("verify", str(small.build / "nodes/control-1.tar"))
    assert "nodes/control-1.tar of the cluster small, intact" in output


def test_wrong_names_for_rekey_are_reported(small: BuildHost) -> None:
    assert "required: NODE" in small.doit("rekey", fails=True)
    assert "no node worker-9" in small.doit("rekey", "worker-1", "worker-9", fails=True)


# ---- info and clean -------------------------------------------------------------------------------------------------


def test_info_describes_cluster_and_machines_and_generates_no_keys(tmp_path: Path, small: BuildHost) -> None:
    fresh = copy_project(tmp_path / "fresh")
    assert "Nothing is built yet. Run doit" in fresh.doit("info").stdout
    assert "Not built yet. Run doit node:worker-3" in fresh.doit("info", "worker-3").stdout
    assert not list(fresh.clusters.glob("*.secrets"))

    output = small.doit("info")
    for part in ("1 control-plane, 2 worker", "kubernetes", load_components()["kubernetes"].version, "Install by"):
        assert part in output
    assert re.search(r"^operating system \(amd64\)\s+(6\.\S+ +debian|debian\s+6\.\S+)$", output, re.MULTILINE)
    cas = ("kubernetes-ca", "kubelet-serving-ca", "etcd-ca", "front-proxy-ca")
    day = r"20\d\d-\d\d-\d\d"
    expiries = [
        *(rf"{name} +the cluster +{day}" for name in cas),
        rf"admin +admin\.conf +{day}",
        *(rf"{spec.name} +control-1 +{day}" for spec in PROFILES if spec.name not in ("admin", "metrics")),
        rf"bootstrap token +control-1, worker-1, worker-2 +{day}",
        "kubelet certificates +control-1, worker-1, worker-2 +730 days, renewed",
    ]
    for line in expiries:
        assert re.search(f"^{line}$", output, re.MULTILINE), line
    output = small.doit("info", "worker-2")
    for part in ("192.168.10.22", "52:54:00:00:10:16", "kubernetes", "containerd", "nodes/worker-2.tar", "boot.iso"):
        assert part in output
    assert "kube-apiserver" not in output
    for line in (rf"kubernetes-ca +{day}", rf"bootstrap token +{day}", "kubelet certificates +730 days"):
        assert re.search(f"^{line}", output, re.MULTILINE), line

    before = small.store_times()
    with edited(small.file, lambda text: text + "  - {name: control-2, role: worker}\n"):
        small.doit("info", "worker-1", fails=True)  # it lacks an address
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
    editing: BuildHost, small: BuildHost
) -> None:
    digests = editing.digests()
    times = editing.times()
    store = editing.store_times()
    cache = {path.name for path in (editing.project.root / "build/downloads/sha256").iterdir()}
    obsolete = {"seeds/gone.iso", "nodes/gone.tar"}  # of a machine that was removed from the cluster file
    for name in (*obsolete, "known_hosts"):
        (editing.build / name).write_bytes(b"")
    output = editing.doit("clean", "-n")
    assert "seeds/gone.iso" in output and output.count("seeds/worker-1.iso") == 1
    assert changed(times, editing.times()) == obsolete
    editing.doit("clean")
    assert editing.times() == {}
    assert not list(editing.build.glob("boot-*/*"))
    assert not [name for name in ("admin.conf", "known_hosts", "trust.tar.gz") if (editing.build / name).exists()]
    assert editing.store_times() == store
    assert {path.name for path in (editing.project.root / "build/downloads/sha256").iterdir()} >= cache
    offline = ["unshare", "-rn"] if can_create_namespaces() else []
    command = [*offline, *editing.project.command("node:worker-1", f"cluster={editing.file}")]
    result = subprocess.run(command, cwd=editing.project.root, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    after = editing.digests()
    assert after.keys() == artifacts_of("worker-1") | payload_files("worker") | payload_files("control-plane")
    changed_files = [name for name in after if after[name] != digests[name]]
    assert not changed_files, [differences(small.build / name, editing.build / name) for name in changed_files]
    if not offline:
        pytest.skip("cannot create a network namespace: the build had a network")


def test_a_copied_cluster_file_touches_nothing_of_the_first_cluster(small: BuildHost) -> None:
    copy = small.file.with_name("copy.yaml")
    copy.write_text(SMALL)
    before = small.times()
    for words in (["clean"], ["clean", "node"], ["lab:down"], []):
        output = small.project.doit(*words, f"cluster={copy}", fails=True).stdout
        assert f"{copy}:2:7: " in output and "change name in copy.yaml" in output
        assert tasks_in(output) == set()
    assert small.times() == before
    assert not list(copy.with_name("copy.yaml.secrets").glob("[!.]*"))


def test_the_source_of_each_component_is_remembered(small: BuildHost) -> None:
    """A later build uses the same source, even if others are available then."""
    remembered = small.project.lock("small").path
    components = json.loads(remembered.read_text())["components"]
    assert components["kubernetes/amd64"]["source"] in ("release", "modules")
    assert remembered.stat().st_mode & 0o777 == 0o644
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
    assert {path.name for path in file.parent.iterdir()} == {"other.yaml", "other.id", "other.history"}
    assert (project.root / "build/other/admin.conf").exists()


def test_no_secret_is_in_the_build_state_or_the_output(small: BuildHost, first: FirstBuild) -> None:
    files = stores.files_in(small.store) | {"site.key": stores.key_of(small.store).read_bytes()}
    tokens = json.loads(files["tokens.json"])["content"]
    secrets = [bearer.partition(".")[2] for bearer in tokens.values()]
    for name in ("encryption.key", "serial.seed"):
        text = files[name].decode().strip()
        secrets += [text, base64.b64decode(text).hex()]
    for key in (content for name, content in files.items() if name.endswith(".key")):
        secrets += [line for line in key.decode().splitlines() if len(line) > 40]
        secrets.append(hashlib.sha256(key).hexdigest())
    assert len(secrets) > 15
    states = list(small.build.glob(".state.db*"))
    assert states
    for content in [*(path.read_bytes() for path in states), first.output.encode()]:
        assert not [secret for secret in secrets if secret.encode() in content]
    rows = sqlite3.connect(small.build / ".state.db").execute("select count(*) from doit").fetchone()
    assert rows[0] > 8


# ---- what an edit rebuilds ------------------------------------------------------------------------------------------


def test_a_changed_mac_address_rebuilds_that_machine_and_the_control_planes(editing: BuildHost) -> None:
    before = editing.times()
    editing.file.write_text(SMALL.replace("00:10:15", "00:10:99"))
    assert tasks_in(editing.doit()) >= {"node:worker-1"}
    assert changed(before, editing.times()) == artifacts_of("worker-1") | artifacts_of("control-1")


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


def test_a_changed_etcd_unit_rebuilds_only_control_planes(editing: BuildHost) -> None:
    before = editing.times()
    unit = editing.project.root / "overlays/etcd/etc/systemd/system/etcd.service.j2"
    with edited(unit, lambda text: text.replace("[Unit]\n", "[Unit]\n# edited\n", 1)):
        output = editing.doit("node")
    assert tasks_in(output) == {"node:control-1"}
    assert changed(before, editing.times()) == artifacts_of("control-1")


def test_a_new_host_key_changes_known_hosts(editing: BuildHost) -> None:
    editing.file.write_text(merged(SMALL, "access: {sshHostKeys: baked}"))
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
    template = editing.project.root / "overlays/per-node/etc/nodebake/node.env.identity.j2"
    with edited(template, lambda text: f"{text}# edited\n"):
        editing.doit()
    assert changed(before, editing.times()) == {name for name in before if not name.startswith("payloads/")}


def test_a_changed_installer_rebuilds_only_the_media(editing: BuildHost) -> None:
    iso = editing.build / "boot-amd64/boot.iso"
    old_seed = shutil.copy(editing.build / "seeds/worker-1.iso", editing.project.root)
    with edited(editing.project.root / "overlays/media-grub.cfg", lambda text: f"{text}# edited\n"):
        output = editing.doit("node", "boot")
        assert tasks_in(output) == {"boot:amd64", "node:control-1", "node:worker-1", "node:worker-2"}
        output = editing.doit("verify", str(old_seed), str(iso))
    assert output.count("of the cluster small, intact") == 2 and output.count("but the history is at") == 1
    assert iso.stat().st_mode & 0o777 == 0o644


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
        (cache / "sha256").mkdir(parents=True)
        (cache / "verified").symlink_to(shared_cache / "verified")
        for path in (shared_cache / "sha256").iterdir():  # the other folders have temporary files of other tests
            (cache / "sha256" / path.name).symlink_to(path)
        record = json.loads((small.build / "images/amd64.json").read_text())
        layer = Path(next(image["blobs"][-1]["path"] for image in record if image["name"] == "coredns"))
        digest = sha256(layer)
        before = small.times()
        layer.unlink()
        assert tasks_in(small.doit()) == {"images:amd64"}
        assert sha256(layer) == digest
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
    digest = json.loads(text)[0].get("blobs", json.loads(text))[0]["sha256"]
    record.write_text(text.replace(digest, "0" * 64))
    assert tasks_in(small.doit()) == {name.removesuffix(".json").replace("/", ":")}
    assert record.read_text() == text
    assert small.times() == before


def test_a_changed_payload_is_not_used_for_machines(editing: BuildHost) -> None:
    record = editing.build / "payloads/worker-amd64.json"
    # No other test has a layer with this file.
    (editing.project.root / "overlays/load-balancer/etc/motd").write_text(str(uuid.uuid4()))
    editing.doit("node")
    text = record.read_text()
    record.write_text(text.replace('"release": "', '"release": "0')[: len(text)])
    assert tasks_in(editing.doit("node")) == {"payload:worker-amd64"}
    assert record.read_text() == text
    layer = layer_files(editing.build, "worker")["role"]
    layer.write_bytes(layer.read_bytes()[::-1])
    (editing.build / "nodes/worker-2.tar").unlink()
    assert "its copy in the cache is missing or damaged" in editing.doit("node:worker-2", fails=True)
    editing.doit("node:worker-2")
    assert record.read_text() == text and sha256(layer) == layer.name


def test_clusters_share_their_payloads(small: BuildHost, baked: Project) -> None:
    assert payload_of(small.build, "worker").payload == payload_of(baked.root / "build/ha", "worker").payload


def test_a_payload_server_gets_exactly_the_current_blobs(editing: BuildHost) -> None:
    editing.file.write_text(merged(SMALL, "media: {payloadServer: 'http://192.168.10.2'}"))
    (editing.build / "payloads" / ("0" * 64)).write_text("a layer of an earlier build")
    editing.doit("node:worker-1")
    blobs = [blob for role in ("control-plane", "worker") for blob in payload_of(editing.build, role).blobs]
    files = {path.name: sha256(path) for path in editing.build.glob("payloads/*") if not path.suffix}
    assert files == {blob.part.digest: blob.part.digest for blob in blobs}
    assert all(f"{name}  payloads/{name}\n" in (editing.build / "SHA256SUMS").read_text() for name in files)


# ---- a newer Nodebake ----------------------------------------------------------------------------------------------


def test_changed_code_rebuilds_a_worker_with_the_same_bytes(editing: BuildHost) -> None:
    """The changed code affects only control planes."""
    digests = editing.digests()
    times = editing.times()
    recipe = editing.project.root / "recipes/nodebake/builder/render/objects.py"
    with edited(recipe, lambda text: text.replace('"cpu": "100m"', '"cpu": "101m"')):
        output = editing.doit("node:worker-1")
        assert {"payload:worker-amd64", "node:worker-1"} <= tasks_in(output)
        assert artifacts_of("worker-1") <= changed(times, editing.times())
        assert editing.digests() == digests
