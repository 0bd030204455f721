"""Helm's records among saved objects may be a tenant's work."""

import base64
import json
from unittest.mock import Mock

import pytest

from nodebake.agent.controller.charts import managed_releases
from nodebake.agent.controller.charts.managed_releases import ManagedReleases, Outcome
from nodebake.agent.controller.charts.saved_releases import adopt, describe_saved
from nodebake.agent.controller.inventory_configmap import pack
from nodebake.protocol.errors import AgentError
from nodebake.protocol.kubernetes.helm_records import REVISION_LABEL
from nodebake.protocol.types import Json


def record(version: str, status: str = "deployed", *, is_trusted: bool = True) -> Json:
    labels = {"owner": "helm", "name": "app", "version": version, "status": status}
    if is_trusted:
        labels[REVISION_LABEL] = version
    return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": version, "namespace": "shop", "labels": labels}}


def test_records_without_content_are_described_in_the_order_of_their_numbers() -> None:
    [saved] = describe_saved([record("10", "failed"), record("9"), record("latest")])
    assert (saved.revision, saved.status, saved.objects, saved.is_trusted) == (10, "failed", [], True)


@pytest.mark.parametrize(
    "content", ["[" * 100_000, json.dumps({"manifest": "{apiVersion: [1], kind: A, metadata: {name: a}}"})], ids=len
)
def test_a_malformed_record_has_no_objects(content: str) -> None:
    data = {"release": base64.b64encode(pack(content.encode()).encode()).decode()}
    [saved] = describe_saved([record("1", is_trusted=False) | {"data": data}])
    assert (saved.objects, saved.chart, saved.is_trusted) == ([], "", False)


def test_the_history_of_an_uninstalled_release_is_no_release() -> None:
    assert describe_saved([record("1", "superseded"), record("2", "uninstalled")]) == []


def test_a_tenants_record_does_not_replace_those_of_a_managed_release(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(managed_releases, "get", lambda _: ManagedReleases(releases={"shop/app": Outcome("digest")}))
    api = Mock()
    with pytest.raises(AgentError, match="a user of the namespace may have written"):
        adopt(api, "shop", [record("1"), record("2", is_trusted=False)])
    assert not api.mock_calls
