"""Test the payload: the part of an artifact that all machines of one role share."""

from dataclasses import replace
from pathlib import Path

import pytest

from nodebake.builder.artifacts import layers, manual, payload
from nodebake.builder.model.cluster import Role
from nodebake.builder.model.files import File
from nodebake.builder.render.overlays import CURRENT
from nodebake.builder.util.errors import BakeError
from tests.support import samples
from tests.support.builder import artifacts


@pytest.fixture
def parts(tmp_path: Path) -> artifacts.Parts:
    return artifacts.Parts(tmp_path / "cache")


def paths(files: list[File]) -> set[str]:
    return {file.path for file in files}


def names(files: list[File], folder: str) -> set[str]:
    start = f"{CURRENT}/{folder}/"
    return {file.path.removeprefix(start) for file in files if file.path.startswith(start)}


def test_each_role_has_its_programs(parts: artifacts.Parts) -> None:
    cluster = samples.ha()
    programs = set(artifacts.PROGRAMS.split())
    plane = parts.payload(cluster, cluster.control_planes[0])
    assert names(plane, "bin") >= programs
    worker = parts.payload(cluster, cluster.workers[0])
    assert {"kubelet", "kube-proxy", "flanneld", "runc", "ctr"} <= names(worker, "bin")
    assert not {"etcd", "kube-apiserver", "kubectl"} & names(worker, "bin")
    assert names(worker, "cni") == {"bridge", "host-local", "loopback", "portmap"}
    assert {"haproxy", "nft", "python3.13", "iptables-restore"} <= names(worker, "bin")
    external = samples.external_etcd()
    etcd = parts.payload(external, external.etcd_members[0])
    assert names(etcd, "bin") & programs == {"etcd", "etcdctl", "etcdutl"}
    assert not names(etcd, "cni")
    assert "etcd" not in names(parts.payload(external, external.control_planes[0]), "bin")
    balanced = samples.balanced()
    assert not names(parts.payload(balanced, balanced.with_role("load-balancer")[0]), "bin") & programs


def test_every_machine_has_the_manual(parts: artifacts.Parts) -> None:
    """An operator at a machine may have no network, and no copy of the project."""
    cluster = samples.external_etcd()
    for node in (cluster.workers[0], cluster.etcd_members[0], cluster.control_planes[0]):
        files = {file.path: file.data for file in parts.payload(cluster, node)}
        assert all(files[page.path] == page.data for page in manual.files())


def test_without_flannel_there_is_no_flanneld(parts: artifacts.Parts) -> None:
    cluster = samples.ha(pod_network="none")
    assert "flanneld" not in names(parts.payload(cluster, cluster.workers[0]), "bin")


def test_a_layer_s_id_changes_with_every_file(parts: artifacts.Parts) -> None:
    cluster = samples.ha()
    files = parts.payload(cluster, cluster.workers[0])
    before = layers.id_of(files)
    assert len(before) == 16 and layers.id_of(parts.payload(cluster, cluster.workers[0])) == before
    other = parts.fetched("kubelet", b"#!other", "x").path
    for change in (
        {"source": other, "sha256": None},
        {"path": "/opt/nodebake/current/bin/other"},
        {"mode": 0o700},
        {"owner": "etcd"},
    ):
        changed = [replace(file, **change) if file.path.endswith("/bin/kubelet") else file for file in files]
        assert layers.id_of(changed) != before, change
    parts.runtime["bin/nft"].write_bytes(b"#!other")
    assert layers.id_of(parts.payload(cluster, cluster.workers[0])) != before


def test_a_missing_program_is_an_error(parts: artifacts.Parts) -> None:
    cluster = samples.ha()
    parts.binaries["kubernetes"] = [fetched for fetched in parts.binaries["kubernetes"] if fetched.name != "runc"]
    with pytest.raises(BakeError, match="no component provides runc"):
        parts.payload(cluster, cluster.workers[0])


def test_units_are_enabled_by_links() -> None:
    unit = b"[Unit]\nWants=x\n[Install]\n# a word\nWantedBy=multi-user.target other.target\nAlias=b.service\n"
    links = {
        file.path: file.link
        for file in payload.wanted_links(
            [
                File("/etc/systemd/system/a.service", data=unit),
                File("/etc/systemd/system/t@.service", data=unit),
                File("/etc/systemd/system/a.service.d/10.conf", data=unit),
                File("/etc/systemd/system/other.target.wants/a.service", link="../a.service"),
            ]
        )
    }
    assert links == {
        "/etc/systemd/system/multi-user.target.wants/a.service": "../a.service",
        "/etc/systemd/system/b.service": "a.service",
    }


@pytest.mark.parametrize("role", ["worker", "control-plane"])
def test_all_units_with_an_install_section_are_enabled(parts: artifacts.Parts, role: Role) -> None:
    cluster = samples.ha()
    files = parts.payload(cluster, cluster.with_role(role)[0])
    units = [file for file in files if file.path.endswith(".service") and b"WantedBy=multi-user" in (file.data or b"")]
    assert units
    for unit in units:
        assert f"/etc/systemd/system/multi-user.target.wants/{unit.path.rpartition('/')[2]}" in paths(files)


def test_a_worker_payload_contains_no_worker_s_name(parts: artifacts.Parts) -> None:
    cluster = samples.ha()
    more = replace(cluster, nodes=(*cluster.nodes, samples.node("worker-4", "worker", 24)))
    files = parts.payload(cluster, cluster.workers[0])
    assert files == parts.payload(more, more.workers[0])
    pages = manual.files()  # their examples have such names
    assert not [file.path for file in files if b"worker-1" in (file.data or b"") and file not in pages]


def test_roles_share_all_layers_but_the_last(parts: artifacts.Parts) -> None:
    cluster = samples.ha()
    plane = payload.by_layer(payload.files(cluster, "control-plane", "amd64", parts.binaries, ""))
    worker = payload.by_layer(payload.files(cluster, "worker", "amd64", parts.binaries, ""))
    assert list(worker) == ["agent", "runc", "containerd", "network", "kubelet", "role"]
    assert [name for name in plane if plane[name] != worker.get(name)] == ["etcd", "control-plane", "role"]
    assert not [file.path for file in plane["role"] if file.source], "this layer changes with each other layer"


@pytest.mark.parametrize("record", [None, "", "[]", "{}"])
def test_a_missing_or_damaged_record_is_an_error(record: str | None, tmp_path: Path) -> None:
    target = tmp_path / "worker-amd64.json"
    if record is not None:
        target.write_text(record)
    with pytest.raises(BakeError, match=r"cannot read the payload.s record"):
        payload.read_record(target, "release")
