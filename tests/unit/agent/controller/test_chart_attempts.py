"""Test which revisions of an administrator keep Helm from installing an entry."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest

from nodebake.agent.controller.charts import installer, ledger
from nodebake.agent.controller.charts.records import HelmError, ReleaseRecords
from nodebake.agent.controller.charts.releases import HelmRelease
from nodebake.protocol.helm_records import REVISION_LABEL
from nodebake.protocol.types import Json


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
    monkeypatch.setattr(ledger, "put", lambda _, stored: stored)
    monkeypatch.setattr(installer, "Helm", Mock(return_value=Mock(install=install)))
    charts = installer.ChartInstaller(MagicMock(), tmp_path, Mock(), Mock())
    deployment = Mock(inventory=Mock(generation=2), target=Mock(way_back=None))
    release = HelmRelease("shop/web", "new", tmp_path, "")

    charts._operate(deployment, None, release.title, release, None)
    revisions.append(revision(len(revisions) + 1, "deployed"))
    charts._operate(deployment, None, release.title, release, None)

    assert install.call_count == (1 if is_correction else 2)
