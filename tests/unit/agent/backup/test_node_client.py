"""Count the programs and the pods that calls to nodes start."""

import sys
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from nodebake.agent.backup import node_client, node_launcher, node_of_0_5
from nodebake.agent.volumes.calls import ListSetAside
from nodebake.protocol.errors import AgentError

# Stands for kubectl and the volume service. The size of the listing is the ID of its process.
SERVICE = """
import json, os, sys
for request in map(json.loads, filter(str.strip, sys.stdin)):
    if request["fields"]["claim"] == "shop/crash":
        break
    print(json.dumps({"call": request["call"], "result": {"size": os.getpid()}}), flush=True)
"""


class Api:
    """Has the Jobs that exist, and all that were created."""

    def __init__(self):
        self.jobs = {}
        self.created = []

    def call(self, method, path, manifest=None, **_):
        if method == "POST":
            self.jobs[manifest["metadata"]["name"]] = manifest
            self.created.append(manifest)
        else:
            del self.jobs[path.rpartition("/")[2]]

    def items(self, *_, **__):
        return iter([{"metadata": {"name": "pod"}}])


@pytest.fixture
def api(monkeypatch):
    status = {"nodeInfo": {"architecture": "amd64"}, "conditions": []}
    monkeypatch.setattr(node_launcher, "identity", lambda _: SimpleNamespace(node="control-1"))
    monkeypatch.setattr(node_launcher, "require_ready", lambda _, name: {"metadata": {"name": name}, "status": status})
    monkeypatch.setattr(node_launcher, "pause_image", lambda _: "pause")
    monkeypatch.setattr(node_launcher, "KUBECTL", (sys.executable, "-Sc", SERVICE))
    return Api()


def process_on(api, node_name, claim="shop/db"):
    return node_client.call(api, node_name, ListSetAside(claim)).size


def test_all_threads_of_a_run_share_one_program_on_each_node(api):
    with node_client.connections(api, is_restore=False), ThreadPoolExecutor(8) as pool:
        processes = set(pool.map(lambda name: process_on(api, name), ["worker-1", "worker-2"] * 10))
        assert len(processes) == len(api.jobs) == 2
    assert len(api.created) == 2 and not api.jobs


def test_a_run_over_many_nodes_keeps_only_the_pods_that_it_has_used_last(api, monkeypatch):
    monkeypatch.setattr(node_client, "_MAX_IDLE", 2)
    with node_client.connections(api, is_restore=False):
        for name in "abacad":
            process_on(api, name)
        assert [job["spec"]["template"]["spec"]["nodeName"] for job in api.jobs.values()] == ["a", "d"]
    assert len(api.created) == 4 and not api.jobs


def test_a_node_may_be_updated_during_a_run(api, monkeypatch):
    with node_client.connections(api, is_restore=False):
        with monkeypatch.context() as patch:
            patch.setattr(node_launcher, "KUBECTL", ("sh", "-c", "echo invalid choice >&2"))
            patch.setattr(node_of_0_5, "call", Mock(return_value={"size": 5}))
            assert process_on(api, "worker-1") == 5
        monkeypatch.setattr(node_of_0_5, "call", Mock(side_effect=node_client.UnknownProgram("invalid choice")))
        assert process_on(api, "worker-1") > 5


def test_a_program_that_has_ended_starts_again_for_the_next_call(api):
    with node_client.connections(api, is_restore=True):
        with pytest.raises(AgentError, match="the connection has ended"):
            process_on(api, "worker-1", "shop/crash")
        assert process_on(api, "worker-1") and len(api.jobs) == 1
    assert not api.jobs


@pytest.mark.parametrize("is_restore", [False, True])
def test_only_the_job_of_a_restore_has_no_deadline(api, is_restore):
    with node_client.connections(api, is_restore=is_restore):
        process_on(api, "worker-1")
    assert ("activeDeadlineSeconds" in api.created[0]["spec"]) != is_restore


def test_the_job_of_a_pod_that_does_not_start_is_deleted(api, monkeypatch):
    monkeypatch.setattr(node_launcher, "wait_for", Mock(return_value={}))
    with pytest.raises(AgentError, match="no pod has started on worker-1"):
        process_on(api, "worker-1")
    assert api.created and not api.jobs


@pytest.mark.parametrize("command", [["sleep", "5"], ["head", "--bytes=10M", "/dev/zero"]])
def test_a_silent_or_flooding_node_with_version_0_5_stops_no_restore(command):
    with pytest.raises(AgentError, match="worker-1 has not answered"):
        node_of_0_5._printed_answer(command, "worker-1", 0.2)
