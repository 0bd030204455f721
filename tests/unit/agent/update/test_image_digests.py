"""Test that an update or a rollback finds tags with new content, and replaces the pods that run other content."""

import hashlib
import json
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.update.command import image_plan
from nodebake.agent.update.coordinator import image_digests, transitions
from nodebake.protocol import paths
from nodebake.protocol.images.image_catalog import BakedBlob, Catalog
from nodebake.protocol.types import Json
from nodebake.protocol.updates.rollout import Phase, Rollout, Trigger
from tests.support.updates.coordinator import Cluster
from tests.support.updates.follower import ROLLBACK, UPDATE
from tests.support.updates.generations import REKEYED
from tests.support.updates.plans import Site

TAG = "docker.io/library/app:1"
OLD = "0" * 64
NEW = "1" * 64


def pod(name: str, image_id: str, kind: str = "StatefulSet", image: str = "app:1") -> Json:
    owner = {"kind": kind, "name": name, "controller": True}
    metadata = {"namespace": "shop", "name": f"{name}-0", "ownerReferences": [owner]}
    status = {"containerStatuses": [{"name": "main", "imageID": image_id}]}
    return {"metadata": metadata, "spec": {"containers": [{"name": "main", "image": image}]}, "status": status}


def mounting_pod(name: str, created: str = "1970-01-01T00:01:00Z", reference: str = "app:1") -> Json:
    """Return a pod that runs another image, and mounts this one."""
    result = pod(name, f"sha256:{OLD}", image="server:1")
    result["metadata"]["creationTimestamp"] = created
    result["spec"]["volumes"] = [{"name": "tmp", "emptyDir": {}}, {"name": "model", "image": {"reference": reference}}]
    return result


def bake(system: System, folder: str, config: str, pools: Sequence[str] = ()) -> str:
    """Write a catalog whose tag has an index for two architectures, and return the digest of the index."""
    blobs = {}

    def add(document: Json) -> str:
        content = json.dumps(document).encode()
        digest = hashlib.sha256(content).hexdigest()
        write_atomic(system.path(f"{paths.BLOBS}/{digest}"), content)
        blobs[digest] = BakedBlob(digest, len(content), pools)
        return digest

    manifest = add({"config": {"digest": f"sha256:{config}"}})
    index = add({"manifests": [{"digest": f"sha256:{manifest}"}, {"digest": f"sha256:{'f' * 64}"}]})
    write_atomic(system.path(f"{folder}/images.json"), Catalog(names={TAG: index}, blobs=blobs).encode())
    return index


def test_the_plan_names_the_tag_and_the_workloads_with_other_content(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    system = System(tmp_path)
    api = Mock()
    monkeypatch.setattr("nodebake.agent.kube.masters.connect", lambda _: nullcontext(api))
    monkeypatch.setattr(
        "nodebake.agent.install.store.generation_store.prepared", lambda _: Mock(payload=Mock(layers=[""]))
    )
    monkeypatch.setattr(image_plan, "mount_point", lambda _: "/staged")
    bake(system, paths.CURRENT_PAYLOAD, OLD)
    bake(system, "/staged", OLD)
    assert image_plan.create(system, Phase.READY, None) == image_plan.ImagePlan({}, []) and not api.items.called

    index = bake(system, "/staged", NEW)
    api.items.return_value = [
        pod("db", f"sha256:{OLD}"),
        pod("report", f"sha256:{OLD}", "Job"),
        pod("imported", f"sha256:{NEW}"),
        pod("pulled", f"docker.io/library/app@sha256:{index}"),
        pod("pinned", f"sha256:{OLD}", image=f"app:1@sha256:{OLD}"),
        pod("pending", ""),
    ]
    plan = image_plan.create(system, Phase.READY, None)
    assert plan.lines == [
        f"new content under the same tag: {TAG}",
        f"keeps its old content until you replace it: Job shop/report ({TAG})",
        f"pods are replaced: StatefulSet shop/db ({TAG})",
    ]
    assert plan.namespaces == {"shop"}

    bake(system, paths.CURRENT_PAYLOAD, NEW)  # the update has paused after this control plane
    paused = Rollout("", 2, 1.0, 10, 60, provisional_generation=2, images=plan.images)
    api.items.return_value = []
    assert image_plan.create(system, Phase.DONE, paused).images == plan.images
    assert image_plan.create(system, Phase.DONE, replace(paused, provisional_generation=0)).images == {}


@pytest.mark.parametrize("pools", [[], ["gpu"]])
def test_the_plan_names_the_workloads_that_mount_new_content(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pools: list[str]
) -> None:
    system = System(tmp_path)
    pods = [mounting_pod("llm"), mounting_pod("other", reference="app:2"), mounting_pod("pulling")]
    pods[2]["spec"]["volumes"][1]["image"]["pullPolicy"] = "Always"
    pods += [pod("runs", f"sha256:{OLD}"), pod("runs-pulling", f"sha256:{OLD}")]
    pods[4]["spec"]["containers"][0]["imagePullPolicy"] = "Always"
    api = Mock(items=Mock(return_value=pods))
    monkeypatch.setattr("nodebake.agent.kube.masters.connect", lambda _: nullcontext(api))
    monkeypatch.setattr(
        "nodebake.agent.install.store.generation_store.prepared", lambda _: Mock(payload=Mock(layers=[""]))
    )
    monkeypatch.setattr(image_plan, "mount_point", lambda _: "/staged")
    bake(system, paths.CURRENT_PAYLOAD, OLD, pools)
    bake(system, "/staged", NEW, pools)
    plan = image_plan.create(system, Phase.READY, None)
    warning = f"warning: nodes that have pulled {TAG} keep its old content, unless the pull policy is Always"
    outcome = "keeps its old content until you change the tag or the pull policy" if pools else "pods are replaced"
    assert plan.lines == [
        f"new content under the same tag: {TAG}",
        *([warning] if pools else []),
        f"{outcome}: StatefulSet shop/llm ({TAG})",
        f"pods are replaced: StatefulSet shop/pulling ({TAG})",
        f"{outcome}: StatefulSet shop/runs ({TAG})",
        f"pods are replaced: StatefulSet shop/runs-pulling ({TAG})",
    ]

    del pods[3:]
    bake(system, paths.CURRENT_PAYLOAD, NEW, pools)
    finished = Rollout("", 2, 1.0, 10, 60, images=plan.images)
    assert image_plan.create(system, Phase.READY, finished).lines == [], "the next update restarts nothing"


@pytest.mark.parametrize(
    ("created", "stamp", "methods"),
    [
        ("1970-01-01T00:01:39Z", "4", ["GET", "PATCH"]),
        ("1970-01-01T00:01:40Z", "4", []),  # Kubernetes rounds down
        ("1970-01-01T00:01:00Z", "5", []),  # a later wait of the same update, as after a pause
    ],
)
def test_a_workload_that_mounts_new_content_is_restarted_once(created: str, stamp: str, methods: list[str]) -> None:
    server = mounting_pod("llm", created)
    server["metadata"]["annotations"] = {"nodebake.local/restarted": stamp}
    api = Mock(items=Mock(return_value=[server]))
    spec: Json = {"replicas": 1, "template": {"metadata": {}}}
    api.call.return_value = {"kind": "StatefulSet", "metadata": {"generation": 2}, "spec": spec, "status": {}}
    assert not image_digests.replace_pods(api, {TAG: [NEW]}, 5, since=100.5)
    assert [call.args[0] for call in api.call.call_args_list] == methods


def test_the_command_prints_the_images_and_gives_them_to_the_rollout(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(image_plan, "create", lambda *_: image_plan.ImagePlan({TAG: [NEW]}, [TAG]))
    Site(cluster, monkeypatch).update(REKEYED)
    assert TAG in capsys.readouterr().out and cluster.rollout.images == {TAG: (NEW,)}


def test_a_daemon_set_is_restarted_for_the_image_of_an_init_container() -> None:
    agent = pod("agent", f"sha256:{OLD}", "DaemonSet", image="other:1")
    agent["spec"]["initContainers"] = [{"name": "setup", "image": "app:1"}]
    agent["status"]["initContainerStatuses"] = [{"name": "setup", "imageID": f"sha256:{OLD}"}]
    api = Mock(items=Mock(return_value=[agent]))
    spec: Json = {"template": {"metadata": {}}}
    api.call.return_value = {"kind": "DaemonSet", "metadata": {"generation": 2}, "spec": spec, "status": {}}
    assert not image_digests.replace_pods(api, {TAG: [NEW]}, 5, since=100)
    assert api.call.call_args.args[:2] == ("PATCH", "/apis/apps/v1/namespaces/shop/daemonsets/agent")


@pytest.mark.parametrize("is_rollback", [False, True])
def test_objects_wait_until_the_machines_have_the_images(is_rollback: bool) -> None:
    target = ROLLBACK.target if is_rollback else UPDATE
    assert target
    offer = Rollout("digest", 7, 1.0, 10, 60, target=target, is_rollback=is_rollback)
    assert transitions.start(offer, 0).deploys(target)
    rollout = transitions.start(replace(offer, images={TAG: [NEW]}), 0)
    assert not rollout.deploys(target) and not rollout.restores_objects
    assert transitions.move(rollout, Trigger.DONE, "").deploys(target)


@pytest.mark.parametrize("keeps_helm", [False, True])
def test_a_rollback_uninstalls_releases_before_the_machines_lose_helm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, keeps_helm: bool
) -> None:
    system = System(tmp_path)
    monkeypatch.setattr(
        "nodebake.agent.install.store.generation_store.prepared", lambda _: Mock(payload=Mock(layers=[""]))
    )
    monkeypatch.setattr(image_plan, "mount_point", lambda _: "/staged")
    write_atomic(system.path(f"{paths.CURRENT_PAYLOAD}/bin/helm"), "")
    if keeps_helm:
        write_atomic(system.path("/staged/bin/helm"), "")
    assert ROLLBACK.target
    offer = Rollout("digest", 7, 1.0, 10, 60, target=ROLLBACK.target, is_rollback=True, images={TAG: [NEW]})
    rollout = transitions.start(offer, 0, removes_helm=image_plan.removes_helm(system))
    assert rollout.restores_objects == rollout.deploys(ROLLBACK.target) == (not keeps_helm)


@pytest.mark.parametrize(("created", "is_evicted"), [("1970-01-01T00:01:00Z", True), ("1970-01-01T00:02:00Z", False)])
def test_a_pod_that_a_late_machine_has_started_is_evicted_once(created: str, is_evicted: bool) -> None:
    annotations = {"annotations": {"nodebake.local/restarted": "5"}}
    late = pod("db", f"sha256:{OLD}")
    late["metadata"] |= {"creationTimestamp": created, **annotations}
    status = {"observedGeneration": 1, "replicas": 1, "updatedReplicas": 1, "availableReplicas": 1}
    spec = {"replicas": 1, "template": {"metadata": annotations}}
    api = Mock(items=Mock(return_value=[late]))
    api.call.return_value = {"kind": "StatefulSet", "metadata": {"generation": 1}, "spec": spec, "status": status}
    warnings = image_digests.replace_pods(api, {TAG: [NEW]}, 5, since=100)
    assert [call.args[0] for call in api.call.call_args_list] == (["GET", "POST"] if is_evicted else ["GET"])
    assert bool(warnings) != is_evicted


@pytest.mark.parametrize(
    ("replicas", "is_gone", "is_reported"),
    [
        pytest.param(2, False, False, id="the new pod is ready, and the old pod is next"),
        pytest.param(1, True, False, id="the old pod has ended between two requests"),
        pytest.param(1, False, True, id="the old pod stays"),
    ],
)
def test_a_pod_that_is_being_replaced_causes_no_warning(replicas: int, is_gone: bool, is_reported: bool) -> None:
    old = pod("web", f"sha256:{OLD}", "Deployment")
    status = {"observedGeneration": 1, "replicas": replicas, "updatedReplicas": 1, "availableReplicas": replicas}
    spec = {"replicas": 1, "template": {"metadata": {"annotations": {"nodebake.local/restarted": "5"}}}}
    api = Mock(items=Mock(side_effect=[[old], [] if is_gone else [old]]))
    api.call.return_value = {"kind": "Deployment", "metadata": {"generation": 1}, "spec": spec, "status": status}
    assert bool(image_digests.replace_pods(api, {TAG: [NEW]}, 5, since=100)) == is_reported
