"""Test `doit diff` and `doit update` with the sample cluster."""

import re
import shutil
import subprocess
from contextlib import AbstractContextManager
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path

import pytest

from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.update.bundle import Bundle, open_bundle
from nodebake.builder.credentials.encryption import ENCRYPTED
from nodebake.builder.site import history_file
from nodebake.protocol import paths
from nodebake.protocol.artifacts.archive import read_manifest
from nodebake.protocol.updates.receipt import Receipt
from nodebake.protocol.updates.update_round import UpdateRound
from tests.conftest import Project, copy_project
from tests.support.builder.cluster_files import edit
from tests.support.builder.doit_runs import BuildHost, artifacts_of, changed, last_bundle
from tests.support.security import stores

pytestmark = [pytest.mark.built, pytest.mark.gate]

OS_FILES = ["os-amd64/initrd.img", "os-amd64/os.img", "os-amd64/vmlinuz"]


def test_diff_names_machines_and_files_and_changes_no_secret(rebaking: Project) -> None:
    file = rebaking.clusters / "ha.yaml"
    store = rebaking.clusters / "ha.yaml.secrets"
    assert rebaking.doit("diff", "os=locked").stdout == "No machine changes.\n"
    earlier = shutil.copy(file, file.with_name("earlier.yaml"))
    record = (store / ENCRYPTED).read_bytes()
    edit(file, "access: {denied: [worker-3], clusterAdmins: [alice]}")
    output = rebaking.doit("diff").stdout
    assert output.splitlines()[:5] == [
        "changed machines: worker-3 (worker -> worker, denied)",
        "removed administrators: admin",
        "added administrators: alice",
        "control-1, control-2, control-3:",
        "  + /etc/kubernetes/authorization.yaml",
    ]
    assert "payload: the same" in output and "drain: no" in output and "Unchanged: worker-1, worker-2" in output
    assert rebaking.doit("diff", str(earlier)).stdout == output
    assert (store / ENCRYPTED).read_bytes() == record


def machine_of(project: Project) -> System:
    system = System(project.root / "build/machine")
    public_key = stores.files_in(project.clusters / "ha.yaml.secrets")["signing.pub"]
    write_atomic(system.path(paths.SIGNING_PUBLIC_KEY), public_key)
    return system


def opened(project: Project) -> AbstractContextManager[Bundle]:
    return open_bundle(machine_of(project), last_bundle(project.root / "build/ha"))


def bundled_blobs(project: Project, *words: str) -> list[str]:
    project.doit("update", *words)
    with opened(project) as bundle:
        return sorted(re.sub(r"^layers/(.*)-\w+\.img", r"\1", part.name) for part in bundle.carried[1:])


def test_a_small_change_is_a_small_update(rebaking: Project) -> None:
    """Each change is a bundle of less than 2 MB, even the first one. `doit diff` names what restarts."""
    file = rebaking.clusters / "ha.yaml"
    objects = rebaking.clusters / "objects.yaml"
    objects.write_text("{apiVersion: v1, kind: ConfigMap, metadata: {name: shop, namespace: default}, data: {a: b}}\n")
    worker = '  - {name: worker-4, role: worker, address: 192.168.10.24, mac: "52:54:00:00:10:18"}\n'
    images = sorted((rebaking.root / "build/ha/payloads").glob("*.json"))
    built = [image.stat().st_mtime_ns for image in images]
    for old, new, expected in (
        ("nodes:\n", "kubelet: {maxPods: 90}\nnodes:\n", {"restarts kubelet"}),
        ("nodes:\n", f"extraObjects: [objects.yaml]\nnodes:\n{worker}", {"restarts nothing"}),
    ):
        file.write_text(file.read_text().replace(old, new))
        output = rebaking.doit("diff").stdout
        assert set(re.findall("restarts .*", output)) == expected and "payload: new" not in output, output
        assert ("+ object ConfigMap default/shop\n" in output) == ("extraObjects" in new)
        assert bundled_blobs(rebaking) == []
        assert last_bundle(rebaking.root / "build/ha").stat().st_size < 2e6
    assert [image.stat().st_mtime_ns for image in images] == built, "no payload was packed again"


def test_an_update_writes_only_the_isos_of_new_machines_and_lists_no_stale_file(rebaking: Project) -> None:
    host = BuildHost(rebaking, "ha")
    before = host.times()
    worker = '  - {name: worker-4, role: worker, address: 192.168.10.24, mac: "52:54:00:00:10:18"}\n'
    host.file.write_text(host.file.read_text().replace("nodes:\n", f"kubelet: {{maxPods: 90}}\nnodes:\n{worker}"))
    assert "New ISOs since generation 1: worker-4." in host.doit("update")
    assert changed(before, host.times()) == artifacts_of("worker-4")
    assert set(re.findall("(?:seeds|nodes)/.*", (host.build / "SHA256SUMS").read_text())) == artifacts_of("worker-4")
    assert [machine["name"] for machine in host.json("info")[1]["machines"] if machine["seed"]] == ["worker-4"]
    assert "from an earlier build" in host.doit("info", "worker-1")
    assert "generation 1, but" in host.doit("verify", "build/ha/seeds/worker-1.iso")
    assert host.doit("diff") == "No machine changes.\n"
    host.doit("node:worker-1")
    with opened(rebaking) as bundle, (host.build / "nodes/worker-1.tar").open("rb") as tarball:
        target = bundle.manifest.machines["worker-1"]
        assert target.node_files.encode() in read_manifest(tarball), "a later ISO has the files of the bundle"


def test_an_update_has_only_the_blobs_that_the_machines_lack(rebaking: Project) -> None:
    file = rebaking.root / "overlays/load-balancer/etc/motd"  # a layer that control planes do not have
    file.write_text("new\n")
    assert "restarts api-balancer, containerd, " in rebaking.doit("diff").stdout, "no unit names this file"
    assert bundled_blobs(rebaking) == ["role"]
    rebaking.doit("rekey", "control-1")
    assert bundled_blobs(rebaking) == ["role"], "the first bundle may never have left the build host"
    signed = history_file.read(rebaking.clusters / "ha.history")
    assert signed
    second = signed.history.records[1].generation
    receipt = Receipt("ha", signed.cluster_id, datetime.now(UTC), second, is_finished=True, base=second)
    write_atomic(rebaking.root / "stick/ha-receipt.json", receipt.to_json())
    assert bundled_blobs(rebaking, "receipts=stick") == []
    everything = bundled_blobs(rebaking, "include=all")
    assert set(OS_FILES) < set(everything) and list(map(everything.count, ("debian", "agent", "kubelet"))) == [2, 1, 1]


def test_kernel_arguments_need_a_reboot_but_no_image(rebaking: Project) -> None:
    edit(rebaking.clusters / "ha.yaml", "operatingSystem: {kernelArgs: [nosmt]}")
    output = rebaking.doit("diff", "os=locked").stdout
    assert "+ /etc/nodebake/kernel-args" in output and "reboot: yes" in output and "drain: no" not in output
    assert bundled_blobs(rebaking) == []
    with opened(rebaking) as bundle:
        assert bundle.manifest.machines["worker-1"].kernel_args == "nosmt"


def test_an_update_has_the_operating_system_once_after_each_change(rebaking: Project) -> None:
    def manifest() -> UpdateRound:
        with opened(rebaking) as bundle:
            for part in bundle.manifest.included:
                bundle.check(part)
            return bundle.manifest

    file = rebaking.clusters / "ha.yaml"
    edit(file, "operatingSystem: {extraPackages: [tree]}")
    output = rebaking.doit("diff").stdout
    assert "+ operating system: package tree" in output and "reboot: yes" in output and "drain: no" not in output
    assert bundled_blobs(rebaking) == OS_FILES
    rebaking.share_choices("ha")
    first = manifest()
    digests = {Path(part.name).name: part.digest for part in first.operating_systems["amd64"].parts}
    assert digests["os.img"].encode() in (rebaking.root / "build/ha/seeds/worker-1.iso").read_bytes()
    assert rebaking.doit("diff", "os=locked").stdout == "No machine changes.\n"
    rebaking.doit("rekey", "control-1")
    assert bundled_blobs(rebaking, "since=2") == []
    assert set(digests.values()) <= manifest().digests, "control planes keep the files for late machines"


@pytest.mark.built
def test_an_update_without_a_mirror_says_how_to_do_without(tmp_path: Path) -> None:
    project = copy_project(tmp_path)
    file = project.clusters / "ha.yaml"
    edit(file, "downloads: {debianMirror: http://localhost:9/debian, debianVersions: current}")
    done = subprocess.run([*project.command(), "os", "update"], cwd=project.root, capture_output=True, text=True)
    output = done.stdout + done.stderr
    assert done.returncode and "cannot get Debian's updates" in output and "use os=locked" in output, output


def test_an_update_has_the_rounds_that_its_base_lacks(rebaking: Project) -> None:
    def rounds(*words: str) -> list[int]:
        rebaking.doit("update", *words)
        with opened(rebaking) as bundle:
            manifests = bundle.rounds().values()
        assert all(before.generation.number < after.generation.number for before, after in pairwise(manifests))
        return [manifest.keys.number for manifest in manifests]

    kubeconfig = rebaking.root / "build/ha/admin.conf"
    before = kubeconfig.read_bytes()
    rebaking.doit("rekey", "ca")
    assert rounds() == rounds() == [1, 2, 3]
    assert kubeconfig.read_bytes() != before
    for_rotation = kubeconfig.with_suffix(".rotation.conf")
    for_rotation.unlink()
    assert for_rotation.name in rebaking.doit("update").stdout
    assert for_rotation.stat().st_mode & 0o777 == 0o600
    assert for_rotation.name not in kubeconfig.with_name("SHA256SUMS").read_text()
    rebaking.doit("admin", "round=0")
    assert kubeconfig.read_bytes() == before
    rebaking.doit("rekey", "encryption")
    assert rounds("since=5") == [4, 5, 6]
    assert rounds("include=all") == [1, 2, 3, 4, 5, 6]
