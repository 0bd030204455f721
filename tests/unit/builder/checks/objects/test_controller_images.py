"""A controller's images are unproven, whatever its configuration names, until a rehearsal has seen it work."""

from pathlib import Path
from typing import Any

import pytest

from nodebake.builder.checks.objects import controller_images, named_images
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.model.resources import resource
from nodebake.builder.util.statefile import StateFile
from tests.support import samples
from tests.support.applications.controllers import deployment, injector, rights

NAME = "Deployment/shop/operator@1.0"
OPERATOR = [deployment(), *rights("deployments.apps", "create")]
SETTINGS = {"limiterImage": "team/limiter:1.0", "scanner.repository": "team/scanner", "scanner.tag": "0.9.1"}


def find(*objects: dict[str, Any], chart: str = "") -> list[str]:
    manifests = [Manifest(item, "here", "shop/app" if chart else "") for item in objects]
    return list(controller_images.find(manifests, {"shop/app": chart}))


def bound_to(role: str) -> dict[str, Any]:
    binding = rights("pods", "get")[1]
    return binding | {"roleRef": binding["roleRef"] | {"name": role}}


def aggregated() -> list[dict[str, Any]]:
    part = rights("deployments.apps", "create")[0]
    part["metadata"]["labels"] = {"part": "true"}
    rule = {"clusterRoleSelectors": [{"matchLabels": {"part": "true"}}]}
    return [part, resource(part["apiVersion"], "ClusterRole", "all", aggregationRule=rule), bound_to("all")]


CONTROLLERS = {
    "with a related image": [*rights("deployments.apps", "create"), resource("v1", "ConfigMap", "a", data=SETTINGS)],
    "of Jobs": rights("jobs.batch", "create"),
    "with the role edit": [bound_to("edit")],
    "with an aggregated role": aggregated(),
    "with a webhook for pods": injector("pods"),
}


@pytest.mark.parametrize("objects", CONTROLLERS.values(), ids=CONTROLLERS)
def test_controllers_are_found(objects: list[dict[str, Any]]) -> None:
    assert find(deployment(), deployment("web"), *objects) == [NAME]


def test_other_workloads_are_not() -> None:
    assert not find(deployment(), *rights("deployments.apps", "patch"), *injector("pods/binding"))
    assert not find(deployment(image="ghcr.io/fluxcd/helm-controller:v1"), bound_to("cluster-admin"))


def test_a_proof_is_for_one_version_of_the_chart_and_of_the_image(tmp_path: Path) -> None:
    lock = StateFile(tmp_path / "site.lock")
    [proven] = find(*OPERATOR, chart="2.0.0")
    lock.remember(controller_images.SECTION, proven, [])
    others = [
        *find(*OPERATOR, chart="2.0.1"),
        *find(deployment(image="team/operator:1.1"), *OPERATOR[1:], chart="2.0.0"),
    ]
    warnings = controller_images.unproven(samples.ha(), dict.fromkeys([proven, *others], "here"), lock)
    assert [warning.subject.partition("@")[2] for warning in warnings] == ["2.0.1+1.0", "2.0.0+1.1"]


@pytest.mark.parametrize(("tag", "version"), [("", ""), (":latest", "latest+")])
def test_another_digest_is_another_version(tag: str, version: str) -> None:
    for digit in "ab":
        operator = deployment(image=f"team/operator{tag}@sha256:{digit * 64}")
        assert find(operator, *OPERATOR[1:]) == [f"Deployment/shop/operator@{version}{digit * 12}"]


@pytest.mark.parametrize(("suffix", "matches"), [("", True), ("@1.0", True), ("@0.9", False)])
def test_an_acknowledgement_may_name_the_version(tmp_path: Path, suffix: str, matches: bool) -> None:
    cluster = samples.ha(acknowledged_warnings=(f"unknown-images:Deployment/shop/operator{suffix}",))
    [warning] = controller_images.unproven(cluster, {NAME: "here"}, StateFile(tmp_path / "site.lock"))
    assert warning.matches(cluster.acknowledged_warnings) == matches


def test_a_proof_needs_the_images_of_its_rehearsal(tmp_path: Path) -> None:
    lock = StateFile(tmp_path / "site.lock")
    lock.update({controller_images.SECTION: {NAME: ["a.example/b:1"], "Deployment/a/removed@1": ["a.example/c:1"]}})
    assert not list(controller_images.incomplete(samples.ha(), [NAME], lock, {"a.example/b:1"}))
    [warning] = controller_images.incomplete(samples.ha(), [NAME], lock, ())
    assert "has started a.example/b:1" in warning.text


@pytest.mark.parametrize(
    "data",
    [
        {"scanner.repository": "team/scanner", "scanner.tag": "0.9.1", "db.repository": "team/db"},
        {"scannerImageRegistry": "docker.io", "scannerImageRepository": "team/scanner", "scannerImageTag": "0.9.1"},
        {"image": "team/scanner", "imageTag": "0.9.1"},
        {"env": [{"name": "SCAN_IMAGE", "value": "team/scanner"}, {"name": "SCAN_IMAGE_TAG", "value": "0.9.1"}]},
        {"env": [{"name": "RELATED_IMAGE_SCANNER", "value": "team/scanner:0.9.1"}]},
        {"scanner.imageRef": "team/scanner:0.9.1"},
    ],
)
def test_an_image_in_the_settings_is_guessed(data: dict[str, Any]) -> None:
    [image] = named_images.find([resource("v1", "ConfigMap", "a", data=data)], samples.ha())
    assert (image.name, image.is_guess) == ("docker.io/team/scanner:0.9.1", True)
