"""The build host judges custom resources as the cluster does."""

from __future__ import annotations

import subprocess
from contextlib import nullcontext
from pathlib import Path

import pytest

from nodebake.agent.controller.server_side_apply import ServerSideApply
from nodebake.agent.kube.client import ApiError
from nodebake.builder.checks import api_server, custom_resources
from nodebake.builder.formats import kubeyaml
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.util.errors import BakeError, BakeErrors
from nodebake.builder.util.warnings import BakeWarning
from tests.support import samples, upstream
from tests.support.build_host import Host
from tests.support.layout import on_loopback
from tests.support.plane import begun, is_ready

pytestmark = pytest.mark.built
POOL = "metallb.io/v1beta1, kind: IPAddressPool"
PEER = "metallb.io/v1beta2, kind: BGPPeer"
CASES = [  # kind, spec, and a part of the error
    (POOL, "addresses: [192.0.2.0/28]", ""),
    (POOL, "addresses: [192.0.2.0/28], autoAssign: null", ""),
    (POOL, "adresses: [192.0.2.0/28]", ".spec.adresses: field not declared in schema\n  -> Did you mean addresses?"),
    (POOL, "autoAssign: true", "spec.addresses: Required value"),
    (POOL, "addresses: hunter2", ".spec.addresses: expected list"),
    (PEER, r'myASN: 1, password: "🔑\x7f"', ""),
    (PEER, "myASN: 1, password: [hunter2]", ".spec.password: expected string"),
    (PEER, "myASN: 1, dynamicASN: hunter2", 'supported values: "internal", "external"'),
    (PEER, "myASN: -1", "greater than or equal to 0"),
    (PEER, "myASN: 1, connectTime: 1500ms", "whole number of seconds"),  # a CEL rule
]


def read(file: Path, text: str) -> list[Manifest]:
    file.write_text(text)
    return kubeyaml.read(file)[0]


def check(manifests: list[Manifest], binaries: Path, folder: Path) -> list[BakeWarning]:
    host = Host(folder)
    programs = {name: binaries / name for name in api_server.PROGRAMS}
    return custom_resources.check(manifests, lambda: programs, host.create_build(host.file("c.yaml")).host)


@pytest.fixture
def metallb(tmp_path: Path) -> list[Manifest]:
    return read(tmp_path / "chart.yaml", upstream.rendered("app", "charts/metallb-0.16.1.tgz"))


@pytest.fixture
def cases(tmp_path: Path) -> list[Manifest]:
    lines = [f"{{apiVersion: {kind}, metadata: {{name: a}}, spec: {{{spec}}}}}" for kind, spec, _ in CASES]
    return read(tmp_path / "own.yaml", "\n---\n".join(lines))


def test_each_mistake_is_reported_at_its_line_without_its_value(
    metallb: list[Manifest], cases: list[Manifest], binaries: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HTTPS_PROXY", "http://127.0.0.1:1")
    with pytest.raises(BakeErrors) as caught:
        check([*metallb, *cases], binaries, tmp_path)
    expected = {case.where: text for case, (_, _, text) in zip(cases, CASES, strict=True) if text}
    assert [error.where for error in caught.value.errors] == list(expected), str(caught.value)
    for error, text in zip(caught.value.errors, expected.values(), strict=True):
        assert text in str(error) and "hunter2" not in str(error)


def test_a_server_that_cannot_start_fails_the_check(
    metallb: list[Manifest], cases: list[Manifest], tmp_path: Path
) -> None:
    for name in api_server.PROGRAMS:
        (tmp_path / name).write_text("#!/bin/sh\necho out of memory\n")
    with pytest.raises(BakeError, match="with kube-apiserver: out of memory"):
        check([*metallb, *cases], tmp_path, tmp_path)


@pytest.mark.long
def test_a_control_plane_rejects_the_same_objects(
    metallb: list[Manifest], cases: list[Manifest], binaries: Path, tmp_path: Path
) -> None:
    with begun(tmp_path, binaries, on_loopback(samples.single())) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin), "ready")
        for item in (manifest.content for manifest in metallb):
            if item["metadata"]["name"] in ("ipaddresspools.metallb.io", "bgppeers.metallb.io"):
                item["spec"].pop("conversion", None)  # no pod runs here
                ServerSideApply(stand.admin).apply(item, "1")
        server.until_true(
            lambda: bool(ServerSideApply(stand.admin).deletable_collection("metallb.io/v1beta1", "IPAddressPool")),
            "served",
        )
        for number, (case, (_, _, error)) in enumerate(zip(cases, CASES, strict=True)):
            with pytest.raises(ApiError, match="spec") if error else nullcontext():
                ServerSideApply(stand.admin).apply({**case.content, "metadata": {"name": f"a{number}"}}, "1")


@pytest.mark.long
@pytest.mark.parametrize("chart", ["gpu-operator-26.7.0", "kube-prometheus-stack-88.5.3", "tigera-operator-v3.31.7"])
def test_the_custom_resources_of_upstream_charts_pass(chart: str, binaries: Path, tmp_path: Path) -> None:
    manifests = read(tmp_path / "m.yaml", upstream.rendered("app", f"charts/{chart}.tgz", "--include-crds"))
    assert check(manifests, binaries, tmp_path) == []


@pytest.mark.long
def test_kube_prometheus_passes(binaries: Path, tmp_path: Path) -> None:
    subprocess.run(["tar", "xf", upstream.file("manifests/kube-prometheus-v0.18.0.tar.gz")], cwd=tmp_path, check=True)
    manifests = [manifest for file in tmp_path.rglob("*.yaml") for manifest in kubeyaml.read(file)[0]]
    assert check(manifests, binaries, tmp_path) == []


@pytest.mark.long
def test_an_object_that_a_webhook_may_complete_is_a_warning(binaries: Path, tmp_path: Path) -> None:
    chart = upstream.rendered("app", "charts/cert-manager-v1.11.5.tgz", "--set=installCRDs=true")
    incomplete = "{apiVersion: cert-manager.io/v1, kind: Certificate, metadata: {name: a}, spec: {}}"
    [warning] = check(read(tmp_path / "m.yaml", f"{chart}\n---\n{incomplete}"), binaries, tmp_path)
    assert warning.name == "invalid-resource:Certificate"
