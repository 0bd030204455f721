"""The coordinator waits for workloads, with the real API server, kube-controller-manager and Helm.

There is no scheduler and no kubelet. The test binds the pods and writes their status.
"""

import json
import re
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.controller.charts import managed_releases, releases
from nodebake.agent.controller.objects import object_record
from nodebake.agent.host.system import System
from nodebake.agent.kube.client import MERGE, STRATEGIC_MERGE, ApiError
from nodebake.agent.kube.resources import NODES
from nodebake.agent.update.coordinator import newer_pods, readiness, transitions
from nodebake.agent.update.coordinator.main import Coordinator
from nodebake.agent.update.coordinator.rollout_configmap import RolloutConfigMap
from nodebake.agent.update.coordinator.scheduler import HelmProgress
from nodebake.builder.model.cluster import HelmChart, ManifestFile
from nodebake.builder.util.errors import Location
from nodebake.protocol.types import Json
from nodebake.protocol.updates.generation import Generation
from nodebake.protocol.updates.rollout import Rollout
from nodebake.protocol.updates.rotation import Keys
from nodebake.protocol.updates.target import Build, ClusterTarget
from tests.support import samples, upstream
from tests.support.applications import charts
from tests.support.kubernetes.plane import Stand, begun, eventually, is_ready
from tests.support.machines.layout import on_loopback

pytestmark = [pytest.mark.built, pytest.mark.gate]
APPS = "/apis/apps/v1/namespaces/default"
CONTROLLERS = "--controllers=-node-lifecycle-controller"  # the test decides when the Node is offline
FIRST, SECOND, THIRD = (Build(Generation(number, f"id-{number}"), "digest") for number in (1, 2, 3))
CRASHING = r"Deployment.apps default/shop \(pod shop-\S+: container main: CrashLoopBackOff\)"


def workload(kind: str, name: str, image: str = "good:1") -> Json:
    pod = {"terminationGracePeriodSeconds": 0, "containers": [{"name": "main", "image": image}]}
    template = {"metadata": {"labels": {"app": name}}, "spec": pod}
    spec = {"selector": {"matchLabels": {"app": name}}, "template": template}
    return {"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}


class Site:
    """A cluster whose machines have all been updated. Each step of a rollout has a new leader."""

    def __init__(self, stand: Stand, system: System, commit: Mock) -> None:
        self.stand = stand
        self.system = system
        self.commit = commit
        self.target = ClusterTarget.first(FIRST)
        self.config_map = RolloutConfigMap(system, stand.folder)
        self.is_node_up = True
        self.content = "a" * 64  # of all tags, on the Node

    @property
    def rollout(self) -> Rollout:
        rollout = self.config_map.read()
        assert rollout
        return rollout

    def confirm(self, build: Build) -> None:
        proposed = self.target.moved_to(build, 0)
        readiness.record_baseline(self.system, self.target, proposed)
        self.start(proposed)

    def start(self, target: ClusterTarget, images: dict[str, list[str]] | None = None) -> None:
        offer = Rollout("digest", 2, 1.0, 10, 600, leader="control-1", target=target, images=images or {})
        self.commit.reset_mock()
        self.config_map.read()
        self.config_map.write(transitions.start(replace(offer, is_rollback=target.is_rollback), 0))

    def set_image(self, path: str, image: str) -> None:
        patch = {"spec": {"template": {"spec": {"containers": [{"name": "main", "image": image}]}}}}
        self.stand.admin.call("PATCH", f"{APPS}/{path}", patch, kind=STRATEGIC_MERGE)

    def run_until(self, pattern: str) -> None:
        def step() -> bool:
            for pod in self.stand.admin.items("/api/v1/pods"):
                with suppress(ApiError):  # a controller has deleted the pod
                    self._run_pod(pod)
            Coordinator(self.system, "control-1", Mock(poll=Mock(return_value={}))).reconcile()
            rollout = self.rollout
            self.target = rollout.target or self.target
            print(rollout.message)
            has_matched = bool(re.search(pattern, rollout.message))
            assert has_matched or rollout.is_active
            return has_matched

        eventually(step, pattern)

    def pass_deadline(self) -> None:
        self.config_map.write(replace(self.rollout, waited=601, most_completed={"workloads": 100}))
        self.run_until("^paused")

    def _run_pod(self, pod: Json) -> None:
        metadata = pod["metadata"]
        path = f"/api/v1/namespaces/{metadata['namespace']}/pods/{metadata['name']}"
        if "nodeName" not in pod["spec"]:
            binding = {"metadata": {"name": metadata["name"]}, "target": {"name": "worker"}}
            self.stand.admin.call("POST", f"{path}/binding", binding)
        [container] = pod["spec"]["containers"]
        is_broken = container["image"].startswith("broken")
        status: Json = {
            "phase": "Succeeded" if pod["spec"]["restartPolicy"] == "Never" else "Running",
            "conditions": [{"type": "Ready", "status": str(self.is_node_up and not is_broken)}],
        }
        age = timedelta(seconds=5 if container["image"].startswith("flapping") else 60)
        started = f"{datetime.now(UTC) - age:%FT%TZ}"
        status["conditions"][0]["lastTransitionTime"] = started
        state = {"waiting": {"reason": "CrashLoopBackOff"}} if is_broken else {"running": {"startedAt": started}}
        [known] = pod["status"].get("containerStatuses") or [{"imageID": f"sha256:{self.content}"}]
        if status["phase"] == "Running":
            status["containerStatuses"] = [{"name": container["name"], "state": state, "imageID": known["imageID"]}]
        self.stand.admin.call("PATCH", f"{path}/status", {"status": status}, kind=MERGE)


def install(stand: Stand) -> None:
    """Let the controller install manifests and two charts, of which one opts out."""

    def chart(name: str, *templates: str) -> HelmChart:
        archive = charts.package(stand.folder / f"{name}.tgz", json.dumps(workload("Deployment", name)), *templates)
        return HelmChart(name, "default", archive.name, Location(archive), file=archive)

    manifest = stand.folder / "objects.yaml"
    objects = [workload("Deployment", "legacy", "broken:1"), workload("DaemonSet", "agent")]
    manifest.write_text("\n---\n".join(map(json.dumps, objects)))
    shop = chart("shop", json.dumps(workload("StatefulSet", "db")), charts.job("migrate", "good:1"))
    vault = chart("vault")
    cluster = replace(stand.cluster, has_helm=True, extra_objects=(ManifestFile(manifest, "default"),))
    awaited = stand.artifact(1, replace(cluster, helm_charts=(shop, vault)))
    artifact = stand.artifact(1, replace(cluster, helm_charts=(shop, replace(vault, is_awaited=False))))
    digests = releases.digests((awaited / "inventory.json").read_bytes())  # opting out upgrades no release
    with stand.daemon(artifact, f"--helm={upstream.helm()}") as controller:
        controller.until_true(
            lambda: not managed_releases.get(stand.admin).differing(digests), "both releases are installed"
        )


@pytest.fixture
def site(binaries: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    with begun(tmp_path, binaries, on_loopback(samples.single())) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin), "ready")
        system = System(tmp_path / "leader")
        install(stand)
        stand.register("worker", ready=True)
        stand.admin.call("PATCH", f"{NODES}/worker", {"spec": {"taints": None}}, kind=MERGE)
        commit = Mock(unapplied_objects=Mock(return_value=""), helm_progress=Mock(return_value=HelmProgress()))
        for step in (commit.revoke, commit.finish_keys, commit.run):
            step.return_value = iter(())
        package = "nodebake.agent.update.coordinator"
        monkeypatch.setattr(f"{package}.main.commit", commit)
        monkeypatch.setattr(f"{package}.main.verify_manifest", Mock(return_value=Mock(roles={}, keys=Keys())))
        monkeypatch.setattr(f"{package}.rollout_configmap.Api", Mock(return_value=stand.control_plane))
        monkeypatch.setattr("nodebake.agent.kube.masters.connect", lambda _: nullcontext(stand.control_plane))
        options = ("--secure-port=0", "--leader-elect=false", CONTROLLERS)
        with stand.machine.running("kube-controller-manager.service", *options):
            yield Site(stand, system, commit)


def test_a_crash_loop_does_not_finish_and_does_not_become_the_baseline(site: Site) -> None:
    """The pod passes its readiness probe, but never for long."""
    site.start(site.target)
    site.run_until(r"are ready: Deployment.apps default/legacy \([^()]*\)$")
    site.confirm(SECOND)
    site.set_image("deployments/shop", "flapping:2")
    site.run_until(r"are ready: Deployment.apps default/shop \(pod \S+ ready for less than 30 s\)$")
    site.set_image("deployments/shop", "good:2")
    site.run_until("^finished")
    assert not readiness.unstable(site.system, site.target)

    site.set_image("deployments/shop", "broken:2")
    eventually(lambda: bool(readiness.unstable(site.system, site.target)), "the next plan sees the crash")
    held = site.target.moved_to(THIRD, 0, is_stable=False)
    readiness.record_baseline(site.system, site.target, held)
    site.start(held)
    site.run_until(f"are ready: {CRASHING}$")


def test_no_pod_of_the_withdrawn_update_is_left_for_the_returned_data(site: Site) -> None:
    """No earlier pod becomes ready while its database is held, so each rolling update would keep the newer pods."""
    api = site.stand.admin

    def images() -> set[tuple[str, str]]:
        pods = api.items("/api/v1/namespaces/default/pods", labelSelector="app in (shop,db,agent,legacy,own)")
        return {(pod["metadata"]["labels"]["app"], pod["spec"]["containers"][0]["image"]) for pod in pods}

    paths = ("deployments/shop", "statefulsets/db", "daemonsets/agent", "deployments/own")
    api.call("POST", f"{APPS}/deployments", workload("Deployment", "own", "good:2"))
    api.call("PATCH", f"{APPS}/statefulsets/db", {"spec": {"replicas": 2}}, kind=MERGE)
    for path in (*paths, "deployments/legacy"):
        site.set_image(path, "good:2")
    site.start(site.target)
    site.run_until("^finished")
    for path in paths:
        site.set_image(path, "good:1")
    added = "Deployment.apps default/legacy"
    object_record.modify(site.stand.control_plane, lambda record: replace(record, removed=[added]))
    approved = {added: object_record.get(api).entries[added].uid}

    eventually(lambda: not newer_pods.end(api, "default", approved, ()), "the newer pods have ended")

    assert {name for name, image in images() if image == "good:2"} == {"own"}
    eventually(lambda: {("shop", "good:1"), ("db", "good:1"), ("agent", "good:1")} <= images(), "earlier pods wait")


def test_pods_run_the_targets_digest_after_an_update_and_a_rollback(site: Site) -> None:
    def contents() -> set[str]:
        pods = site.stand.admin.items("/api/v1/namespaces/default/pods", labelSelector="app in (shop,db,agent)")
        return {status["imageID"] for pod in pods for status in pod["status"].get("containerStatuses", ())}

    site.start(site.target)
    site.run_until(r"are ready: Deployment.apps default/legacy \([^()]*\)$")
    for build, content in ((SECOND, "b" * 64), (FIRST, "a" * 64)):
        site.content = content
        proposed = site.target.moved_to(build, 0)
        readiness.record_baseline(site.system, site.target, proposed)
        site.start(proposed, {"docker.io/library/good:1": [content[:16]]})
        site.run_until("^finished")
        assert contents() == {f"sha256:{content}"} and "other content" not in site.rollout.message


def test_an_update_finishes_only_when_its_workloads_are_ready(site: Site) -> None:
    site.start(site.target)  # without a baseline
    site.run_until(r"are ready: Deployment.apps default/legacy \([^()]*\)$")

    site.confirm(SECOND)
    for name in ("shop", "vault"):
        site.set_image(f"deployments/{name}", "broken:2")
    for path in ("statefulsets/db", "daemonsets/agent"):
        site.set_image(path, "good:2")
    copied = site.stand.admin.call("GET", f"{APPS}/deployments/shop")["metadata"]
    forged = workload("Deployment", "tenant", "broken:1")
    forged["metadata"] |= {"labels": copied["labels"], "annotations": copied["annotations"]}
    site.stand.admin.call("POST", f"{APPS}/deployments", forged)
    site.run_until(f"are ready: {CRASHING}$")
    site.pass_deadline()
    assert site.commit.revoke.called and site.commit.finish_keys.called and not site.commit.run.called

    for build in (SECOND, THIRD):  # no further plan turns the broken application into one that was already down
        site.confirm(build)
        site.run_until(f"are ready: {CRASHING}$")
    site.pass_deadline()
    site.config_map.write(transitions.resume(site.rollout, force=True))
    site.run_until(f"^finished; warning: not ready: {CRASHING}")
    site.confirm(THIRD)
    site.run_until(f"are ready: {CRASHING}$")

    assert site.target.rollback_build == FIRST
    site.confirm(FIRST)
    site.run_until(f"are ready: {CRASHING}$")
    site.set_image("deployments/shop", "good:1")
    site.run_until(r"^finished rolling back; warning: not ready: \S+ default/legacy \(already before the update\)$")

    site.confirm(THIRD)
    site.is_node_up = False
    site.stand.ready("worker", "False")  # the update has broken the pod network
    site.set_image("deployments/shop", "good:3")
    site.run_until("are ready: (?=.*coredns)(?=.*default/agent)(?=.*default/db)")
    site.stand.ready("worker", "Unknown")
    site.run_until(r"^finished; warning: .*\(pod db-0: the machine worker is offline\)")
