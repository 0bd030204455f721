"""No Job of a withdrawn update gets the data that a rollback has returned."""

from unittest.mock import Mock

import pytest

from nodebake.agent.controller.objects import object_record
from nodebake.agent.update.coordinator import newer_pods
from nodebake.protocol.types import Json

ENDING = {"deletionTimestamp": "2020-01-01T00:00:00Z"}


@pytest.fixture(autouse=True)
def no_record(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(object_record, "get", lambda _: object_record.ObjectRecord())


def item(name: str, owner_kind: str, owner: str, spec: Json, status: Json) -> Json:
    reference = {"kind": owner_kind, "name": owner, "uid": owner, "controller": True}
    metadata = {"name": name, "namespace": "shop", "uid": name, "ownerReferences": [reference]}
    return {"metadata": metadata, "spec": spec, "status": status}


def job_spec(image: str) -> Json:
    return {"template": {"spec": {"containers": [{"image": image}]}}}


def api_with(**lists: list[Json]) -> Mock:
    return Mock(items=lambda path, **_: lists.get(path.rpartition("/")[2], []))


def test_the_pod_of_a_deleted_job_has_to_end() -> None:
    pod = item("migrate-a", "Job", "migrate", {}, {"phase": "Running"})
    assert not newer_pods.end(api_with(pods=[pod]), "shop", {}, ())
    pod["metadata"] |= ENDING
    assert newer_pods.end(api_with(pods=[pod]), "shop", {}, ()) == ["Pod shop/migrate-a"]


def test_only_the_unfinished_newer_job_of_a_cron_job_is_deleted() -> None:
    metadata = {"name": "tidy", "uid": "tidy", "labels": {"app.kubernetes.io/managed-by": "Helm"}}
    cron_job = {"metadata": metadata, "spec": {"jobTemplate": {"spec": job_spec("app:1")}}}
    jobs = [
        item("newer", "CronJob", "tidy", job_spec("app:2"), {}),
        item("ended", "CronJob", "tidy", job_spec("app:2"), {"conditions": [{"type": "Failed", "status": "True"}]}),
        item("earlier", "CronJob", "tidy", job_spec("app:1"), {}),
        item("other", "CronJob", "unmanaged", job_spec("app:2"), {}),
    ]
    pods = [item("newer-a", "Job", "newer", {}, {"phase": "Running"})]
    api = api_with(cronjobs=[cron_job], jobs=jobs, pods=pods)
    assert newer_pods.end(api, "shop", {}, ()) == ["Job.batch shop/newer", "Pod shop/newer-a"]
    jobs[0]["metadata"] |= ENDING
    pods.clear()
    assert not newer_pods.end(api, "shop", {}, ())
    assert [call.args[:2] for call in api.call.call_args_list] == [
        ("DELETE", "/apis/batch/v1/namespaces/shop/jobs/newer")
    ]
