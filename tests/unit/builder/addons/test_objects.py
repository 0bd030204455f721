"""The objects of the add-ons. tests/lab/applications/test_addons.py runs them."""

from pathlib import Path

import pytest

from nodebake.agent.controller.apply.recorded_apply import ADDON_LABEL
from nodebake.builder import addons
from nodebake.builder.addons import ALL, needs_image
from nodebake.builder.addons.parts import as_default
from nodebake.builder.checks import closure
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.resources import resource
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.errors import BakeErrors
from tests.support import samples
from tests.support.builder import artifacts

CLUSTER = samples.with_addons()
DEFINITION = resource("apiextensions.k8s.io/v1", "CustomResourceDefinition", "ipaddresspools.metallb.io")


def objects(*others: Object, cluster: Cluster = CLUSTER, kinds: str = "") -> list[Object]:
    images = {name: name for name in artifacts.ADDON_IMAGES.split()}
    items = addons.objects(addons.Inputs(cluster, images, {"metallb": [DEFINITION]}, b"kubelets", b"proxy"), others)
    return [item for item in items if not kinds or item["kind"] in kinds.split()]


def test_a_cluster_without_addons_has_none_of_their_objects() -> None:
    assert objects(cluster=samples.ha()) == []


def test_addons_that_run_on_control_planes_have_privileged_namespaces() -> None:
    """The admission policies keep the pods of all other namespaces off tainted control planes."""
    labels = {item["metadata"]["name"]: item["metadata"]["labels"] for item in objects(kinds="Namespace")}
    for item in objects(kinds="DaemonSet Deployment"):
        keys = {toleration.get("key", "") for toleration in item["spec"]["template"]["spec"]["tolerations"]}
        if keys & {"", "node-role.kubernetes.io/control-plane"}:
            assert labels[item["metadata"]["namespace"]]["pod-security.kubernetes.io/enforce"] == "privileged"


def test_workers_have_exactly_the_images_that_may_run_there() -> None:
    for pod in (item["spec"]["template"]["spec"] for item in objects(kinds="DaemonSet Deployment")):
        assert needs_image("worker", pod["containers"][0]["image"]) == ("nodeSelector" not in pod)


def test_no_addon_may_write_events_without_a_rate_limit() -> None:
    """Workers have the tokens of add-ons, and the API server limits only Events of the core group."""
    rules = [rule for role in objects(kinds="ClusterRole Role") for rule in role["rules"]]
    assert {group for rule in rules if "events" in rule["resources"] for group in rule["apiGroups"]} == {""}


def test_the_controller_can_delete_everything_but_definitions() -> None:
    for item in objects():
        metadata = item["metadata"]
        is_kept = item["kind"] == DEFINITION["kind"]
        assert (ADDON_LABEL not in metadata["labels"]) == is_kept


@pytest.mark.parametrize(
    ("key", "other"),
    [
        ("metricsServer", resource("apiregistration.k8s.io/v1", "APIService", "v1beta1.metrics.k8s.io")),
        ("localStorage", resource("apps/v1", "Deployment", "local-path-provisioner", namespace="local-path-storage")),
        ("serviceAddresses", resource("apps/v1", "DaemonSet", "speaker", namespace="metallb-system")),
        ("ingress", resource("apps/v1", "DaemonSet", "release-traefik")),
    ],
)
def test_the_operators_version_replaces_the_whole_addon(key: str, other: Object) -> None:
    remaining = {item["metadata"]["labels"].get(ADDON_LABEL) for item in objects(other)}
    assert {addon.key for addon in ALL} - remaining == {key}


def test_the_operators_object_replaces_only_the_one_with_its_name() -> None:
    remaining = objects(resource("apps/v1", "Deployment", "traefik", namespace="nodebake-ingress"))
    assert [item["kind"] for item in objects() if item not in remaining] == ["Deployment"]


@pytest.mark.parametrize("kind", ["IngressClass", "StorageClass"])
def test_the_operators_default_class_is_the_only_default(kind: str) -> None:
    other = resource("storage.k8s.io/v1", kind, "mine")
    assert "is-default-class" in str(objects(other, kinds=kind))
    assert "is-default-class" not in str(objects(as_default(other), kinds=kind))


def test_only_nodes_in_the_network_of_an_address_announce_it() -> None:
    far = samples.node("far", "worker", 30)
    far = far._replace(network=far.network._replace(addresses=(samples.address("192.168.20.30/24"),)))
    [advertisement] = objects(cluster=samples.with_addons(nodes=(*CLUSTER.nodes, far)), kinds="L2Advertisement")
    names = advertisement["spec"]["nodeSelectors"][0]["matchExpressions"][0]["values"]
    assert names == [node.name for node in CLUSTER.nodes]


def test_a_site_address_lets_a_node_announce_an_address() -> None:
    far = samples.node("far", "worker", 30)._replace(site_address=samples.address("192.168.10.30/24"))
    far = far._replace(network=far.network._replace(addresses=(samples.address("192.168.20.30/24"),)))
    cluster = samples.with_addons(nodes=(*CLUSTER.nodes, far)).control_plane_view
    [advertisement] = objects(cluster=cluster, kinds="L2Advertisement")
    assert "nodeSelectors" not in advertisement["spec"]


@pytest.mark.parametrize(("workers", "replicas", "memory"), [(1, 1, "200Mi"), (3, 2, "200Mi"), (950, 10, "2000Mi")])
def test_addons_grow_with_the_cluster(workers: int, replicas: int, memory: str) -> None:
    cluster = samples.with_addons(nodes=(*CLUSTER.control_planes, *[CLUSTER.workers[0]] * workers))
    specs = {item["metadata"]["name"]: item["spec"] for item in objects(cluster=cluster, kinds="Deployment")}
    assert specs["traefik"]["replicas"] == replicas
    assert specs["metrics-server"]["template"]["spec"]["containers"][0]["resources"]["requests"]["memory"] == memory


def test_a_missing_helper_image_fails_the_build(tmp_path: Path) -> None:
    parts = artifacts.Parts(tmp_path, addons=True)
    node = CLUSTER.control_planes[0]
    built = artifacts.fake_payload(tmp_path, CLUSTER, node, parts)
    files = artifacts.node_files(CLUSTER, node, parts, artifacts.secrets(tmp_path, CLUSTER), built)
    parts.images = [image for image in parts.images if image.name != "volume-helper"]
    checked = closure.check_payload(parts.payload(CLUSTER, node), CLUSTER, node.role, node.arch, parts.images)
    with pytest.raises(BakeErrors) as caught:
        closure.check_machine(checked, CLUSTER, node, files)
    [error] = caught.value.errors
    assert "volume-helper:v1, which is not in the artifact" in error.problem
