"""Test which revisions of an administrator keep Helm from installing an entry, and when Helm may run."""

from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest

from nodebake.agent.controller import stored_approvals
from nodebake.agent.controller.charts import hooks, installer, managed_releases
from nodebake.agent.controller.charts.hooks import Hook, State
from nodebake.agent.controller.charts.managed_releases import ManagedReleases, Outcome
from nodebake.agent.controller.charts.records import HelmError, ReleaseRecords
from nodebake.agent.controller.charts.releases import HelmRelease
from nodebake.agent.controller.objects.checkpoint import Checkpoint
from nodebake.agent.kube.client import ApiError
from nodebake.protocol.kubernetes.helm_records import REVISION_LABEL
from nodebake.protocol.types import Json
from tests.support.updates.coordinator import STARTED


def revision(version: int, status: str) -> Json:
    """Return the metadata of a revision. Only revision 1 is Nodebake's."""
    return {"uid": f"uid-{version}", "labels": {"version": str(version), "status": status, REVISION_LABEL: "1"}}


@pytest.mark.parametrize(
    ("statuses", "is_correction"),
    [
        (["uninstalling"], False),
        (["deployed", "pending-upgrade"], False),
        (["deployed"], True),
        (["deployed", "failed"], True),
    ],
)
def test_a_helm_rollback_that_only_unblocks_a_release_is_no_correction(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, statuses: list[str], is_correction: bool
) -> None:
    revisions = [revision(version, status) for version, status in enumerate(statuses, 1)]
    install = Mock(side_effect=[HelmError("failed"), None])
    monkeypatch.setattr(ReleaseRecords, "trusted", lambda _: revisions)
    monkeypatch.setattr(ReleaseRecords, "has_untrusted", lambda _: False)
    monkeypatch.setattr(managed_releases, "put", lambda _, stored: stored)
    monkeypatch.setattr(installer, "Helm", Mock(return_value=Mock(install=install)))
    charts = installer.ChartInstaller(MagicMock(), tmp_path, Mock(), Mock())
    deployment = Mock(inventory=Mock(generation=2), target=Mock(rollback_build=None))
    release = HelmRelease("shop/web", "new", tmp_path, "")

    charts._operate(deployment, None, release.title, release, None)
    revisions.append(revision(len(revisions) + 1, "deployed"))
    charts._operate(deployment, None, release.title, release, None)

    assert install.call_count == (1 if is_correction else 2)


@pytest.fixture
def charts(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> installer.ChartInstaller:
    """An installer that manages the installed release shop/db, and the unfinished release shop/web."""
    monkeypatch.setattr(managed_releases, "put", lambda _, stored: stored)
    monkeypatch.setattr(
        managed_releases, "get", lambda _: ManagedReleases(releases={"shop/db": Outcome("a"), "shop/web": Outcome()})
    )
    monkeypatch.setattr(ReleaseRecords, "trusted", lambda _: [])
    charts = installer.ChartInstaller(MagicMock(), tmp_path, Mock(), Mock())
    charts._managed = managed_releases.get(Mock())
    return charts


def test_helm_runs_for_as_long_as_the_update_does(
    charts: installer.ChartInstaller, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def start_helm(*arguments: Any) -> Mock:
        monkeypatch.setattr(installer, "time", Mock(monotonic=lambda: float("inf")))
        *_, heartbeat, _ = arguments
        return Mock(install=lambda _: heartbeat())

    monkeypatch.setattr(installer, "Helm", start_helm)
    monkeypatch.setattr(stored_approvals, "running", lambda *_: STARTED)
    release = HelmRelease("shop/web", "new", tmp_path, "")
    assert charts._run_helm(Mock(), Mock(), STARTED, release.title, release, None) == Outcome("new")


@pytest.mark.parametrize(("state", "is_allowed"), [(State.RUNNING, False), (State.FAILED, True)])
def test_no_release_is_rolled_back_while_the_hook_of_another_runs(
    charts: installer.ChartInstaller, monkeypatch: pytest.MonkeyPatch, state: State, is_allowed: bool
) -> None:
    migration = Hook("Job shop/migrate", "10:00", state, [])
    monkeypatch.setattr(hooks, "of_unfinished_run", lambda _, title: [migration] if title == "shop/web" else [])
    assert charts._hooks_allow(replace(STARTED, is_rollback=True), "shop/db", None) == is_allowed
    assert charts._managed.hooks["shop/db"].hook == ("" if is_allowed else migration.title)


def test_the_update_shows_why_a_release_cannot_be_saved(
    charts: installer.ChartInstaller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Checkpoint, "begin", Mock(side_effect=ApiError(400, "the webhook says no")))
    with pytest.raises(ApiError):
        charts._operate(Mock(), STARTED, "shop/db", None, None)
    assert "the webhook says no" in charts._managed.describe_unfinished("shop/db")
    assert charts._managed.releases["shop/db"].digest == "a"
