"""A plan names all risks that it can know, and asks once. Scripts may still give one answer in each line."""

import io
from dataclasses import replace

import pytest

from nodebake.agent.update.command import image_plan
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.updates.rollout import MachineReport, Phase
from nodebake.protocol.updates.rotation import CA, Keys, RotationStep
from tests.support.backup.claim_data import ClaimData
from tests.support.updates.coordinator import Cluster
from tests.support.updates.generations import FIRST, child
from tests.support.updates.plans import Site

Output = pytest.CaptureFixture[str]
SECOND = child(FIRST, 2)
THIRD = child(SECOND, 3)


@pytest.fixture
def site(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Site:
    return Site(cluster, monkeypatch)


@pytest.fixture
def data(site: Site, monkeypatch: pytest.MonkeyPatch) -> ClaimData:
    """Claims with a backup target, in a cluster whose second generation has not touched them."""
    data = ClaimData(site, monkeypatch)
    data.add_target()
    namespaces = site.objects.namespaces
    site.objects.namespaces = set()
    site.finish(SECOND)
    site.objects.namespaces = namespaces
    return data


def add_risks(site: Site, monkeypatch: pytest.MonkeyPatch, *risks: str) -> None:
    if "late copy" in risks:
        site.manifest = replace(site.manifest, keys=Keys(("a",), (CA,), RotationStep.TRUST))
        monkeypatch.setattr(image_plan, "create", lambda *_: image_plan.ImagePlan({}, [], frozenset({"shop"})))
    if "lost rollback generation" in risks:
        site.readiness.unstable.return_value = ["Deployment.apps shop/web (pod web-1: CrashLoopBackOff)"]
        site.cluster.reports["worker-1"] = MachineReport(phase=Phase.READY, overwrites_way_back=True)


@pytest.mark.usefixtures("data")
def test_two_risks_make_one_question(site: Site, monkeypatch: pytest.MonkeyPatch, capsys: Output) -> None:
    add_risks(site, monkeypatch, "late copy", "lost rollback generation")
    site.update(THIRD, dry_run=True)
    assert capsys.readouterr().out.count("\nRISK: ") == 2
    monkeypatch.setattr("sys.stdin", io.StringIO("proceed continue\n"))
    site.update(THIRD, yes=False)
    output = capsys.readouterr().out
    assert "Start the update? To agree, type `proceed continue`: " in output and output.count("type `") == 1
    assert site.target.build.number == 3


@pytest.mark.usefixtures("data")
@pytest.mark.parametrize(
    ("risks", "yes", "typed", "starts"),
    [
        ([], False, "y\n", True),
        (["late copy"], True, "continue\n", True),
        (["late copy"], False, "y\ncontinue\n", True),
        (["late copy"], False, "y\ny\n", False),
        (["lost rollback generation"], True, "continue\n", False),
        (["lost rollback generation", "late copy"], True, "proceed\ncontinue\n", True),
        (["lost rollback generation", "late copy"], True, "proceed\n", False),
    ],
)
def test_the_answers_of_scripts_for_0_4_keep_their_meaning(
    site: Site, risks: list[str], yes: bool, typed: str, starts: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_risks(site, monkeypatch, *risks)
    monkeypatch.setattr("sys.stdin", io.StringIO(typed))
    if starts:
        site.update(THIRD, yes=yes)
    else:
        with pytest.raises(UpdateError, match="--yes is not enough"):
            site.update(THIRD, yes=yes)
    assert site.target.build.number == (3 if starts else 2)
