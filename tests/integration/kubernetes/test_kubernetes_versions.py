"""Run the configuration of the other minor versions of Kubernetes with real programs. Only the newest is compiled.

The programs of 1.34 stand for 1.35: they too lack policy files, and have mutating policies as a beta API. The pinned
API server stands for 1.36, which it emulates.
"""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from nodebake.agent.controller.nodes import quotas
from nodebake.agent.kube.client import MERGE, ApiError
from nodebake.agent.kube.resources import CONFIG_MAPS
from nodebake.builder.checks import dry_runs
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.resources import resource
from nodebake.builder.sources.binaries import obtain
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.components import load_components
from nodebake.builder.util.progress import Lines
from nodebake.builder.util.statefile import StateFile
from nodebake.protocol.types import Json
from nodebake.protocol.updates.rollout import PROBE_LABEL
from tests.lab.kubernetes.kubernetes_versions import NEWEST
from tests.support import samples
from tests.support.cache import TEST_CACHE
from tests.support.kubernetes.plane import Stand, begun, eventually, is_ready
from tests.support.kubernetes.tolerations import wait_for_fast_failover
from tests.support.machines.layout import on_loopback
from tests.support.needs import unavailable
from tests.support.upstream import KUBERNETES_1_34

SYSTEM = "/api/v1/namespaces/kube-system"
DRY_RUNS: tuple[type[dry_runs.DryRun], ...] = (
    dry_runs.ApiServer,
    dry_runs.ControllerManager,
    dry_runs.Scheduler,
    dry_runs.Kubelet,
    dry_runs.KubeProxy,
)


def cluster_at(version: str) -> Cluster:
    return on_loopback(replace(samples.single(), kubernetes_version=version))


@pytest.fixture
def older(binaries: Path, tmp_path: Path) -> Path:
    """A folder with the programs of Kubernetes 1.34, and with the pinned programs of all other components."""
    if not KUBERNETES_1_34.is_dir():
        unavailable(f"{KUBERNETES_1_34} not found: install conda-forge's package kubernetes-server=1.34 there")
    folder = tmp_path / "programs"
    folder.mkdir()
    programs = {path.name: path for path in (*binaries.iterdir(), *KUBERNETES_1_34.iterdir())}
    for name, path in programs.items():
        (folder / name).symlink_to(path)
    return folder


@pytest.fixture
def newest(binaries: Path, module_path: Path) -> Path:
    """A folder with the programs of the newest Kubernetes, and with the pinned programs of all other components."""
    host = BuildHost(build=TEST_CACHE, progress=Lines(), choices=StateFile(module_path / "lock"), source="modules")
    kubernetes = load_components()["kubernetes"].at(NEWEST)
    for file in obtain(kubernetes, "amd64", host):
        shutil.copyfile(file.path, module_path / file.name).chmod(0o755)
    for path in binaries.iterdir():
        if path.name not in kubernetes.files:
            (module_path / path.name).symlink_to(path)
    return module_path


def refusal(stand: Stand, collection: str, item: Json) -> str:
    try:
        stand.admin.call("POST", collection, item, query={"dryRun": "All"})
    except ApiError as error:
        return str(error)
    return ""


def check_objects_and_policies(stand: Stand) -> None:
    forged = resource("v1", "ConfigMap", "nodebake-forged")
    large = resource("coordination.k8s.io/v1", "Lease", "large")
    large["metadata"]["annotations"] = {"filler": "x" * 20000}
    leases = "/apis/coordination.k8s.io/v1/namespaces/default/leases"
    with stand.daemon(stand.artifact(1)):
        stand.applied(1)
    eventually(
        lambda: "only control planes may write" in refusal(stand, CONFIG_MAPS, forged), "ConfigMaps are protected"
    )
    eventually(lambda: "the limit for its kind" in refusal(stand, leases, large), "sizes are limited")
    eventually(lambda: node_of_probe(stand) == "control-1", "a mutating policy binds the probe pod")
    wait_for_fast_failover(stand.admin)


def node_of_probe(stand: Stand) -> str | None:
    field = {"key": "metadata.name", "operator": "In", "values": ["control-1"]}
    required = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [{"matchFields": [field]}]}}
    spec = {
        "serviceAccountName": "coredns",
        "affinity": {"nodeAffinity": required},
        "containers": [{"name": "probe", "image": "any"}],
    }
    pod = resource("v1", "Pod", "probe", labels={PROBE_LABEL: "true"}, spec=spec)
    node: str | None = stand.admin.call("POST", f"{SYSTEM}/pods", pod, query={"dryRun": "All"})["spec"].get("nodeName")
    return node


def check_unblocking(stand: Stand) -> None:
    """Check that a machine below its quota is unblocked, although the API server has no PodCertificateRequests."""
    assert stand.found(quotas.POD_REQUESTS) is None
    path = f"/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies/{quotas.REQUEST_QUOTA.policy}"
    blocked = {"name": "blocked", "expression": '["system:node:earlier"]'}
    stand.admin.call("PATCH", path, {"spec": {"variables": [blocked]}}, kind=MERGE)
    with stand.daemon(stand.artifact(1)) as controller:
        controller.until("system:node:earlier is below the limit again", 30)


def test_the_objects_and_policies_of_1_35_work_without_policy_files(older: Path, tmp_path: Path) -> None:
    with begun(tmp_path, older, cluster_at("v1.35.12")) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin), "ready")
        assert stand.admin.call("GET", "/version")["minor"].startswith("34")
        check_objects_and_policies(stand)
        check_unblocking(stand)


def test_the_objects_and_policies_of_1_36_work(binaries: Path, tmp_path: Path) -> None:
    with begun(tmp_path, binaries, cluster_at("v1.36.8"), "--emulated-version=1.36") as (stand, server):
        server.until_true(lambda: is_ready(stand.admin), "ready")
        check_objects_and_policies(stand)
        check_unblocking(stand)


def test_an_api_server_with_policy_files_cannot_emulate_1_35(binaries: Path, tmp_path: Path) -> None:
    """This is why versions.version_to_emulate() returns nothing for an update from 1.35."""
    server = dry_runs.ApiServer(cluster_at("v1.36.8"), binaries / "kube-apiserver", tmp_path)
    assert "ManifestBasedAdmissionControlConfig" in ", ".join(server.objections({"emulated-version": "1.35"}))


@pytest.mark.parametrize("kind", DRY_RUNS)
def test_older_programs_accept_the_configuration_and_find_mistakes(
    older: Path, tmp_path: Path, kind: type[dry_runs.DryRun]
) -> None:
    run = kind(cluster_at("v1.35.12"), older / kind.name, tmp_path)
    assert run.objections({}) == []
    assert "misspelled" in ", ".join(run.objections({"misspelled": "1"}))


@pytest.mark.gate
def test_the_newest_programs_accept_the_configuration_objects_and_policies(newest: Path, tmp_path: Path) -> None:
    cluster = cluster_at(NEWEST)
    for kind in DRY_RUNS:
        (tmp_path / kind.name).mkdir()
        run = kind(cluster, newest / kind.name, tmp_path / kind.name)
        assert run.objections({}) == []
        assert "misspelled" in ", ".join(run.objections({"misspelled": "1"}))
        if kind not in (dry_runs.Kubelet, dry_runs.KubeProxy):
            assert run.objections({"emulated-version": "1.37"}) == []
    with begun(tmp_path, newest, cluster) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin), "ready")
        version = stand.admin.call("GET", "/version")
        assert (version["gitVersion"], version["minor"]) == (NEWEST, "38")
        check_objects_and_policies(stand)
