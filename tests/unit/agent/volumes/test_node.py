"""Run a program on a node that hangs, or that is compromised."""

from contextlib import nullcontext
from types import SimpleNamespace
from typing import cast

import pytest

from nodebake.agent.kube.client import Api
from nodebake.agent.volumes import node
from nodebake.agent.volumes.directory import LocalVolume
from nodebake.protocol.errors import AgentError


@pytest.mark.parametrize("command", [["sleep", "5"], ["head", "--bytes=10M", "/dev/zero"]])
def test_a_silent_or_flooding_node_stops_no_backup(command: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node, "command", lambda *_: nullcontext(command))
    monkeypatch.setattr(node, "_ANSWER_S", 0.2)
    with pytest.raises(AgentError, match="worker-1 has not answered"):
        node.run(cast(Api, None), LocalVolume("pv", "worker-1", "/srv/data", 0), "inspect")


@pytest.mark.parametrize(("program", "has_deadline"), [("copy-volumes", True), ("fill-volume", False)])
def test_the_job_of_a_restore_has_no_deadline(program, has_deadline, monkeypatch):
    jobs = []
    worker = {"metadata": {"name": "worker-1"}, "status": {"nodeInfo": {"architecture": "amd64"}, "conditions": []}}
    monkeypatch.setattr(node, "identity", lambda _: SimpleNamespace(node="control-1"))
    monkeypatch.setattr(node, "require_ready", lambda *_: worker)
    monkeypatch.setattr(node, "pause_image", lambda _: "pause")
    monkeypatch.setattr(node, "job", lambda _api, _namespace, manifest: nullcontext(jobs.append(manifest)))
    api = SimpleNamespace(items=lambda *_, **__: iter([{"metadata": {"name": "pod"}}]))
    with node.started(api, "worker-1", [program]):
        assert ("activeDeadlineSeconds" in jobs[0]["spec"]) == has_deadline
