"""`nodebake status --cluster` joins the list of machines, their reports and their Nodes."""

from __future__ import annotations

import json
from unittest.mock import Mock

import pytest

from nodebake.agent.cli import cluster_status
from nodebake.agent.status import deleted_objects
from nodebake.agent.update.command import machine_list
from nodebake.agent.volumes.listing import ANNOTATION
from nodebake.protocol.record import ClusterRecord
from nodebake.protocol.types import Json
from tests.support.generations import target_after

ROLES = {"worker-10": "worker", "worker-9": "worker", "etcd-1": "etcd", "control-1": "control-plane"}


def node(*conditions: str, cordoned: bool = False) -> Json:
    true_conditions = [{"type": name, "status": "True"} for name in conditions]
    status = {"conditions": true_conditions, "nodeInfo": {"kubeletVersion": "v1.37.1"}}
    return {"metadata": {}, "spec": {"unschedulable": cordoned}, "status": status}


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """A healthy cluster, whose `problems`, `positions` and `nodes` a test can change."""
    nodes = {"control-1": node("Ready"), "worker-9": node("Ready", cordoned=True), "worker-10": node("Ready")}
    cluster = Mock(problems=dict.fromkeys(ROLES, ""), positions=dict.fromkeys(ROLES, ("at target", "")), nodes=nodes)
    content = Mock(call=lambda method, path: {"/health": cluster.problems, "/positions": cluster.positions}[path])
    monkeypatch.setattr(machine_list, "read", lambda _: Mock(roles=ROLES))
    monkeypatch.setattr(cluster_status, "local_content_service", lambda _: content)
    monkeypatch.setattr(cluster_status, "_read_nodes", lambda: cluster.nodes)
    monkeypatch.setattr(deleted_objects, "warnings", lambda system: [])
    return cluster


def test_each_machine_has_a_row(cluster: Mock, capsys: pytest.CaptureFixture[str]) -> None:
    cluster.problems["etcd-1"] = "etcd is not running"
    del cluster.problems["worker-10"], cluster.nodes["worker-10"]
    cluster.nodes["old"] = node()
    assert cluster_status.show(as_json=False) == 1
    assert capsys.readouterr().out.splitlines() == [
        "MACHINE    ROLE           HEALTH       NODE             KUBELET  POSITION",
        "old        -              no report    NotReady         v1.37.1  unknown",
        "control-1  control-plane  healthy      Ready            v1.37.1  at target",
        "etcd-1     etcd           not healthy  -                -        at target",
        "worker-9   worker         healthy      Ready, cordoned  v1.37.1  at target",
        "worker-10  worker         no report    missing          -        unknown",
        "",
        "problems",
        "  etcd-1  etcd is not running",
        "",
        "Run sudo nodebake status on: old, etcd-1, worker-10",
    ]


def test_the_space_of_set_aside_data_is_shown(cluster: Mock, capsys: pytest.CaptureFixture[str]) -> None:
    cluster.nodes["worker-9"]["metadata"]["annotations"] = {ANNOTATION: '{"count": 2, "size": 3000000000}'}
    cluster.nodes["worker-10"]["metadata"]["annotations"] = {ANNOTATION: '{"count": "damaged"}'}
    assert cluster_status.show(as_json=False) == 0
    assert "set aside\n  worker-9  3.0 GB in 2 directories\n" in capsys.readouterr().out
    cluster_status.show(as_json=True)
    assert [row["set_aside"]["count"] for row in json.loads(capsys.readouterr().out)["machines"]] == [0, 0, 2, 0]


def test_pressure_is_a_failure_and_a_cordon_is_not(cluster: Mock) -> None:
    assert cluster_status.show(as_json=False) == 0
    cluster.nodes["worker-10"] = node("Ready", "DiskPressure")
    assert cluster_status.show(as_json=False) == 1


def test_health_is_shown_without_an_api_server(cluster: Mock, capsys: pytest.CaptureFixture[str]) -> None:
    cluster.nodes = None
    assert cluster_status.show(as_json=True) == 1
    plane = json.loads(capsys.readouterr().out)["machines"][0]
    assert (plane["name"], plane["health"], plane["node"]) == ("control-1", "healthy", ["unknown"])


@pytest.mark.parametrize(("position", "exit_code"), [("behind", 1), ("ahead", 0)])
def test_a_healthy_machine_that_is_not_at_the_target_is_named(
    cluster: Mock, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], position: str, exit_code: int
) -> None:
    monkeypatch.setattr(
        "nodebake.agent.host.generations.record", lambda system: ClusterRecord(target=target_after("2"))
    )
    cluster.positions["worker-9"] = (position, "the reason")
    assert cluster_status.show(as_json=False) == exit_code
    output = capsys.readouterr().out
    assert "not at the target\n  worker-9  the reason" in output and "All machines are healthy." not in output
    assert output.endswith("doit update since=2\n")


@pytest.mark.usefixtures("cluster")
def test_the_reason_of_a_pause_is_wrapped(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(cluster_status, "pause_warnings", lambda system: ["paused " * 30])
    cluster_status.show(as_json=False)
    output = capsys.readouterr().out
    assert output.count("paused") == 30
    assert max(map(len, output.splitlines())) <= 80


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("as_json", [False, True])
def test_deleted_objects_are_named(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], as_json: bool
) -> None:
    monkeypatch.setattr(deleted_objects, "warnings", lambda system: ["deleted: coredns"])
    cluster_status.show(as_json=as_json)
    assert "deleted: coredns" in capsys.readouterr().out


def test_the_deadlines_of_certificates_are_shown(
    cluster: Mock, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    facts = {"deadlines": {"rotate the CAs": "2037-01-01T00:00:00+00:00"}}
    monkeypatch.setattr("nodebake.agent.host.generations.of_node_files", lambda _: Mock(facts=facts))
    cluster_status.show(as_json=False)
    assert "Certificates: rotate the CAs before 2037-01-01." in capsys.readouterr().out
    cluster_status.show(as_json=True)
    assert json.loads(capsys.readouterr().out)["deadlines"] == [{"action": "rotate the CAs", "date": "2037-01-01"}]
