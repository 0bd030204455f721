"""Test the payload: the part of an artifact that all machines of one role share."""

from __future__ import annotations

import hashlib
import tarfile
from dataclasses import replace
from pathlib import Path

import pytest

from nodebake.builder.artifacts import payload
from nodebake.builder.model.cluster import Role
from nodebake.builder.model.files import File
from nodebake.builder.render.overlays import CURRENT
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.progress import Lines
from tests.support import artifacts, samples
from tests.support.runbook import RUNBOOK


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
    assert names(worker, "images") == {"pause.tar", "coredns.tar"}
    assert {"haproxy", "nft", "python3.13", "iptables-restore"} <= names(worker, "bin")
    external = samples.external_etcd()
    etcd = parts.payload(external, external.etcd_members[0])
    assert names(etcd, "bin") & programs == {"etcd", "etcdctl", "etcdutl"}
    assert not names(etcd, "images") and not names(etcd, "cni")
    assert "etcd" not in names(parts.payload(external, external.control_planes[0]), "bin")
    balanced = samples.balanced()
    assert not names(parts.payload(balanced, balanced.with_role("load-balancer")[0]), "bin") & programs


def test_every_machine_has_the_runbook(parts: artifacts.Parts) -> None:
    """An operator at a machine may have no network, and no copy of the project."""
    cluster = samples.external_etcd()
    for node in (cluster.workers[0], cluster.etcd_members[0], cluster.control_planes[0]):
        files = {file.path: file.data for file in parts.payload(cluster, node)}
        assert all(files[f"/opt/nodebake/runbook/{page.name}"] == page.read_bytes() for page in RUNBOOK.iterdir())


def test_without_flannel_there_is_no_flanneld(parts: artifacts.Parts) -> None:
    cluster = samples.ha(pod_network="none")
    assert "flanneld" not in names(parts.payload(cluster, cluster.workers[0]), "bin")


def test_the_release_changes_with_every_file(parts: artifacts.Parts) -> None:
    cluster = samples.ha()
    files = parts.payload(cluster, cluster.workers[0])
    before = payload.release_of(files)
    assert len(before) == 16 and payload.release_of(parts.payload(cluster, cluster.workers[0])) == before
    other = parts.fetched("kubelet", b"#!other", "x").path
    for change in (
        {"source": other, "sha256": None},
        {"path": "/opt/nodebake/current/bin/other"},
        {"mode": 0o700},
        {"owner": "etcd"},
    ):
        changed = [replace(file, **change) if file.path.endswith("/bin/kubelet") else file for file in files]
        assert payload.release_of(changed) != before, change
    parts.runtime["bin/nft"].write_bytes(b"#!other")
    assert payload.release_of(parts.payload(cluster, cluster.workers[0])) != before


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
    assert not [file.path for file in files if b"worker-1" in (file.data or b"")]


def test_images_with_the_same_file_name_get_different_names(parts: artifacts.Parts) -> None:
    cluster = samples.ha()
    parts.images += [parts.image("my/app", "a.example/my/app:1"), parts.image("my_app", "b.example/my_app:1")]
    parts.images.append(replace(parts.images[0], reference="another.example/name:1"))
    files = parts.payload(cluster, cluster.workers[0])
    assert len(names(files, "images")) == 4


@pytest.mark.parametrize("record", [None, "", "[]", "{}"])
def test_a_missing_or_damaged_record_is_an_error(record: str | None, tmp_path: Path) -> None:
    target = tmp_path / "worker-amd64.img"
    if record is not None:
        payload.record_beside(target).write_text(record)
    with pytest.raises(BakeError, match=r"cannot read the payload.s record"):
        payload.read_record(target, "release")


# ---- the image, with a program in place of mksquashfs


def tools(folder: Path, script: str) -> Path:
    """Return a folder with a loader that runs a shell script instead of mksquashfs.

    script: reads a tar archive from stdin. Its fifth argument is the path of the image.
    """
    loader = folder / "usr/lib/x86_64-linux-gnu/ld-linux-x86-64.so.2"
    loader.parent.mkdir(parents=True)
    loader.write_text(f"#!/bin/sh\n{script}\n")
    loader.chmod(0o755)
    return folder


def write(files: list[File], target: Path, script: str) -> payload.BuiltPayload:
    return payload.write(
        files,
        target,
        tools(target.parent / "tools", script),
        release="0123456789abcdef",
        title="ha/worker-amd64",
        mtime=artifacts.MTIME,
        progress=Lines(),
        record_extras={"closure": "checked"},
    )


def test_an_image_has_the_programs_at_its_root_and_all_other_files_in_a_folder(
    parts: artifacts.Parts, tmp_path: Path
) -> None:
    cluster = samples.ha()
    files = parts.payload(cluster, cluster.workers[0])
    built = write(files, tmp_path / "worker-amd64.img", 'cat >"$5"')
    data = built.path.read_bytes()
    assert (built.size, built.sha256) == (len(data), hashlib.sha256(data).hexdigest())
    with tarfile.open(built.path) as tar:
        members = {member.name: member for member in tar}
    assert {"bin/kubelet", "cni/bridge", "images/pause.tar", "files/etc/crictl.yaml"} <= {*members}
    packed = {f"/{name}" for name, member in members.items() if not member.isdir()}
    assert len(packed) == len(files)
    assert members["bin"].isdir() and members["bin/kubelet"].mode == 0o755
    assert payload.read_record(built.path, "release", "sha256", "closure") == [built.release, built.sha256, "checked"]
    [described] = payload.read_record(built.path, "files")
    assert {file["path"] for file in described} == packed
    kubelet = next(file for file in described if file["path"] == "/bin/kubelet")
    assert (kubelet["component"], kubelet["version"], kubelet["source"]) == ("kubernetes", "v1.2.3", "release")


@pytest.mark.parametrize("script", ["", "cat >/dev/null"], ids=["at once", "at the end"])
@pytest.mark.parametrize("size", [1, 1 << 20])
def test_an_error_of_mksquashfs_is_reported_and_leaves_no_image(script: str, size: int, tmp_path: Path) -> None:
    file = File("/opt/nodebake/current/x", data=bytes(size))
    with pytest.raises(BakeError, match="mksquashfs failed: no space"):
        write([file], tmp_path / "worker-amd64.img", f"{script}\necho no space >&2\nexit 1")
    assert [path.name for path in tmp_path.iterdir()] == ["tools"]


def test_a_changed_file_is_an_error_and_leaves_no_image(parts: artifacts.Parts, tmp_path: Path) -> None:
    fetched = parts.fetched("x", bytes(100), "x")
    file = File("/opt/nodebake/current/x", source=fetched.path, sha256="0" * 64)
    with pytest.raises(BakeError, match="its content changed"):
        write([file], tmp_path / "out" / "worker-amd64.img", "cat >/dev/null")
    assert [path.name for path in (tmp_path / "out").iterdir()] == ["tools"]
