"""Read a namespace's objects from the real API server, and store them with the real rclone and age."""

import gzip
import json
import subprocess
from unittest.mock import Mock

import pyrage
import pytest
import yaml

from nodebake.agent.backup import object_collector
from nodebake.agent.backup_store import objects
from nodebake.agent.etcd import backup_target
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.kube.client import MERGE
from nodebake.builder.model.cluster import BackupTarget
from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from tests.support import samples
from tests.support.applications.chart_site import definition
from tests.support.backup import backup_programs
from tests.support.kubernetes.plane import begun, eventually, is_ready
from tests.support.machines.layout import on_loopback

pytestmark = pytest.mark.built

SHOP = "/api/v1/namespaces/shop"
STORAGE = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
POD = {"containers": [{"name": "a", "image": "a"}], "restartPolicy": "Never"}


@pytest.fixture(scope="module")
def api(module_path, binaries):
    with begun(module_path, binaries, on_loopback(samples.single())) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin) and stand.found("/api/v1/namespaces/default"), "ready")
        yield stand.admin


def create(api, path, name, metadata=None, **fields):
    return api.call("POST", path, {"metadata": {"name": name, **(metadata or {})}, **fields})


def of_release(namespace):
    annotations = {"meta.helm.sh/release-namespace": namespace}
    return {"labels": {"app.kubernetes.io/managed-by": "Helm"}, "annotations": annotations}


def titles(found):
    return {f"{item['kind']} {item['metadata']['name']}" for item in found.items}


def test_what_a_restore_needs_is_collected_and_nothing_that_changes_by_itself(api):
    crd = yaml.safe_load(definition("Widget"))
    api.call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", crd)
    version = f"{crd['spec']['group']}/{crd['spec']['versions'][0]['name']}"
    create(api, "/api/v1/namespaces", "shop")
    create(api, f"{SHOP}/serviceaccounts", "default")
    owned = {
        "ownerReferences": [{"apiVersion": version, "kind": "Widget", "name": "a", "uid": "1", "controller": True}]
    }
    for number in range(11):
        create(api, f"{SHOP}/configmaps", f"generated-{number}", owned)
    create(api, f"{SHOP}/configmaps", "settings")
    create(api, f"{SHOP}/secrets", "password", owned, stringData={"a": "b"})
    create(api, f"{SHOP}/secrets", "sh.helm.release.v1.shop.v1", type="helm.sh/release.v1")
    claim = create(api, f"{SHOP}/persistentvolumeclaims", "data", owned, spec={**STORAGE, "volumeName": "share"})
    share = {"capacity": {"storage": "1Gi"}, "nfs": {"server": "192.0.2.1", "path": "/"}}
    share |= {"accessModes": ["ReadWriteOnce"], "claimRef": {"namespace": "shop", "name": "data"}}
    create(api, "/api/v1/persistentvolumes", "share", spec=share)
    create(api, f"{SHOP}/pods", "migration", spec=POD)
    api.call("PATCH", f"{SHOP}/pods/migration/status", {"status": {"phase": "Succeeded"}}, kind=MERGE)
    for namespace in ("shop", "other"):
        create(api, "/apis/rbac.authorization.k8s.io/v1/clusterroles", f"{namespace}:reader", of_release(namespace))
    eventually(lambda: version in api.text("/apis"), "the API is served")
    widgets = f"/apis/{version}/namespaces/shop/{crd['spec']['names']['plural']}"
    create(api, widgets, "a", apiVersion=version, kind="Widget")
    eventually(lambda: "Widget a" in titles(object_collector.Collector(api).collect("shop")), "the API is discovered")

    first = object_collector.Collector(api).collect("shop")
    assert not first.gaps
    assert titles(first) == {
        "Namespace shop",
        "ServiceAccount default",
        "ConfigMap settings",
        "Secret password",
        "Secret sh.helm.release.v1.shop.v1",
        "PersistentVolumeClaim data",
        "PersistentVolume share",
        "ClusterRole shop:reader",
        "Widget a",
        f"CustomResourceDefinition {crd['metadata']['name']}",
    }
    assert claim["metadata"]["uid"] in json.dumps(first.items)

    create(api, f"{SHOP}/events", "news", involvedObject={"namespace": "shop"})
    create(api, "/apis/coordination.k8s.io/v1/namespaces/shop/leases", "leader")
    api.call("PATCH", f"{SHOP}/persistentvolumeclaims/data/status", {"status": {"phase": "Bound"}}, kind=MERGE)
    assert object_collector.Collector(api).collect("shop") == first

    api.call("DELETE", SHOP)
    assert "shop" not in [item["metadata"]["name"] for item in object_collector.namespaces(api)]


def test_collectors_share_only_recent_answers_about_the_whole_cluster(api, monkeypatch):
    def collect(namespace):
        requests.reset_mock()
        return titles(object_collector.Collector(api, survey.renewed()).collect(namespace))

    survey = object_collector.Survey()
    requests = Mock(wraps=api._request)
    monkeypatch.setattr(api, "_request", requests)
    monkeypatch.setattr(object_collector, "_RECENT_S", 600)
    create(api, "/api/v1/namespaces/kube-public/configmaps", "any")
    collect("default")
    first_count = requests.call_count
    create(api, "/api/v1/namespaces", "later")
    create(api, "/api/v1/namespaces/later/configmaps", "settings")
    assert collect("later") == {"Namespace later", "ConfigMap settings"} and requests.call_count < first_count / 3

    create(api, "/api/v1/namespaces/later/limitranges", "first-of-its-kind")
    create(api, "/apis/rbac.authorization.k8s.io/v1/clusterroles", "later:reader", of_release("later"))
    monkeypatch.setattr(object_collector, "_RECENT_S", 0)
    assert collect("later") >= {"LimitRange first-of-its-kind", "ClusterRole later:reader"}


def test_huge_objects_and_a_silent_api_are_gaps_and_the_rest_is_collected(api, monkeypatch):
    monkeypatch.setattr(object_collector, "_MEMORY", 2_000_000)
    create(api, "/api/v1/namespaces", "huge")
    create(api, "/api/v1/namespaces/huge/secrets", "password")
    for number in range(3):
        create(api, "/api/v1/namespaces/huge/configmaps", f"large-{number}", data={"a": "a" * 900_000})
    found = object_collector.Collector(api).collect("huge")
    assert titles(found) == {"Namespace huge", "Secret password"}
    assert found.gaps == ("the configmaps are missing: the namespace's objects need more than 2 MB of memory",)

    for group in ("silent.example.org", "metrics.k8s.io"):
        spec = {"group": group, "version": "v1", "groupPriorityMinimum": 9, "versionPriority": 9}
        spec |= {"service": {"namespace": "huge", "name": "absent"}, "insecureSkipTLSVerify": True}
        create(api, "/apis/apiregistration.k8s.io/v1/apiservices", f"v1.{group}", spec=spec)
    eventually(lambda: object_collector.Collector(api).collect("default").gaps, "the API is known")
    found = object_collector.Collector(api).collect("default")
    assert found.gaps == ("the objects of silent.example.org/v1 are missing: that API does not answer",)
    assert "Namespace default" in titles(found)


@pytest.mark.needs("age")
def test_files_are_reused_repaired_and_readable_after_a_new_key(tmp_path, monkeypatch):
    system = System(tmp_path / "machine")
    old_key, new_key = (pyrage.x25519.Identity.generate() for _ in range(2))
    write_atomic(system.path(paths.NODE_JSON), '{"cluster": "ha"}')
    write_atomic(system.path(paths.OBJECTS_KEY), f"{old_key}\n")
    programs = backup_programs.unpack(tmp_path)
    (tmp_path / "disk").mkdir()
    backup_programs.configure(system, BackupTarget(str(tmp_path / "disk")), programs)
    monkeypatch.setattr(backup_target, "_is_top_of_disk", lambda _: True)
    folder = tmp_path / "disk/ha/objects"
    saved = objects.Objects([{"kind": "Secret"}], ("a gap",))
    with backup_target.attached(system) as target:
        name = objects.save(target, saved)
        content = (folder / name).read_bytes()
        assert objects.save(target, saved) == name and (folder / name).read_bytes() == content

        other = objects.save(target, objects.Objects([]))
        for wrong in (content[:-1], (folder / other).read_bytes()):
            (folder / name).write_bytes(wrong)
            with pytest.raises(AgentError, match="damaged"):
                objects.load(target, name)
        assert objects.save(target, saved) == name

        write_atomic(system.path(paths.OBJECTS_KEY), f"{new_key}\n{old_key}\n")
        newer = objects.save(target, saved)
        assert objects.load(target, newer) == saved
        assert objects.load(target, name) == objects.Objects(saved.items, saved.gaps, has_retired_key=True)
        with pytest.raises(pyrage.DecryptError):
            pyrage.decrypt((folder / newer).read_bytes(), [old_key])
        objects.delete_except(target, [name, newer])
    assert {file.name for file in folder.iterdir()} == {name, newer}
    plain = subprocess.check_output(["age", "-d", "-i", system.path(paths.OBJECTS_KEY), folder / name])
    assert json.loads(gzip.decompress(plain))["items"] == saved.items
