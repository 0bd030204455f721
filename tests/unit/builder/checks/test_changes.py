"""Reject changes that a running cluster cannot apply, with their location and a remedy."""

import json
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from nodebake.builder.checks import changes
from nodebake.builder.sources import components
from nodebake.builder.tasks.prepare import prepare_build
from nodebake.builder.util.errors import BakeErrors, Location
from tests.support import samples
from tests.support.builder.build_host import Host
from tests.support.builder.cluster_files import merged

CLUSTER = """\
apiVersion: nodebake/v1
name: c
machineNetwork: {subnet: 192.168.10.0/24, interface: eno1}
networking: {podSubnet: 10.244.0.0/16, serviceSubnet: 10.96.0.0/16, dnsDomain: cluster.local, nodeCIDRMaskSize: 24,
  podNetwork: flannel, flannelBackend: vxlan}
kubelet: {maxPods: 100}
addons: {storageClasses: [local]}
extraObjects: [more.yaml]
nodes:
  - {name: p1, role: control-plane, address: 192.168.10.11}
  - {name: p2, role: control-plane, address: 192.168.10.12}
  - {name: p3, role: control-plane, address: 192.168.10.13}
  - {name: w1, role: worker, address: 192.168.10.21, volumes: [{name: data, path: /srv/data, size: 1Gi}]}
pools:
  - {name: w, role: worker, count: 3, firstAddress: 192.168.10.31}
"""
MANIFEST = """\
apiVersion: batch/v1
kind: Job
metadata: {name: migrate, namespace: default}
spec:
  template:
    spec:
      restartPolicy: Never
      containers: [{name: it, image: registry.example.internal/it, args: [one]}]
---
apiVersion: v1
kind: Secret
metadata: {name: login, namespace: default}
immutable: true
stringData: {password: first-password}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: default}
spec: {clusterIP: 10.96.0.50, ports: [{port: 80}]}
"""


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


def bake(host: Host, text: str = CLUSTER, manifest: str = MANIFEST, **arguments: Any) -> None:
    host.file("more.yaml", manifest)
    host.build(host.file("c.yaml", text), **arguments)


def refused(host: Host, text: str = CLUSTER, manifest: str = MANIFEST, accept: str = "") -> list[tuple[str, str, str]]:
    """Return (file:line:column, message, remedy) for each change that the first step of a build refuses."""
    host.file("more.yaml", manifest)
    with pytest.raises(BakeErrors) as caught:
        prepare_build(host.create_build(host.file("c.yaml", text), accept=accept))
    errors = []
    for error in caught.value.errors:
        assert isinstance(error.where, Location) and error.remedy
        errors.append((str(error.where).removeprefix(f"{host.root}/"), error.problem, error.remedy))
    return errors


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "place", "message"),
    [
        ("10.244.0.0/16", "10.0.0.0/12", "c.yaml:4:25", "podSubnet .* from 10.244.0.0/16 to 10.0.0.0/12"),
        ("10.96.0.0/16", "10.97.0.0/16", "c.yaml:4:55", "serviceSubnet .* from 10.96.0.0/16 to 10.97.0.0/16"),
        ("cluster.local", "c.internal", "c.yaml:4:80", "dnsDomain .* from cluster.local to c.internal"),
        ("Size: 24", "Size: 25", "c.yaml:4:113", "nodeCIDRMaskSize .* from 24 to 25"),
        ("Network: flannel", "Network: none", "c.yaml:5:15", "podNetwork .* from flannel to none"),
        ("vxlan", "host-gw", "c.yaml:5:40", "flannelBackend .* from vxlan to host-gw"),
        ("168.10.12", "168.10.14", "c.yaml:11:46", "address of p2 .* from 192.168.10.12 to 192.168.10.14"),
        ("w1, role: worker", "w1, role: worker, taints: []", "", ""),
        ("168.10.21", "168.10.22", "", ""),
        ("firstAddress: 192.168.10.31", "firstAddress: 192.168.10.41", "", ""),
        ("name: p3", "name: p4", "", ""),
        ("kubelet: {maxPods: 100}", "kubelet: {maxPods: 90}", "", ""),
        ("/srv/data", "/srv/other", "c.yaml:13:63", "spec.local of PersistentVolume w1-data"),
    ],
)
def test_fixed_settings_cannot_change(host: Host, old: str, new: str, place: str, message: str) -> None:
    """A change without an expected location is one that a running cluster supports."""
    bake(host)
    assert old in CLUSTER
    changed = CLUSTER.replace(old, new)
    if not place:
        bake(host, changed)
        return
    [(where, said, remedy)] = refused(host, changed)
    assert (where, bool(re.search(message, said))) == (place, True), (where, said)
    bake(host, changed, accept=remedy.rpartition(" accept=")[2])
    bake(host)  # the base's value needs no permission


def test_an_accepted_change_disables_no_other_guard(host: Host) -> None:
    bake(host)
    changed = CLUSTER.replace("10.96.0.0/16", "10.97.0.0/16")
    with pytest.raises(BakeErrors, match=r"cannot change networking\.dnsDomain"):
        bake(host, changed.replace("cluster.local", "c.internal"), accept="networking.serviceSubnet")
    bake(host, changed, accept="networking.serviceSubnet")
    assert '"accepted": ["networking.serviceSubnet"]' in (host.root / "c.history").read_text()
    bake(host, changed.replace("kubelet: {maxPods: 100}", "kubelet: {maxPods: 90}"), since=2)
    [(_, message, _)] = refused(host)
    assert "serviceSubnet of a running cluster from 10.97.0.0/16" in message, "the base has moved"


def test_roles_and_all_etcd_members_cannot_change(host: Host) -> None:
    bake(host)
    swapped = CLUSTER.replace("p3, role: control-plane", "p3, role: worker").replace(
        "w1, role: worker", "w1, role: control-plane"
    )
    assert [(where, message) for where, message, _ in refused(host, swapped)] == [
        ("c.yaml:12:22", "cannot change the role of p3 in a running cluster from control-plane to worker"),
        ("c.yaml:13:22", "cannot change the role of w1 in a running cluster from worker to control-plane"),
    ]
    [(where, message, remedy)] = refused(host, CLUSTER.replace("name: p", "name: q"))
    assert (where, "data is on p1, p2, p3" in message) == ("c.yaml:10:12", True)
    assert "Changing a running cluster" in remedy


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "place", "message"),
    [
        ("args: [one]", "args: [two]", "more.yaml:3:12", "spec.template of Job default/migrate"),
        ("first-password", "other-password", "more.yaml:12:12", "stringData of Secret default/login"),
        ("10.96.0.50", "10.96.0.51", "more.yaml:18:12", "spec.clusterIP of Service default/web"),
        ("clusterIP: 10.96.0.50, ", "", "", ""),
        ("port: 80", "port: 81", "", ""),
        ("name: migrate", "name: migrate-2", "", ""),
    ],
)
def test_immutable_fields_of_objects_cannot_change(host: Host, old: str, new: str, place: str, message: str) -> None:
    bake(host)
    assert old in MANIFEST
    changed = MANIFEST.replace(old, new)
    if not place:
        bake(host, manifest=changed)
        return
    [(where, said, _)] = refused(host, manifest=changed)
    assert (where, message in said) == (place, True), (where, said)
    assert "-password" not in (host.root / "c.history").read_text()


def test_custom_resources_with_a_known_kind_can_change(host: Host) -> None:
    """A custom resource may be called Job. A Pod without a spec is rejected only by the API server."""
    custom = MANIFEST.replace("batch/v1", "batch.example.com/v1")
    custom += "---\n{apiVersion: v1, kind: Pod, metadata: {name: x}}\n"
    custom += f"---\n{json.dumps(samples.definition('batch.example.com', 'Job'))}\n"
    bake(host, manifest=custom)
    bake(host, manifest=custom.replace("[one]", "[two]"))


def test_removed_objects_are_still_compared(host: Host) -> None:
    bake(host)
    bake(host, manifest=MANIFEST[MANIFEST.index("---") + 4 :])
    [(_, message, _)] = refused(host, manifest=MANIFEST.replace("[one]", "[two]"))
    assert "Job default/migrate" in message


def test_the_last_account_cannot_be_removed(host: Host) -> None:
    bake(host, merged(CLUSTER, f'access: {{machineUsers: [{{name: ops, sshAuthorizedKeys: ["{samples.SSH_KEY}"]}}]}}'))
    with pytest.raises(BakeErrors, match="cannot remove the last account"):
        bake(host)


@pytest.mark.parametrize("pool", ["count: 2", "count: 3, removed: [w-3]"])
def test_the_name_of_a_denied_machine_returns_only_if_accepted(host: Host, pool: str) -> None:
    bake(host, merged(CLUSTER, "access: {denied: [w-3]}"))
    without = CLUSTER.replace("count: 3", pool)
    bake(host, without)
    bake(host, without.replace("maxPods: 100", "maxPods: 90"))
    [(_, problem, remedy)] = refused(host, CLUSTER, accept="returningMachines")
    assert "cannot add w-3 again" in problem and "accept=access.denied" in remedy
    bake(host, CLUSTER, accept="access.denied,returningMachines")


def test_a_failed_build_fixes_no_settings(host: Host) -> None:
    file = host.file("c.yaml", CLUSTER)
    host.file("more.yaml", MANIFEST)
    prepare_build(host.create_build(file))
    bake(host, CLUSTER.replace("cluster.local", "other.local"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "last", "accepted"),
    [
        ("kubernetes", "v1.36.9", True),
        ("kubernetes", "v1.35.0", False),
        ("kubernetes", "v1.38.0", False),
        ("etcd", "v3.6.1", True),
        ("etcd", "v3.5.9", False),
    ],
)
def test_minor_versions_cannot_be_skipped(host: Host, name: str, last: str, accepted: bool) -> None:
    """Another version of Nodebake made the last build."""
    bake(host)
    build = host.create_build(host.root / "c.yaml")
    facts = {**build.ownership.history().facts, "state": {}}
    facts[changes.Restricted.VERSIONS] = {**facts[changes.Restricted.VERSIONS], name: last}
    build.ownership.change_history(lambda history: replace(history, records=()).extended(facts), build.secrets)
    if accepted:
        bake(host)
        return
    with pytest.raises(BakeErrors) as caught:
        bake(host)
    assert f"cannot change {name} of a running cluster from {last} to v" in str(caught.value)


def test_kubernetes_version_advances_by_one_minor_version(host: Host) -> None:
    def at(version: str) -> str:
        return f"kubernetes: {{version: {version}}}\n{CLUSTER}"

    bake(host, at("v1.35.12"))
    [(place, message, remedy)] = refused(host, at("v1.37.3"))
    assert place == "c.yaml:1:23" and message.endswith("from v1.35.12 to v1.37.3: that skips a minor version")
    assert remedy.startswith("write kubernetes.version: v1.35.12, or")
    bake(host, at("v1.36.8"))
    bake(host, at("v1.37.3"))
    [(place, message, _)] = refused(host, at("v1.36.8"))  # no second error for etcd
    assert place == "c.yaml:1:23" and message.endswith("from v1.37.3 to v1.36.8: that is a downgrade")


@pytest.mark.slow
def test_release_candidates_precede_their_release(host: Host) -> None:
    bake(host)
    for version in ("v1.38.0-rc.0", "v1.38.0-rc.1", "v1.38.0"):
        bake(host, f"kubernetes: {{version: {version}}}\n{CLUSTER}")
    [(_, message, _)] = refused(host, f"kubernetes: {{version: v1.38.0-rc.1}}\n{CLUSTER}")
    assert message.startswith("cannot downgrade kubernetes from v1.38.0 to v1.38.0-rc.1")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("key", "line"),
    [
        ("versions.runc", "versions: {runc: v1.5.99}"),
        ("versions.runc", "versions: {runc: v1.99.0}"),
        ("versions.etcd", "versions: {etcd: v3.7.99}"),
        ("kubernetes.version", "kubernetes: {version: v1.37.99}"),
    ],
)
def test_removing_a_patch_is_a_downgrade(host: Host, key: str, line: str) -> None:
    bake(host)
    bake(host, f"{line}\n{CLUSTER}")
    [(_, message, remedy)] = refused(host, CLUSTER)
    assert message.startswith("cannot downgrade") and remedy.endswith(f"accept={key}")
    assert host.build(host.root / "c.yaml", accept=key) == 3


def test_other_defaults_are_checked_with_an_unchanged_cluster_file(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    bake(host)
    pinned = components.load_components()
    older = pinned | {"runc": pinned["runc"].at("v1.1.0"), "etcd": pinned["etcd"].at("v3.5.0")}
    monkeypatch.setattr(components, "load_components", lambda: older)
    assert refused(host, CLUSTER)[-1][2].endswith("accept=versions.etcd,versions.runc")


def test_digests_of_objects_need_the_secret_key() -> None:
    """Readers of the record cannot use it to guess passwords."""
    secret = {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": "a"},
        "immutable": True,
        "data": {"password": "MTIz"},
    }
    first, other = (dict(changes._digests(secret, key))["data"] for key in (b"1" * 32, b"2" * 32))
    assert first != other


def test_a_new_disk_for_etcd_is_refused_only_for_etcds_members(host: Host) -> None:
    bake(host)
    text = CLUSTER + "operatingSystem: {disks: [{device: /dev/disk/by-id/a, mountPoint: /var/lib/etcd}]}\n"
    assert [problem for _, problem, _ in refused(host, text)] == [
        f"cannot change the service disks of {name} from none to /var/lib/etcd (ext4): an update moves no data"
        for name in ("p1", "p2", "p3")
    ]
