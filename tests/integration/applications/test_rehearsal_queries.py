"""A rehearsal reads custom resources, rights and field managers with the real kubectl from a real API server."""

import shutil
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.builder.checks.trial_install import api_server
from nodebake.builder.lab import host
from nodebake.builder.lab.rehearsal import proofs
from nodebake.builder.lab.rehearsal.stage import Stage
from nodebake.builder.lab.rehearsal.verdicts import SiteState, Status, Verdict
from nodebake.builder.model.resources import resource
from tests.support import samples
from tests.support.applications import controllers

pytestmark = pytest.mark.built
AGENT = "a.example/agent:1"


def test_a_snapshot_has_what_proofs_and_custom_resources_need(tmp_path: Path, binaries: Path) -> None:
    for name in api_server.PROGRAMS:
        shutil.copy(binaries / name, tmp_path)
    with ExitStack() as stack:
        server = api_server.ApiServer(samples.ha(), tmp_path, stack)
        stage = Stage.__new__(Stage)  # without machines
        kubectl = [str(binaries / "kubectl"), f"--kubeconfig={server.folder}/kubeconfig", f"--cache-dir={tmp_path}/c"]
        vars(stage).update(_kubectl=kubectl, _namespaces=host, _supervise=Mock(), _past=set())
        state = SiteState(samples.ha(), {AGENT}, controllers=["Deployment/shop/operator@1.0"])
        assert not stage.snapshot(state).custom
        objects = [resource("v1", "Namespace", "shop"), controllers.deployment()]
        objects += [
            *map(controllers.definition, ("Widget", "Service")),
            *controllers.rights("widgets.a.example", "patch"),
        ]
        for item in objects:
            assert server.apply(item).ok
        server.discover()
        ready = {"conditions": [{"type": "Ready", "status": "True"}]}
        widget = server.apply(resource("a.example/v1", "Widget", "a", namespace="shop", status=ready)).json()
        assert server.apply(resource("a.example/v1", "Service", "a", namespace="shop")).ok
        assert server.apply(resource("v1", "ServiceAccount", "default", namespace="shop")).ok
        pod = resource("v1", "Pod", "a", namespace="shop", spec={"containers": [{"name": "a", "image": AGENT}]})
        assert server.apply(pod).ok
        snapshot = stage.snapshot(state)
        rows = snapshot.verdicts()
        assert rows["Widget.a.example shop/a"].status is Status.READY
        assert rows["Service.a.example shop/a"] == Verdict(Status.WAITING, "no operator has written its status")
        assert [row.status for row in proofs.verdicts(snapshot, {}).values()] == [Status.UNTESTABLE]
        owner = {"apiVersion": "a.example/v1", "kind": "Widget", "name": "a", "uid": widget["metadata"]["uid"]}
        pod["metadata"]["ownerReferences"] = [owner]
        assert server.apply(pod).ok
        assert [row.started_images for row in proofs.verdicts(stage.snapshot(state), {}).values()] == [[AGENT]]
