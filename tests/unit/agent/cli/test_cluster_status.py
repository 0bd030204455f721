"""`nodebake status --cluster` joins the list of machines, their reports and their Nodes."""

import json
from contextlib import nullcontext
from copy import deepcopy
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import pytest

from nodebake.agent.cli import cluster_status, machine_rows, status
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.kube import masters
from nodebake.agent.status import cluster_objects, target
from nodebake.agent.status.certificates import WORKER_ANNOTATION
from nodebake.agent.status.cluster import applications
from nodebake.agent.status.cluster.overview import Application, Kind, Overview, Problem, Release
from nodebake.agent.update.command import machine_list
from nodebake.agent.volumes.set_aside_list import ANNOTATION
from nodebake.protocol import paths
from nodebake.protocol.errors import UsageError
from nodebake.protocol.types import Json
from nodebake.protocol.updates.generation_record import GenerationRecord
from tests.support.updates.generations import target_after

ROLES = {"worker-10": "worker", "worker-9": "worker", "etcd-1": "etcd", "control-1": "control-plane"}


def node(*conditions: str, cordoned: bool = False) -> Json:
    true_conditions = [{"type": name, "status": "True"} for name in conditions]
    status = {"conditions": true_conditions, "nodeInfo": {"kubeletVersion": "v1.37.1"}}
    return {"metadata": {}, "spec": {"unschedulable": cordoned}, "status": status}


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """A healthy cluster, whose `problems`, `positions`, `nodes` and `overview` a test can change."""
    nodes = {"control-1": node("Ready"), "worker-9": node("Ready", cordoned=True), "worker-10": node("Ready")}
    cluster = Mock(problems=dict.fromkeys(ROLES, ""), positions=dict.fromkeys(ROLES, ("at target", "")), nodes=nodes)
    content = Mock(call=lambda method, path: {"/health": cluster.problems, "/positions": cluster.positions}[path])
    monkeypatch.setattr(machine_list, "read", lambda _: Mock(roles=ROLES))
    monkeypatch.setattr(machine_rows, "local_content_service", lambda _: content)
    monkeypatch.setattr(machine_rows, "_read_nodes", lambda: cluster.nodes)
    cluster.overview = Overview()
    monkeypatch.setattr(masters, "connect", lambda *_: nullcontext())
    monkeypatch.setattr(applications, "read", lambda *_: deepcopy(cluster.overview))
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
        "  machine  old, worker-10: no report",
        "  machine  etcd-1: etcd is not running",
        "",
        "2 problems: machine (2).",
        "Run sudo nodebake status on: etcd-1, worker-10",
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
    document = json.loads(capsys.readouterr().out)
    assert document["problems"][-1]["text"].startswith("cannot check the applications and backups")
    plane = document["machines"][0]
    assert (plane["name"], plane["health"], plane["node"]) == ("control-1", "healthy", ["unknown"])


@pytest.mark.parametrize(("position", "exit_code"), [("behind", 1), ("ahead", 0)])
def test_a_healthy_machine_that_is_not_at_the_target_is_named(
    cluster: Mock, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], position: str, exit_code: int
) -> None:
    monkeypatch.setattr(
        "nodebake.agent.host.generations.record", lambda system: GenerationRecord(target=target_after("2"))
    )
    cluster.positions["worker-9"] = (position, "the reason")
    assert cluster_status.show(as_json=False) == exit_code
    output = capsys.readouterr().out
    assert "worker-9: not at the target generation: the reason" in output and "All machines are healthy" not in output
    assert output.endswith("doit update since=2\n")


@pytest.mark.usefixtures("cluster")
def test_the_reason_of_a_pause_is_wrapped(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(cluster_status, "pause_warnings", lambda system: ["paused " * 30])
    cluster_status.show(as_json=False)
    output = capsys.readouterr().out
    assert output.count("paused") == 30
    assert max(map(len, output.splitlines())) <= 80


@pytest.mark.parametrize("kind", [kind for kind in Kind if kind != Kind.MACHINE])
def test_any_problem_decides_the_headline_and_the_strict_exit_code(cluster: Mock, capsys, kind: Kind) -> None:
    assert cluster_status.show(as_json=False, is_strict=True) == 0
    assert "All machines are healthy" in capsys.readouterr().out
    cluster.overview.problems.append(Problem(kind, ["shop"], "shop is broken"))
    assert cluster_status.show(as_json=False, is_strict=True) == 1
    output = capsys.readouterr().out
    assert f"{kind}  shop is broken" in output and f"1 problem: {kind}." in output and "are healthy" not in output
    assert cluster_status.show(as_json=True) == 0
    document = json.loads(capsys.readouterr().out)
    assert document["healthy"] and not document["ok"]
    assert document["problems"] == [{"kind": kind, "names": ["shop"], "text": "shop is broken"}]
    assert bool(document["warnings"]) == (kind in (Kind.CLUSTER, Kind.BACKUP))


@pytest.mark.usefixtures("cluster")
def test_a_cluster_that_waits_for_its_restore_is_not_green(monkeypatch: pytest.MonkeyPatch, capsys) -> None:
    monkeypatch.setattr(cluster_objects, "waiting", lambda _: "an earlier installation was found")
    assert cluster_status.show(as_json=False, is_strict=True) == 1
    assert "an earlier installation" in capsys.readouterr().out


def test_a_remedy_can_be_copied_from_one_line(cluster: Mock, capsys) -> None:
    command = "kubectl nodebake restore namespace shop --keep-data"
    for length in range(0, 40, 5):
        cluster.overview = Overview([Problem(Kind.RELEASE, [], f"{'a ' * length}\x1b. Run: {command}. Then wait")])
        cluster_status.show(as_json=False)
        output = capsys.readouterr().out
        assert command in output and "\x1b" not in output and max(map(len, output.splitlines())) <= 80


@pytest.mark.usefixtures("cluster")
def test_a_recovered_cluster_is_not_green_before_a_plan(monkeypatch: pytest.MonkeyPatch, capsys) -> None:
    record = GenerationRecord(target=replace(target_after("2"), is_restored=True))
    monkeypatch.setattr("nodebake.agent.host.generations.record", lambda system: record)
    assert cluster_status.show(as_json=False, is_strict=True) == 1
    assert "etcd was restored" in capsys.readouterr().out


@pytest.mark.usefixtures("cluster")
def test_an_unfinished_restore_of_the_site_is_the_only_next_step(monkeypatch: pytest.MonkeyPatch, tmp_path) -> None:
    system = System(tmp_path)
    write_atomic(system.path(paths.SITE_RESTORE), "{}")
    write_atomic(system.path(paths.INVENTORY), "{}")
    write_atomic(system.path(paths.NODE_JSON), json.dumps({"cluster": "site", "node": "c1", "role": "control-plane"}))
    record = GenerationRecord(target=replace(target_after("2"), is_restored=True))
    monkeypatch.setattr("nodebake.agent.host.generations.record", lambda system: record)
    monkeypatch.setattr(cluster_status, "System", lambda: system)
    [problem] = cluster_status.read_overview(machine_rows.read()).problems
    assert problem.kind == Kind.RESTORE and problem.text.endswith("on c1, and run: sudo nodebake restore site")
    assert target.state(system)[1] == [problem.text]


@pytest.mark.usefixtures("cluster")
def test_an_aborted_update_is_not_green(monkeypatch: pytest.MonkeyPatch, capsys) -> None:
    record = GenerationRecord(target=target_after("2 3?"))
    monkeypatch.setattr("nodebake.agent.host.generations.record", lambda system: record)
    assert cluster_status.show(as_json=False, is_strict=True) == 1
    assert "has not finished" in capsys.readouterr().out
    assert cluster_status.show(as_json=False) == 0


def test_strict_needs_the_cluster() -> None:
    with pytest.raises(UsageError, match="--strict needs --cluster"):
        status.status(as_json=False, whole_cluster=False, is_strict=True)


def application(name: str, hours: float, *, ok: bool = True) -> Application:
    copied = datetime.now(UTC) - timedelta(hours=hours)
    return Application(name, ok, 2 if ok else 1, 2, copied, [Release("web", "nginx", "1.2.3", "deployed")])


def test_each_application_shows_its_release_and_the_age_of_its_copy(cluster: Mock, capsys) -> None:
    cluster.overview = Overview(applications=[application("shop", 5.5)], has_target=True)
    cluster.overview.etcd_backup = datetime(2020, 1, 2, 3, 4, 5, tzinfo=UTC)
    cluster_status.show(as_json=False)
    assert "shop ok 2/2 5 h ago web 1.2.3 Last backup of etcd" in " ".join(capsys.readouterr().out.split())
    cluster_status.show(as_json=True)
    assert json.loads(capsys.readouterr().out)["etcd_backup"] == "2020-01-02T03:04:05Z"


def test_fifty_applications_fit_a_console(cluster: Mock, capsys) -> None:
    fine = [application(f"app-{number}", 1 + number / 100) for number in range(49)]
    problem = Problem(Kind.WORKLOAD, ["shop/web"], "Deployment shop/web: pod web-1: container web: CrashLoopBackOff")
    cluster.overview = Overview([problem], [], [*fine, application("shop", 3.5, ok=False)], has_target=True)
    cluster_status.show(as_json=False)
    output = capsys.readouterr().out
    assert len(output.splitlines()) < 24 and max(map(len, output.splitlines())) <= 80, output
    assert all(f"{item.namespace}," in output for item in fine[:-1]) and "3 h ago" in output


def test_the_deadlines_of_certificates_are_shown(
    cluster: Mock, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    facts = {"deadlines": {"rotate the CAs": "2037-01-01T00:00:00+00:00"}}
    monkeypatch.setattr("nodebake.agent.host.generations.of_node_files", lambda _: Mock(facts=facts))
    cluster_status.show(as_json=False)
    assert "Certificates: rotate the CAs before 2037-01-01." in capsys.readouterr().out
    cluster_status.show(as_json=True)
    assert json.loads(capsys.readouterr().out)["deadlines"] == [{"action": "rotate the CAs", "date": "2037-01-01"}]


def test_the_day_is_shown_until_which_all_workers_may_stay_off(
    cluster: Mock, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster.nodes["worker-9"]["metadata"]["annotations"] = {WORKER_ANNOTATION: "2029-01-08"}
    cluster.nodes["worker-10"]["metadata"]["annotations"] = {WORKER_ANNOTATION: "2028-06-01\x1b[2J"}
    cluster_status.show(as_json=False)
    assert "may stay off" not in capsys.readouterr().out
    cluster.nodes["worker-10"]["metadata"]["annotations"] = {WORKER_ANNOTATION: "2028-06-01"}
    cluster_status.show(as_json=False)
    assert "Certificates: workers may stay off until 2028-06-01." in capsys.readouterr().out
    cluster_status.show(as_json=True)
    days = [row["certificate_expires"] for row in json.loads(capsys.readouterr().out)["machines"]]
    assert days == [None, None, "2029-01-08", "2028-06-01"]


def test_a_remedy_that_is_wider_than_the_screen_stays_on_one_line(cluster: Mock, capsys) -> None:
    command = "kubectl nodebake restore shop/data-notes-database-0 --copy replaced-20270105T203356Z"
    cluster.overview = Overview([Problem(Kind.RESTORE, [], f"pods wait. To finish it: {command}")])
    cluster_status.show(as_json=False)
    assert command in map(str.strip, capsys.readouterr().out.splitlines())
