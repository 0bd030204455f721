"""Follow the page "Hand over media" as operator and as reviewer, and check what each kind of build lists."""

import os
import re
import shutil
import sqlite3
import subprocess
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from doit.task import Stream, dict_to_task

from nodebake.builder.commands.verify import Verifier
from nodebake.builder.render import overlays
from nodebake.builder.site import handover
from nodebake.builder.site.context import Build
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.tasks.doit_plugin.tasks import Task, task, tasks
from nodebake.builder.tasks.steps.admin import AdminFiles, Schema
from nodebake.builder.tasks.steps.machines import Seeds
from nodebake.builder.util import atomic
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.progress import Lines
from nodebake.builder.util.statefile import StateFile
from nodebake.protocol.artifacts import manifest
from tests.conftest import copy_project
from tests.support import samples
from tests.support.builder import artifacts, doit_runs
from tests.support.builder.cluster_files import SMALL
from tests.support.builder.doit_runs import artifacts_of, tasks_in
from tests.support.install import manifests
from tests.support.manual import runbook

pytestmark = [pytest.mark.gate, pytest.mark.needs("openssl")]
COPY, KEY, LIST, FILES, ADDED = (step for step in runbook.steps("hand-over-and-verify-media") if step.commands)
SEED = "seeds/worker-1.iso"
SBOM = "os/amd64.cdx.json"
SIGN = (
    "openssl ecparam -genkey -name prime256v1 -out ../key;"
    "sed -i '$d' SHA256SUMS;"
    'echo "# signature $(openssl dgst -sha256 -sign ../key SHA256SUMS | base64 -w0)" >>SHA256SUMS'
)


def bash(commands: str, folder: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["bash", "-ec", commands], cwd=folder, capture_output=True, text=True)


def hand_over(folder: Path, target: Path) -> Path:
    bash(COPY.commands.replace("DIR", str(target)), folder).check_returncode()
    return target


def failing_step(folder: Path, fingerprint: str) -> runbook.Step | None:
    """Return the reviewer's first step that does not print what the page promises."""
    for step in (KEY, LIST, FILES, ADDED):
        done = bash(step.commands, folder)
        promised = "".join(step.promised).replace("FINGERPRINT", f"{fingerprint}  -")
        if (done.stdout + done.stderr).strip() != promised:
            return step
    return None


def listed(folder: Path) -> set[str]:
    return {part.name for part in manifest.parse((folder / "SHA256SUMS").read_bytes()).parts}


def finish_with(build: Build, *names: str) -> set[str]:
    """End a build that has written these files, and return what it lists."""
    checksums = handover.checksums(build, [build.paths.folder / name for name in names])
    handover.write(build, handover.parts_in([checksums]))
    return listed(build.paths.folder)


@pytest.fixture
def build(tmp_path: Path) -> Build:
    """A build with the administrators' real files, and with text in place of a seed and a bill of materials."""
    host = BuildHost(build=tmp_path / "build", progress=Lines(), choices=StateFile(tmp_path / "ha.lock"))
    build = Build(
        replace(samples.ha(), bake_ssh_host_keys=True, file=tmp_path / "ha.yaml"),
        host,
        tmp_path / "secrets",
        artifacts.NOW,
    )
    AdminFiles(build).run(None)
    for name in (SEED, SBOM, "seeds/removed.iso"):
        atomic.write(build.paths.folder / name, name.encode())
    finish_with(build, SEED, SBOM, *(path.name for path in AdminFiles(build).deliverables(None)))
    return build


def test_the_page_copies_no_kubeconfig_and_no_leftover(build: Build, tmp_path: Path) -> None:
    copy = hand_over(build.paths.folder, tmp_path / "copy")
    names = {str(path.relative_to(copy)) for path in copy.rglob("*") if path.is_file()}
    assert names == {SEED, SBOM, "kubectl-nodebake", "trust.tar.gz", "known_hosts", "SHA256SUMS", "signing.pub"}
    assert failing_step(copy, build.secrets.cluster_id) is None
    assert failing_step(build.paths.folder, build.secrets.cluster_id) == ADDED
    some_files = FILES.commands.replace("--quiet", "--ignore-missing")
    assert (
        bash(f"rm -r os kubectl-nodebake trust.tar.gz known_hosts; {some_files}", copy).stdout
        == f"{SEED}: OK\nall intact\n"
    )


def test_no_plain_tarball_travels_with_an_encrypted_iso(build: Build) -> None:
    seeds = Seeds(replace(build, cluster=replace(build.cluster, iso_passphrase=True)))
    assert [path.name for path in seeds.deliverables(build.cluster.node("control-1"))] == ["control-1.iso"]


@pytest.mark.slow
def test_the_reviewer_finds_each_manipulation(build: Build, tmp_path: Path) -> None:
    (tmp_path / "other-kind").write_bytes(manifests.signed(manifest.ManifestKind.SEED, [], build.secrets))
    manipulations = {
        f"{SIGN}; openssl pkey -in ../key -pubout -out signing.pub": KEY,
        SIGN: LIST,
        "sed -i '$s/$/smuggled/' SHA256SUMS": LIST,
        "cp ../other-kind SHA256SUMS": LIST,
        "touch more; sha256sum more >>SHA256SUMS": LIST,
        "rm known_hosts; sed -i /known_hosts/d SHA256SUMS": LIST,
        f"echo >>{SEED}": FILES,
        f"rm {SEED}": FILES,
        f"touch {SEED}.exe": ADDED,
        "touch .hidden": ADDED,
        "touch seeds/SHA256SUMS": ADDED,
        r"touch $'known_hosts\ntrust.tar.gz'": ADDED,
        r"touch $'\xff'": ADDED,
        "mv seeds ..; ln -s ../seeds": ADDED,
        "echo smuggled >>signing.pub": ADDED,
    }
    for number, (commands, expected) in enumerate(manipulations.items()):
        copy = hand_over(build.paths.folder, tmp_path / str(number))
        bash(commands, copy).check_returncode()
        assert failing_step(copy, build.secrets.cluster_id) == expected, commands


@pytest.mark.parametrize("bundle", ["updates/ha-update-2.tar", "updates/ha-update-2-full.tar"])
def test_the_reviewer_allows_only_the_sites_own_receipt(build: Build, tmp_path: Path, bundle: str) -> None:
    copy = hand_over(build.paths.folder, tmp_path / "copy")
    bash(f"mkdir -p updates; touch {bundle}; sha256sum {bundle} >>SHA256SUMS", copy).check_returncode()
    assert not bash(f"echo text >updates/ha-receipt.json; {ADDED.commands}", copy).stdout
    assert "ha-receipt" in bash(f"truncate -s 2M updates/ha-receipt.json; {ADDED.commands}", copy).stdout
    assert "other-receipt" in bash(f"touch updates/other-receipt.json; {ADDED.commands}", copy).stdout


def test_a_partial_build_keeps_other_files_until_something_changes(build: Build) -> None:
    build.paths.known_hosts.unlink()
    assert finish_with(build, SEED) == {SEED, SBOM, "kubectl-nodebake", "trust.tar.gz"}
    changed = replace(build, cluster=replace(build.cluster, nodes=build.cluster.nodes[:-1]))
    assert finish_with(changed, SEED) == {SEED}
    assert finish_with(changed, SBOM) == {SEED, SBOM}
    build.ownership.change_history(lambda history: history.extended({}), build.secrets)
    assert finish_with(changed, SEED) == {SEED}


@pytest.mark.parametrize("name", ["media-grub.cfg", "packages.yaml"])
def test_a_partial_build_notices_files_at_the_top_of_overlays(
    build: Build, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr(overlays, "OVERLAYS", shutil.copytree(overlays.OVERLAYS, tmp_path / "overlays"))
    assert SBOM in finish_with(replace(build), SEED)  # a new Build has no cached digests
    with (overlays.OVERLAYS / name).open("a") as file:
        file.write("# changed\n")
    assert finish_with(replace(build), SEED) == {SEED}


def test_a_line_that_was_added_to_the_list_is_not_signed(build: Build) -> None:
    bash("sha256sum seeds/removed.iso >>SHA256SUMS", build.paths.folder).check_returncode()
    assert finish_with(build, SEED) == {SEED}


def values_after(definition: Task, stored: dict[str, str]) -> dict[str, str]:
    """Run a task unless its stored values say that it is up to date. Return the values that doit then has."""
    doit_task = dict_to_task({"name": "admin", **definition})
    [is_up_to_date] = definition["uptodate"]
    if is_up_to_date(doit_task, stored):
        return stored
    assert doit_task.execute(Stream(0)) is None
    doit_task.save_extra_values()
    return dict(doit_task.values)


def test_a_receipt_for_other_inputs_is_not_accepted(build: Build) -> None:
    earlier = values_after(task(AdminFiles(build)), {})
    assert values_after(task(AdminFiles(build)), earlier) is earlier
    step = AdminFiles(replace(build, cluster=replace(build.cluster, nodes=build.cluster.nodes[:-1])))
    current = values_after(task(step), earlier)
    assert current["checksums"] != earlier["checksums"]
    assert values_after(task(step), {**earlier, "inputs": current["inputs"]})["checksums"] == current["checksums"]


def test_a_receipt_for_other_outputs_of_earlier_steps_is_not_accepted(build: Build) -> None:
    [definition] = tasks(AdminFiles(build), needs=[Schema(build)])
    atomic.write(build.paths.schema, b"earlier")
    earlier = values_after(definition, {})
    assert values_after(definition, earlier) is earlier
    atomic.write(build.paths.schema, b"later")
    assert values_after(definition, earlier) is not earlier


def test_a_listed_file_that_has_changed_is_built_again(build: Build) -> None:
    earlier = values_after(task(AdminFiles(build)), {})
    path = build.paths.known_hosts
    original = path.read_text()
    os.utime(path, (1, 1))
    assert values_after(task(AdminFiles(build)), earlier) is earlier, "a restored cache has other times"
    for content in (original[:-1], original.upper()):
        path.write_text(content)
        os.utime(path, (2, 2))
        earlier = values_after(task(AdminFiles(build)), earlier)
        assert path.read_text() == original


def test_verify_refuses_every_changed_or_unlisted_file(build: Build, tmp_path: Path) -> None:
    copy = tmp_path / "renamed"
    content = (build.paths.folder / SEED).read_bytes()
    copy.write_bytes(content)
    assert Verifier(build).verify(copy).startswith(f"{SEED} of the cluster ha, intact")
    for other in (content + b"\0", content[:-1], content.upper(), b"seeds/removed.iso"):
        copy.write_bytes(other)
        with pytest.raises(BakeError, match="it was changed"):
            Verifier(build).verify(copy)
    for path in (tmp_path / "missing", Path("/dev/zero")):
        with pytest.raises(BakeError, match="not a regular file"):
            Verifier(build).verify(path)


def test_verify_knows_the_files_of_every_build(build: Build, tmp_path: Path) -> None:
    shutil.copy(build.paths.folder / SEED, tmp_path / "oldest")
    for names in (["first", "repeated"], ["second"]):
        build.ownership.change_history(lambda history: history.extended({}), build.secrets)
        for name in names:
            for path in (build.paths.folder / SEED, tmp_path / name):
                path.write_text(name)
            finish_with(build, SEED)
    for path in build.paths.artifacts:  # doit clean
        path.unlink()
    verifier = Verifier(build)
    assert "intact" in verifier.verify(tmp_path / "oldest")
    for name in ("first", "repeated"):
        assert verifier.verify(tmp_path / name).endswith("generation 1, but the history is at generation 2")
    assert verifier.verify(tmp_path / "second").endswith("intact; generation 2")


def test_verify_refuses_the_files_of_a_discarded_generation(build: Build) -> None:
    before = build.ownership.history()
    build.ownership.change_history(lambda _: before.extended({"topic": {"name": "trial"}}), build.secrets)
    (build.paths.folder / SEED).write_text("trial")
    finish_with(build, SEED)
    build.ownership.change_history(lambda _: before.extended({"topic": {"name": "real"}}), build.secrets)
    with pytest.raises(BakeError, match="a generation that the history lacks"):
        Verifier(build).verify(build.paths.folder / SEED)


def test_verify_accepts_an_accompanying_list_only_with_the_clusters_signature(build: Build, tmp_path: Path) -> None:
    copy = hand_over(build.paths.folder, tmp_path / "copy")
    shutil.rmtree(build.paths.folder)
    assert "intact" in Verifier(build).verify(copy / SEED)
    bash(SIGN, copy).check_returncode()
    with pytest.raises(BakeError, match="no known SHA256SUMS"):
        Verifier(build).verify(copy / SEED)


@pytest.fixture
def clean(build: Build) -> Build:
    """The build without its leftover, and with a second seed."""
    (build.paths.seeds / "removed.iso").rename(build.paths.seeds / "worker-2.iso")
    finish_with(build, "seeds/worker-2.iso")
    return build


def test_verify_takes_a_directory_and_names_what_it_has_not_checked(clean: Build, tmp_path: Path) -> None:
    folder = clean.paths.folder
    for name in ("os/amd64.json", "lab/control-1/disk", "replaced/admin-0.conf", "updates/ha-receipt.json"):
        atomic.write(folder / name, b"never listed")
    summary, unchecked = Verifier(clean).verify_directory(folder).splitlines()
    assert summary == "6 files of the cluster ha, intact; generation unknown"
    assert unchecked.endswith(": admin.conf, checksums/*, lab, os/*, replaced, updates/*")
    assert Verifier(clean).verify_directory(hand_over(folder, tmp_path / "copy")) == summary
    assert Verifier(clean).verify_directory(folder / "os").startswith("1 file of")
    (folder / SEED).unlink()  # only a directory with the list has to be complete
    assert Verifier(clean).verify_directory(clean.paths.seeds).startswith("1 file of")


@pytest.mark.parametrize(
    ("change", "target", "message"),
    [
        (f"echo >>{SEED}", ".", f"{SEED}: .* it was changed"),
        (f"echo >>{SBOM}", "os", f"{SBOM}: .* it was changed"),
        (f"rm {SEED}", ".", f"{SEED}: .* it is missing"),
        (f"cp seeds/worker-2.iso {SEED}", "seeds", f"{SEED}: .* another name"),
        ("touch seeds/.foreign", ".", "seeds/.foreign: .* no known SHA256SUMS"),
        ("mkdir seeds/lab; touch seeds/lab/a.conf", "seeds", "a.conf: .* no known SHA256SUMS"),
        ("mkdir nodes; touch nodes/worker-1.tar", ".", "worker-1.tar: .* no known SHA256SUMS"),
        ("ln -s .. seeds/link; mkfifo seeds/pipe", ".", "link, .*pipe: .* not a regular file"),
        ("sed -i /known_hosts/d SHA256SUMS; rm known_hosts", ".", "SHA256SUMS, .* it was changed"),
        (f"rm SHA256SUMS {SEED}", ".", "signing.pub: .* no known SHA256SUMS"),
        ("echo >>signing.pub", ".", "signing.pub: .* it was changed"),
        ("mkdir empty", "empty", "empty: .* no artifact"),
        ("mkdir ../only; touch ../only/admin.conf", "../only", "only: .* no artifact"),
    ],
)
def test_verify_refuses_a_directory(clean: Build, tmp_path: Path, change: str, target: str, message: str) -> None:
    copy = hand_over(clean.paths.folder, tmp_path / "copy")
    bash(change, copy).check_returncode()
    with pytest.raises(BakeError, match=message):
        Verifier(clean).verify_directory(copy / target)


def test_verify_notices_earlier_files_in_a_directory(clean: Build, tmp_path: Path) -> None:
    for content in ("first", "second"):
        shutil.copy(clean.paths.folder / SEED, tmp_path / "earlier")
        clean.ownership.change_history(lambda history: history.extended({}), clean.secrets)
        (clean.paths.folder / SEED).write_text(content)
        finish_with(clean, SEED, *(["seeds/worker-2.iso"] if content == "first" else []))
    assert Verifier(clean).verify_directory(clean.paths.seeds).endswith("intact; generation 1 to 2")
    shutil.copy(tmp_path / "earlier", clean.paths.folder / SEED)
    assert Verifier(clean).verify_directory(clean.paths.seeds).endswith("1, but the history is at generation 2")
    with pytest.raises(BakeError, match=f"{SEED}: .* another build"):
        Verifier(clean).verify_directory(clean.paths.folder)


def test_verify_skips_the_tarball_of_an_encrypted_iso(clean: Build) -> None:
    atomic.write(clean.paths.nodes / "control-1.tar", b"never listed")
    encrypted = replace(clean, cluster=replace(clean.cluster, iso_passphrase=True))
    assert Verifier(encrypted).verify_directory(clean.paths.folder).endswith("nodes/*")


def test_verify_reports_many_files_in_a_few_lines(clean: Build) -> None:
    for number in range(2000):
        (clean.paths.seeds / f"{number}.iso").touch()
    with pytest.raises(BakeError, match="and 1997 more") as caught:
        Verifier(clean).verify_directory(clean.paths.folder)
    assert len(str(caught.value).splitlines()) == 2


# ---- with real components -------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def complete(warm_cache: None, module_path: Path) -> doit_runs.BuildHost:
    """A cluster with thin media and every kind of file, from three builds."""
    host = doit_runs.add_cluster(copy_project(module_path), "small", SMALL)
    for words in ([], ["update"], ["disk:worker-1"]):
        host.doit(*words)
    return host


@pytest.fixture
def editing(complete: doit_runs.BuildHost, tmp_path: Path) -> doit_runs.BuildHost:
    return replace(complete, project=complete.project.clone(tmp_path / "project"))


@pytest.mark.built
def test_the_reviewer_accepts_a_real_build(complete: doit_runs.BuildHost, tmp_path: Path) -> None:
    times = {path: path.stat().st_mtime_ns for path in complete.build.glob("SHA256SUMS*")}
    complete.doit()
    assert {path: path.stat().st_mtime_ns for path in times} == times
    [fingerprint] = re.findall(r"signed with the key\s+(\w+)", complete.doit("info"))
    assert failing_step(hand_over(complete.build, tmp_path / "copy"), fingerprint) is None
    files = {str(path.relative_to(complete.build)) for path in complete.build.rglob("[!.]*") if path.is_file()}
    records = {name for name in files if name.endswith(".json") and not name.endswith(".cdx.json")}
    records |= {name for name in files if name.startswith("checksums/")}
    assert files - listed(complete.build) == {*records, "admin.conf", "SHA256SUMS", "signing.pub"}


@pytest.mark.built
def test_verify_knows_every_file_of_a_real_build(complete: doit_runs.BuildHost) -> None:
    names = sorted(listed(complete.build))
    output = complete.doit("verify", *(str(complete.build / name) for name in ("admin.conf", *names)), fails=True)
    assert output.count("ERROR") == 1 and output.count("intact; generation 1\n") == len(names), output


@pytest.mark.built
def test_verify_takes_the_directories_of_a_real_build(complete: doit_runs.BuildHost, tmp_path: Path) -> None:
    copy = shutil.copytree(complete.build, tmp_path / "stick")
    folders = (complete.build, copy, complete.build / "seeds", complete.build.with_name("updates"))
    output = complete.doit("verify", *map(str, folders))
    assert output.count(f": {len(listed(copy))} files of the cluster small, intact; generation 1\n") == 2, output
    assert output.count("intact") == len(folders)
    (copy / SEED).unlink()
    (copy / "foreign").touch()
    output = complete.doit("verify", str(copy), fails=True)
    assert output.count("ERROR") == 2 and "intact" not in output, output


@pytest.mark.built
def test_files_that_are_out_of_date_leave_the_list(editing: doit_runs.BuildHost) -> None:
    before = listed(editing.build)
    first_bundle = doit_runs.last_bundle(editing.build).read_bytes()
    editing.file.write_text(SMALL.rpartition("  - ")[0] + "kubelet: {maxPods: 90}\n")
    assert "Not listed until you run doit: control-1." in editing.doit("node:worker-1")
    assert artifacts_of("worker-1") < listed(editing.build) < before - artifacts_of("control-1")
    assert "small-update-2.tar" in editing.doit("update")
    outdated = {
        *artifacts_of("control-1"),
        *artifacts_of("worker-2"),
        "boot-amd64/boot.ipxe",
        "boot-amd64/boot.iso",
        "payloads/payloads.iso",
        "disks/worker-1.raw.gz",
        "updates/small-update-1.tar",
    }
    assert listed(editing.build) == before - outdated | {"updates/small-update-2.tar"}
    assert "update-2-full.tar" in editing.doit("update", "include=all")
    assert "intact; generation 2" in editing.doit("verify", str(editing.build / "updates/small-update-2-full.tar"))
    assert {f"updates/blobs/{file.name}" for file in editing.build.glob("updates/blobs/*")} < listed(editing.build)
    assert [file.read_bytes() for file in editing.build.glob("replaced/small-update-1-*")] == [first_bundle]
    editing.doit("clean")
    assert not [*editing.build.glob("updates/*.tar"), *editing.build.glob("updates/blobs/*")]
    assert not [*editing.build.glob("replaced/*"), *editing.build.glob("SHA256SUMS*")]


@pytest.mark.built
def test_a_file_that_was_changed_after_its_build_is_not_signed(editing: doit_runs.BuildHost) -> None:
    seed = editing.build / SEED
    original = doit_runs.sha256(seed)
    stat = seed.stat()
    with seed.open("r+") as file:
        file.write("forged")
    os.utime(seed, ns=(stat.st_atime_ns, stat.st_mtime_ns))
    assert not tasks_in(editing.doit("node:worker-1"))
    assert f"{original}  {SEED}" in (editing.build / "SHA256SUMS").read_text()
    with closing(sqlite3.connect(editing.build / ".state.db")) as database, database:
        database.execute("update doit set task_data = replace(task_data, ?, ?)", (original, doit_runs.sha256(seed)))
    assert tasks_in(editing.doit("node:worker-1")) == {"node:worker-1"}
    assert doit_runs.sha256(seed) == original
