"""Exports give the same objects as clean manifests, and a warning names whatever the cluster does not get."""

import json

import pytest

from nodebake.builder.checks.objects import named_images
from nodebake.builder.commands.validate import run_checks
from nodebake.builder.model.cluster import ManifestFile
from nodebake.builder.render import kinds, operator_objects
from nodebake.builder.site import written_secrets
from nodebake.builder.util.errors import BakeErrors
from tests.support import samples
from tests.support.builder.build_host import FILE, Host

EXPORTED = """\
apiVersion: v1
kind: List
items:
  - apiVersion: v1
    kind: ConfigMap
    metadata: {name: shop, namespace: default, resourceVersion: "227", uid: 00000000-0000-4000-8000-000000000001}
    data: {colour: green}
"""
CLEAN = "{apiVersion: v1, kind: ConfigMap, metadata: {name: shop, namespace: default}, data: {colour: green}}"


def exported(kind, name, owner="", **metadata):
    """Return an object of the namespace shop. The owner is KIND/NAME."""
    metadata |= {"name": name, "namespace": "shop", "uid": name}
    if owner:
        metadata["ownerReferences"] = [
            {"controller": True, **dict(zip(("kind", "name"), owner.split("/"), strict=True))}
        ]
    return json.dumps({"apiVersion": "v1", "kind": kind, "metadata": metadata})


def write(folder, *texts):
    files = [ManifestFile(folder / f"{number}.yaml") for number in range(len(texts))]
    for file, text in zip(files, texts, strict=True):
        file.path.write_text(text)
    return files


def read(folder, *texts):
    """Return the titles of the applied objects, and name -> text of the warnings."""
    manifests, warnings = operator_objects.read(write(folder, *texts))
    texts = {warning.name: warning.text.replace(f"{folder}/", "") for warning in warnings}
    return [kinds.title(manifest.content) for manifest in manifests], texts


def test_an_export_gives_the_same_object_as_a_clean_manifest(tmp_path):
    first, second = operator_objects.load(write(tmp_path, EXPORTED, CLEAN))
    assert first == second
    assert read(tmp_path, EXPORTED) == (["ConfigMap default/shop"], {})


@pytest.mark.parametrize("text", ["", "\n", "# a comment\n---\n", "{apiVersion: v1, kind: List, items: []}"])
def test_a_manifest_without_an_object_is_named(tmp_path, text):
    _, warnings = read(tmp_path, CLEAN, text)
    assert list(warnings) == ["ignored-file:1.yaml"]


@pytest.mark.slow
def test_validation_names_an_empty_file_in_a_directory_without_an_api_server(tmp_path):
    host = Host(tmp_path)
    (host.root / "shop").mkdir()
    host.file("shop/exported.yaml", EXPORTED)
    host.file("shop/empty.yaml", "")
    result = run_checks(host.create_build(host.file("ha.yaml", f"{FILE}extraObjects: [shop]\n")))
    assert not result.errors and "shop/empty.yaml: this manifest has no object" in result.text


def test_exports_that_were_appended_without_a_separator_are_refused(tmp_path):
    first = EXPORTED + "metadata: {resourceVersion: ''}\n"
    second = first.replace("name: shop", "name: other")
    with pytest.raises(BakeErrors, match=r"0.yaml:9: .*a second object begins"):
        read(tmp_path, first + second)
    assert len(read(tmp_path, f"{first}---\n{second}")[0]) == 2


def test_an_object_with_items_is_not_taken_for_an_empty_list(tmp_path):
    cart = "{apiVersion: a.test/v1, kind: Cart, metadata: {name: a}, items: []}"
    with pytest.raises(BakeErrors, match=r"0.yaml:1: .*count as a List"):
        read(tmp_path, cart)
    assert read(tmp_path, f"{{apiVersion: v1, kind: List, items: [{cart}]}}")[0] == ["Cart.a.test a"]


def test_a_list_in_a_list_is_refused_as_by_kubectl(tmp_path):
    with pytest.raises(BakeErrors, match="inside another List"):
        read(tmp_path, "{apiVersion: v1, kind: List, items: [{apiVersion: v1, kind: List, items: []}]}")


def test_owned_objects_are_left_to_their_owners_in_any_file(tmp_path):
    owned = [
        exported("ReplicaSet", "web-1", "Deployment/web"),
        exported("Pod", "web-1-a", "ReplicaSet/web-1"),
        exported("Pod", "web-2-a", "ReplicaSet/web-2", labels={"pod-template-hash": "2"}),
        exported("PersistentVolumeClaim", "scratch", "Pod/web-1-a"),
        exported("ConfigMap", "kube-root-ca.crt"),
    ]
    titles, warnings = read(tmp_path, "\n".join(owned), exported("Deployment", "web"))
    assert titles == ["Deployment shop/web"]
    assert list(warnings) == ["skipped-object:0.yaml"]
    assert all(kinds.title(json.loads(text)) in warnings["skipped-object:0.yaml"] for text in owned)


def test_a_token_follows_its_service_account(tmp_path):
    token = "{apiVersion: v1, kind: Secret, metadata: {name: a}, type: kubernetes.io/service-account-token}"
    assert read(tmp_path, token, exported("ServiceAccount", "a"))[0] == ["ServiceAccount shop/a", "Secret a"]


def test_an_exported_token_is_dropped_but_its_file_is_still_secret(tmp_path):
    token = {"type": "kubernetes.io/service-account-token", "data": {"token": "YQ=="}}
    host = Host(tmp_path)
    file = host.file("token.json", json.dumps(json.loads(exported("Secret", "a")) | token))
    build = host.create_build(host.file("ha.yaml", f"{FILE}extraObjects: [token.json]\n"))
    assert "data" not in operator_objects.load(build.cluster.extra_objects)[0]
    assert written_secrets.in_manifests(build) == {file: "the values of the Secret shop/a"}


def test_owned_data_stays(tmp_path):
    data = [exported(kind, "db", "Database/db") for kind in ("Secret", "PersistentVolumeClaim")]
    titles, warnings = read(tmp_path, exported("Database", "db"), *data)
    assert len(titles) == 3 and not warnings


def test_an_object_whose_owner_is_missing_is_applied_and_named(tmp_path):
    titles, warnings = read(tmp_path, exported("Job", "dump-1", "CronJob/dump"))
    assert titles == ["Job shop/dump-1"]
    assert "Job shop/dump-1 without this owner" in warnings["missing-object:CronJob/shop/dump"]


def test_an_object_that_is_left_out_needs_no_image(tmp_path):
    pod = json.loads(exported("Pod", "old", "ReplicaSet/web")) | {"spec": {"containers": [{"image": "old:1"}]}}
    files = write(tmp_path, json.dumps(pod), exported("ReplicaSet", "web"))
    assert named_images.check(samples.ha(extra_objects=tuple(files)), []) == []


def test_a_copy_that_loses_content_is_named_with_both_places(tmp_path):
    _, warnings = read(tmp_path, CLEAN, CLEAN.replace("green", "red").replace(", namespace: default", ""))
    assert (
        "0.yaml:1: the ConfigMap shop is replaced by another copy at 1.yaml:1"
        in warnings["skipped-object:ConfigMap/shop"]
    )
    assert not read(tmp_path, CLEAN, CLEAN, CLEAN.replace("green", "green, size: large"))[1]
