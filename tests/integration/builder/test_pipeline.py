"""A pipeline's runner has only a clone of the operator's repository, the key, and a download cache."""

import json
import re
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.conftest import copy_project
from tests.support.builder.cluster_files import merged
from tests.support.builder.doit_runs import BuildHost, add_cluster, edited, last_bundle, sha256, tasks_in
from tests.support.security import stores

pytestmark = pytest.mark.built
SITE = """\
apiVersion: nodebake/v1
name: site
media: {type: thin}
machineNetwork: {subnet: 192.168.10.0/24, interface: eno1}
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11}
  - {name: worker-1, role: worker, address: 192.168.10.21}
"""


def git(folder: Path, *words: str) -> str:
    command = ["git", "-C", str(folder), "-c", "user.name=a", "-c", "user.email=a@example.invalid", *words]
    return subprocess.run(command, check=True, capture_output=True, text=True, umask=0o002).stdout


@dataclass(frozen=True)
class Operator:
    """A build host whose folder of cluster files is a git repository, and the argument that opens its store."""

    host: BuildHost
    key: str


@pytest.fixture(scope="module")
def operator(warm_cache: None, module_path: Path) -> Operator:
    """The operator has built the cluster and an update, and has committed everything. Only `key` has the site key."""
    host = add_cluster(copy_project(module_path / "project"), "site", SITE)
    output = host.doit()
    generated = stores.key_of(host.store)
    assert f"The key of the secret store is {generated}\nIt is the one thing to save" in output
    host.doit("update")
    key = f"key={shutil.move(generated, module_path / 'saved')}"
    for words in (["init"], ["add", "--all"], ["commit", "--message=site"]):
        git(host.project.clusters, *words)
    return Operator(host, key)


@pytest.fixture
def runner(operator: Operator, tmp_path: Path) -> BuildHost:
    """A build host with a new clone of the operator's repository, and an empty build folder."""
    project = copy_project(tmp_path / "runner")
    shutil.rmtree(project.clusters)
    git(tmp_path, "clone", str(operator.host.project.clusters), str(project.clusters))
    return BuildHost(project, "site")


def test_a_clone_builds_the_same_bytes_and_follows_its_lock_file(operator: Operator, runner: BuildHost) -> None:
    runner.doit(operator.key)
    runner.doit("update", operator.key)
    assert runner.digests() == operator.host.digests()
    for name in ("admin.conf", "trust.tar.gz", "boot-amd64/boot.iso"):
        assert sha256(runner.build / name) == sha256(operator.host.build / name)
    assert git(runner.project.clusters, "status", "--porcelain") == ""
    assert tasks_in(runner.doit("binaries", operator.key)) == set()
    runner.project.lock("site").remember("images", "pause arm64", "modules")
    assert tasks_in(runner.doit("binaries", operator.key)) == {"binaries:amd64"}


def test_the_next_update_is_built_after_git_clean(operator: Operator, runner: BuildHost, tmp_path: Path) -> None:
    data_home = str(tmp_path / "data")
    [path] = re.findall(r"ERROR: (\S+): cannot decrypt", runner.doit("update", fails=True, XDG_DATA_HOME=data_home))
    Path(path).parent.mkdir(parents=True)
    shutil.copy(operator.key.removeprefix("key="), path)
    runner.doit("admin", XDG_DATA_HOME=data_home)
    assert git(runner.project.clusters, "status", "--porcelain") == ""
    git(runner.project.clusters, "clean", "-fdx")
    runner.file.write_text(merged(SITE, "kubelet: {maxPods: 90}"))
    output = runner.doit("update", XDG_DATA_HOME=data_home)
    assert "site-update-2.tar" in output and "to save" not in output


def test_diff_works_in_a_clone_without_a_cache(operator: Operator, runner: BuildHost) -> None:
    (runner.project.root / "build/downloads").unlink()
    (runner.project.root / "build/downloads").mkdir()
    assert runner.doit("diff", "os=locked", operator.key) == "No machine changes.\n"
    runner.file.write_text(merged(SITE, "kubelet: {maxPods: 90}"))
    output = runner.doit("diff", operator.key)
    assert "  ~ /etc/kubernetes/kubelet.yaml\n" in output and "restarts kubelet" in output
    with edited(operator.host.file, lambda text: merged(text, "kubelet: {maxPods: 90}")):
        assert operator.host.doit("diff", operator.key) == output
    assert git(runner.project.clusters, "status", "--porcelain") == " M site.yaml\n"


@pytest.mark.gate
def test_a_revert_neither_forks_nor_overwrites_the_shipped_bundle(operator: Operator, runner: BuildHost) -> None:
    runner.file.write_text(merged(SITE, "kubelet: {maxPods: 90}"))
    runner.doit("update", operator.key)
    shipped = last_bundle(runner.build).read_bytes()
    git(runner.project.clusters, "commit", "--all", "--message=update")
    git(runner.project.clusters, "revert", "--no-edit", "HEAD")
    restore, discard = re.findall("`(.*?)`", runner.doit("update", operator.key, fails=True))

    subprocess.run(["sh", "-c", restore], cwd=runner.project.root, check=True)
    assert "update-3.tar" in runner.doit("update", operator.key)

    git(runner.project.clusters, "stash")
    assert "update-2.tar" in runner.doit("update", discard, operator.key)
    assert shipped in [file.read_bytes() for file in runner.build.glob("replaced/*.tar")]
    runner.doit(operator.key)


def test_diff_has_json_and_exit_codes(operator: Operator, runner: BuildHost) -> None:
    code, document = runner.json("diff", "--exit-code", operator.key)
    assert (code, document["changed"]) == (0, False)
    runner.file.write_text(merged(SITE.replace("worker-1", "worker-2"), "kubelet: {maxPods: 90}"))
    code, document = runner.json("diff", "--exit-code", operator.key)
    groups = {group["status"]: group for group in document["groups"]}
    assert (code, document["changed"], document["errors"]) == (1, True, [])
    assert (groups["new"]["machines"], groups["removed"]["machines"]) == (["worker-2"], ["worker-1"])
    assert "/etc/kubernetes/kubelet.yaml" in groups["changed"]["modified"]
    assert "/etc/kubernetes/authorization.yaml" in groups["changed"]["added"]
    assert "kubelet.service" in groups["changed"]["restarts"] and groups["changed"]["versions"] == {}
    runner.file.write_text(f"{SITE}networking: {{dnsDomain: other.local}}\n")
    code, document = runner.json("diff", "--exit-code", operator.key)
    assert (code, document["changed"]) == (3, True) and "dnsDomain" in document["errors"][0]["problem"]


def test_info_has_json(operator: Operator) -> None:
    code, document = operator.host.json("info", operator.key)
    control_plane, _ = document["machines"]
    assert (code, document["generation"]["number"]) == (0, 1)
    assert document["id"] == operator.host.file.with_suffix(".id").read_text().strip()
    assert control_plane["seed"] == "build/site/seeds/control-1.iso"
    assert control_plane["certificates"]["kube-apiserver"] > control_plane["install_by"]
    assert "kubernetes" in {component["name"] for component in document["components"]}


def test_validate_works_in_a_clone_without_key_cache_and_network(runner: BuildHost) -> None:
    (runner.project.root / "build/downloads").unlink()
    (runner.project.root / "build/downloads").mkdir()
    runner.file.write_text(f"{SITE}networking: {{dnsDomain: other.local}}\n")
    command = ["unshare", "-rn", *runner.project.command("validate", f"cluster={runner.file}")]
    if subprocess.run(["unshare", "-rn", "true"], capture_output=True).returncode:
        pytest.skip("this build host does not allow network namespaces")
    done = subprocess.run(command, cwd=runner.project.root, capture_output=True, text=True)
    assert done.returncode == 3 and "cannot change networking.dnsDomain" in done.stderr
    rows = {" ".join(line.split()) for line in done.stdout.splitlines()}
    assert {"passed objects", "failed changes of a running cluster"} <= rows


def test_diff_remembers_the_machines_that_a_build_has_left_out(operator: Operator, tmp_path: Path) -> None:
    host = BuildHost(operator.host.project.clone(tmp_path / "copy"), "site")
    host.file.write_text(merged(SITE, "kubelet: {maxPods: 90}"))
    host.doit("node:worker-1", operator.key)
    output = host.doit("diff", "os=locked", operator.key)
    assert output.startswith("control-1:\n") and output.endswith("Unchanged: worker-1\n")


def test_a_clone_without_the_store_creates_no_cluster(runner: BuildHost) -> None:
    shutil.rmtree(runner.store)
    for words in ([], ["info"], ["diff"]):
        assert "site.id says that the cluster exists" in runner.doit(*words, fails=True)
    assert not runner.store.exists()


def test_the_lock_file_has_the_pins_and_no_path_of_the_build_host(operator: Operator) -> None:
    project = operator.host.project
    text = project.lock("site").path.read_text()
    assert json.loads(text).keys() >= {"components", "images", "os", "packages", "runtime"}
    assert str(project.root) not in text and "downloads" not in text


def test_validate_checks_settings_with_the_cached_programs_or_names_them(runner: BuildHost) -> None:
    runner.file.write_text(merged(SITE, "kubernetes: {apiServer: {extraArgs: {service-node-port-rnage: 30000-32000}}}"))
    code, document = runner.json("validate")
    [error] = document["errors"]
    assert (code, error["line"]) == (3, 8) and "Did you mean service-node-port-range?" in error["remedy"]
    (runner.project.root / "build/downloads").unlink()
    (runner.project.root / "build/downloads").mkdir()
    assert "skipped  settings (not in the cache: kube-apiserver)\n" in runner.doit("validate")
