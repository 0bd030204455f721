"""Test that the rollback generation stays at the last good generation, and that plans say so."""

import io
import json
from dataclasses import replace
from unittest.mock import Mock

import pytest

from nodebake.agent.update.command import main as command
from nodebake.agent.update.command import rollback_plan
from nodebake.agent.update.machine import assessment
from nodebake.agent.update.machine.activation import Activation
from nodebake.agent.update.machine.convergence import LocalState, Software, Step
from nodebake.protocol import paths
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.updates.facts import Topic
from nodebake.protocol.updates.rollout import MachineReport, Phase
from nodebake.protocol.updates.target import ClusterTarget
from tests.support.updates.coordinator import Cluster
from tests.support.updates.generations import FIRST, NEWEST, REKEYED, build
from tests.support.updates.plans import Site


@pytest.fixture
def site(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Site:
    """A cluster whose application has begun to crash after the update to its second generation."""
    site = Site(cluster, monkeypatch)
    site.finish(REKEYED)
    site.readiness.unstable.return_value = ["Deployment.apps shop/web (pod web-1: CrashLoopBackOff)"]
    return site


def use_etcd(site: Site, *versions: str) -> None:
    site.facts = {number: {Topic.PROGRAMS: {"etcd": version}} for number, version in enumerate(versions, start=1)}


@pytest.mark.parametrize(("version", "number"), [("v3.6.2", 1), ("v3.7.0", 2)])
def test_the_rollback_generation_is_not_held_before_a_minor_upgrade_of_etcd(
    site: Site, version: str, number: int, capsys: pytest.CaptureFixture[str]
) -> None:
    use_etcd(site, "v3.6.1", version, version)
    site.update(NEWEST)
    assert f"a rollback would return to generation {number}\n" in capsys.readouterr().out


def test_a_crashing_generation_is_not_the_rollback_generation(site: Site, capsys: pytest.CaptureFixture[str]) -> None:
    site.finish(NEWEST)
    plan = capsys.readouterr().out
    assert "generation 2 is not the rollback generation" in plan and "a rollback would return to generation 1\n" in plan
    assert site.save_build.call_args.args[-1].generation == FIRST.generation
    site.run(command.roll_back)
    assert site.target.build.generation == FIRST.generation


def test_the_plan_says_if_only_machines_would_return(
    site: Site, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("nodebake.agent.update.command.objects.removal_plan.has_checkpoint", lambda *_: False)
    site.update(NEWEST)
    assert "a rollback would return to generation 1, but only on the machines" in capsys.readouterr().out


@pytest.mark.parametrize(("name", "number"), [("shop/web", 2), ("shop/db", 1)])
def test_the_operator_accepts_a_workload_by_its_name(site: Site, name: str, number: int) -> None:
    site.update(NEWEST, accepted_workloads=[name])
    assert site.target.rollback_build and site.target.rollback_build.number == number


@pytest.mark.parametrize("cause", ["upgrade of Kubernetes", "upgrade of etcd", "overwrites the slot"])
def test_yes_does_not_give_up_the_last_good_generation(
    site: Site, cause: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    if cause == "upgrade of Kubernetes":
        site.manifest = replace(site.manifest, versions={**site.manifest.versions, "kubernetes": "v1.99.0"})
    elif cause == "upgrade of etcd":
        use_etcd(site, "v3.6.1", "v3.6.1", "v3.7.0")
    else:
        site.cluster.reports["worker-1"] = MachineReport(phase=Phase.READY, overwrites_way_back=True)
    monkeypatch.setattr("sys.stdin", io.StringIO("continue\nproceed\n"))
    with pytest.raises(UpdateError, match="gives up the rollback to generation 1"):
        site.update(NEWEST)
    assert cause in capsys.readouterr().out and site.target.build.number == 2
    site.update(NEWEST)
    assert site.target.build.number == 3


@pytest.mark.parametrize(
    ("old", "new", "etcd", "moment"),
    [
        ("v1.35.1", "v1.36.1", "v3.6.2", "once a control plane runs the new version"),  # nothing emulates 1.35
        ("v1.36.1", "v1.37.1", "v3.7.0", "once a member runs the new version"),
        ("v1.37.1", "v1.38.1", "v3.6.2", "once it has finished"),
    ],
)
def test_the_plan_names_the_earliest_point_of_no_return(old: str, new: str, etcd: str, moment: str) -> None:
    current = ClusterTarget.first(build(1)._replace(kubernetes=old))
    target = current.moved_to(build(2)._replace(kubernetes=new), 0)
    files = {paths.FACTS: json.dumps({Topic.PROGRAMS: {"etcd": etcd}}).encode()}
    assert rollback_plan.obstacle(target, files, {}, lambda _: {Topic.PROGRAMS: {"etcd": "v3.6.1"}}).endswith(moment)


@pytest.mark.parametrize(("is_stable", "is_overwritten"), [(True, False), (False, True)])
def test_a_second_new_system_overwrites_that_of_a_held_rollback_generation(
    is_stable: bool, is_overwritten: bool
) -> None:
    target = ClusterTarget(build(2), build(2), build(1), is_finished=True).moved_to(build(3), 0, is_stable=is_stable)
    software = Software("files", 2, {})
    last = Activation(new_generation=2, way_back_os_version="os-1")
    local = LocalState("worker-1", "worker", software, "files", last, os_version="os-2")
    step = Step(software, "files", "os-3", new_os=Mock())
    assert assessment.overwrites_rollback_os(target, step, local) == is_overwritten
