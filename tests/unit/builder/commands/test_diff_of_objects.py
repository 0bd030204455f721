"""`doit diff` names Kubernetes objects, not the files that contain them."""

import json
from dataclasses import replace
from pathlib import Path

from nodebake.agent.controller import inventory
from nodebake.builder.commands import diff
from nodebake.builder.model.cluster import ManifestFile
from nodebake.builder.model.resources import resource
from nodebake.builder.render import kinds
from nodebake.builder.util.compact_json import Object
from tests.support.builder.build_host import Host

SECRET = resource("v1", "Secret", "login", stringData={"password": "first-password"})
SETTINGS = resource("v1", "ConfigMap", "settings")
POLICY = resource("networking.k8s.io/v1", "NetworkPolicy", "web")
CUSTOM_POLICY = resource("example.com/v1", "NetworkPolicy", "web")


def test_added_changed_and_removed_objects_are_named(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.build(host.file("ha.yaml"))
    build = host.create_build(tmp_path / "ha.yaml", debian="locked")

    def manifests(name: str, *objects: Object) -> tuple[ManifestFile]:
        return (ManifestFile(host.file(name, "\n".join(map(json.dumps, objects))), "shop"),)

    changed = {**SECRET, "stringData": {"password": "second-password"}}
    old = replace(build.cluster, extra_objects=manifests("old.json", SETTINGS, SECRET, POLICY))
    new = replace(build.cluster, extra_objects=manifests("new.json", changed, CUSTOM_POLICY, SETTINGS))
    assert diff.describe(replace(build, cluster=new), old).text.splitlines() == [
        "changed contents: extraObjects",
        "control-1:",
        "  ~ /etc/nodebake/inventory.json",
        "  + object NetworkPolicy.example.com shop/web",
        "  - object NetworkPolicy.networking.k8s.io shop/web",
        "  ~ object Secret shop/login",
        "  the update deletes your removed objects and those of add-ons, except those that hold data",
        "  payload: the same",
        "  restarts nothing",
        "  drain: no",
    ]


def test_build_host_and_machines_use_the_same_titles() -> None:
    for item in (SECRET, resource("apps/v1", "Deployment", "web", namespace="shop")):
        assert kinds.title(item) == inventory.title(item)
