"""The agent reads the records that each release has left in Kubernetes objects."""

import json
import re
from http import HTTPStatus
from pathlib import Path
from unittest.mock import patch

from nodebake.agent.backup import downtime, namespace_restores
from nodebake.agent.backup.hold_owner import Owner
from nodebake.agent.backup_store import bound_claims, series
from nodebake.agent.backup_store.target_status import TargetStatus
from nodebake.agent.controller import inventory_configmap
from nodebake.agent.controller.charts import managed_releases, releases
from nodebake.agent.controller.charts.records import ReleaseRecords
from nodebake.agent.controller.charts.release_rollback import ReleaseRollback
from nodebake.agent.controller.charts.stored_release import Revision, StoredRelease
from nodebake.agent.controller.objects import object_record
from nodebake.agent.controller.objects.checkpoint import Checkpoint, Kind
from nodebake.agent.kube.client import Api, ApiError
from nodebake.agent.restore.application import work
from nodebake.agent.update.command import node_files
from nodebake.agent.update.command.claims import earlier_data, volume_obstacles
from nodebake.agent.update.coordinator import held_claims, readiness, rollout_configmap
from nodebake.agent.volumes import set_aside_list, verified_copies
from nodebake.agent.volumes.directory import Directory, LocalVolume
from nodebake.protocol.updates.rollout import RolloutState
from nodebake.protocol.updates.target import Build
from tests.frozen.samples import Sample


class StoredObjects(Api):
    """Answers GET requests from a directory in which each object's file has its URL path."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def call(self, method, path, body=None, *, query=None, **_):
        assert method == "GET"
        file = self._folder / path.lstrip("/")
        if file.is_file():
            return json.loads(file.read_text())
        if "limit" not in (query or {}):
            raise ApiError(HTTPStatus.NOT_FOUND, path)
        files = [*file.glob("*"), *file.parent.glob(f"namespaces/*/{file.name}/*")]
        items = [json.loads(file.read_text()) for file in sorted(files)]
        return {"metadata": {}, "items": [item for item in items if has_labels(item, query.get("labelSelector", ""))]}


def has_labels(item: dict, selector: str) -> bool:
    labels = item["metadata"].get("labels", {})
    terms = {*labels, *(f"{name}={value}" for name, value in labels.items())}
    return terms.issuperset(filter(None, selector.split(",")))


def test_the_records_describe_the_finished_update(sample: Sample) -> None:
    with sample.read_whole("cluster") as folder:
        api = StoredObjects(folder)
        check_objects(sample, api)
        check_release(api)
        check_rollout(sample, api)
        check_claim(sample, api)
        if sample.version != "0.3.0":  # which has no undo records
            check_checkpoint(sample, api)
        if sample.is_at_least("0.5.0"):
            check_unfinished_restores(api)
            check_nodes(api)


def check_objects(sample: Sample, api: Api) -> None:
    record = inventory_configmap.get(api)
    assert record and record.applied and not record.refused
    assert record.deployed and record.deployed.is_of(Build(sample.generations[-1]))
    assert record.deployed.kubelets.keys() == {"control-1", "worker-1"}
    applied = object_record.get(api)
    assert applied.entries["ConfigMap default/motd"].path == "/api/v1/namespaces/default/configmaps/motd"
    assert applied.entries["Deployment.apps kube-system/coredns"].is_own and not applied.removed
    assert managed_releases.get(api).differing(releases.digests(record.deployed.document)) == []


def check_release(api: Api) -> None:
    stored = managed_releases.get(api)
    assert (stored.generation, list(stored.releases), list(stored.attempts)) == (2, ["default/web"], ["default/web"])
    records = ReleaseRecords(api, "default", "web")
    values = [Revision.read(records, revision["name"]).content["config"] for revision in records.trusted()]
    assert values == [{"message": "installed"}, {"message": "updated"}]
    assert StoredRelease(api, "default/web").objects.keys() == {"Service default/web", "Deployment.apps default/web"}


def check_rollout(sample: Sample, api: Api) -> None:
    with patch.object(rollout_configmap, "Api", return_value=api):
        rollout = rollout_configmap.RolloutConfigMap(sample.machine("control-1"), sample.folder).read()
    assert rollout and rollout.state == RolloutState.FINISHED
    assert rollout.target and rollout.target.build.generation == sample.generations[-1]
    assert readiness.read_baseline(api, rollout.target) == {}, "no workload was down before the update"


def check_claim(sample: Sample, api: Api) -> None:
    claim = {claim.name: claim for claim in bound_claims.read(api, has_target=True)}["default/data"]
    volume = LocalVolume.of(claim.volume)
    assert claim.is_covered and volume and sample.machine(volume.node).exists(f"{volume.path}/note")
    if sample.version == "0.3.0":  # which makes no copies
        return
    assert claim.result.last_good and not claim.result.problem
    record = TargetStatus.read(api)
    if sample.version == "0.4.0":
        [repository] = (sample.unpack("target") / "frozen").glob("restic-*")
        assert list(record.repositories) == [repository.name]
    else:
        assert len(record.targets) == 1 and record.moments.keys() >= {"default", "shop"}
        assert series.continued_by(claim.volume) == claim.uid, "the claim was restored from its own copy"


def check_unfinished_restores(api: Api) -> None:
    """Each held volume belongs to the command that has begun its restore."""
    owners = {name: hold.owner for name, hold in downtime.unfinished(api).items()}
    assert owners == {"default/held": Owner.CLAIM, "shop/data": Owner.NAMESPACE}
    assert work.held_claims(api, "shop") == ["shop/data"]
    assert not work.held_claims(api, "default") and not held_claims.held(api)
    advice = volume_obstacles.unfinished_restore(api)
    assert "kubectl nodebake restore namespace shop" in advice
    assert re.search("kubectl nodebake restore default/held --copy [0-9a-f]{8}", advice)
    [(namespace, progress)] = namespace_restores.read(api).items()
    assert (namespace, progress.has_data) == ("shop", False) and progress.target in TargetStatus.read(api).targets


def check_nodes(api: Api) -> None:
    """The worker lists its set-aside data, and the control plane has verified the copies of that data."""
    [_, worker] = api.items("/api/v1/nodes")
    entries = set_aside_list.of_node(worker).entries
    copied = {entry.uid if entry.is_deleted else entry.copy for entry in entries} - {""}
    assert len(copied) == 4 and verified_copies.of_node(worker).keys() == copied


def check_checkpoint(sample: Sample, api: Api) -> None:
    """The undo records lead back to the installed generation."""
    checkpoint = Checkpoint(api, Build(sample.generations[0]))
    base = checkpoint.base()
    assert base and base.inventory.generation == 1 and "ConfigMap default/motd" in base.entries
    saved = node_files.saved_objects(checkpoint)
    assert saved and "Deployment.apps kube-system/coredns" in saved.objects
    assert checkpoint.read(Kind.OBJECT)["ConfigMap default/motd"]["data"] == {"message": "installed"}
    release = ReleaseRollback(api, "default/web", checkpoint.read(Kind.RELEASE)["default/web"])
    assert release.saved.content["config"] == {"message": "installed"}
    earlier = earlier_data.read(checkpoint)["default/data"]
    assert earlier.id and not earlier.has_returned
    if sample.is_at_least("0.5.0"):
        clones = Directory(sample.machine("worker-1"), sample.volume("default/data")).work
        assert earlier.fingerprint and (clones / earlier.clone / "note").read_text() == "saved\n"
