"""doit compares kernelModules, binaries and objects with the real operating system image and components."""

from pathlib import Path

import pytest

from nodebake.builder.commands.validate import run_checks
from nodebake.builder.model.files import Fetched, Origin
from nodebake.builder.sources import records
from nodebake.builder.tasks.steps.charts import Charts
from nodebake.builder.tasks.steps.completeness import ObjectsCheck, SystemCheck
from nodebake.builder.util.errors import BakeError, BakeErrors
from tests.conftest import Project, copy_project
from tests.support.applications.charts import job
from tests.support.builder.build_host import FILE, Host

pytestmark = pytest.mark.built


def project_with(folder: Path, keys: str) -> Project:
    project = copy_project(folder)
    (project.clusters / "ha.yaml").write_text(f"{FILE}{keys}\n")
    project.remember("ha")
    return project


def program(folder: Path, name: str, old: bytes = b"", new: bytes = b"") -> Fetched:
    """Return a dynamically linked binary of this host as a component, with one name replaced."""
    (folder / name).write_bytes(Path("/usr/bin/gzip").read_bytes().replace(old, new))
    return Fetched(name, folder / name, "", 0, Origin(name, "v1", "release"))


def test_modules_and_libraries_must_be_in_the_image(warm_cache: None, tmp_path: Path) -> None:
    present = "nvme-tcp, fs-xfs, tcp_cubic"  # with a hyphen, an alias, and built in
    units = "units: [smartd.service, fstrim.service, iscsid.service, serial-getty@ttyS1.service]"
    project = project_with(tmp_path, f"operatingSystem: {{kernelModules: [nvme_tpc, zfs, {present}],\n  {units}}}")
    output = project.doit("_system", fails=True).stdout
    assert "ha.yaml:7:35: cannot load the kernel module nvme_tpc" in output and "Did you mean nvme_tcp?" in output
    assert "ha.yaml:7:45: cannot load the kernel module zfs: Debian's kernel for amd64 has no such module" in output
    assert "ha.yaml:8:11: cannot enable smartd.service: control-1 has no such unit" in output
    assert "ha.yaml:8:27: cannot enable fstrim.service: it has no [Install] section" in output

    file = project.clusters / "ha.yaml"
    file.write_text(file.read_text().replace("nvme_tpc, zfs, ", "").replace("smartd.service, fstrim.service, ", ""))
    build = Host(tmp_path).create_build(file)
    programs = [
        program(tmp_path, "etcd"),
        program(tmp_path, "runc", b"libc.so.6", b"libq.so.6"),
        program(tmp_path, "containerd", b"GLIBC_2.14", b"GLIBC_2.99"),
    ]
    records.write(build.paths.record("binaries", "amd64"), programs, build.record_digests)
    with pytest.raises(BakeErrors) as caught:
        SystemCheck(build).run("amd64")
    assert [error.problem for error in caught.value.errors] == [
        "cannot use runc v1: the operating system lacks libq.so.6",
        "cannot use containerd v1: the operating system lacks GLIBC_2.99 of libc.so.6",
    ]


def test_another_linux_may_have_a_library_but_a_container_image_has_none(tmp_path: Path) -> None:
    host = Host(tmp_path)
    build = host.record(host.file("ha.yaml", f"{FILE}operatingSystem: {{type: none}}\n"))
    programs = [
        program(tmp_path, "etcd"),
        program(tmp_path, "runc", b"libc.so", b"libq.so"),
        program(tmp_path, "coredns"),
    ]
    records.write(build.paths.record("binaries", "amd64"), programs, build.record_digests)
    with pytest.raises(BakeError, match="cannot use coredns v1: its container image lacks ld-linux"):
        SystemCheck(build).run("amd64")
    names = [warning.name for warning in build.host.progress.warning_log.entries]
    assert "missing-program:runc" in names and "missing-program:etcd" not in names


@pytest.mark.long
def test_objects_are_checked_against_the_images_and_an_addon(warm_cache: None, tmp_path: Path) -> None:
    project = project_with(
        tmp_path, "addons: {serviceAddresses: [192.168.10.200-192.168.10.210]}\nextraObjects: [m.yaml]"
    )
    manifest = project.clusters / "m.yaml"
    manifest.write_text(job("j", "app:1"))
    build = Host(tmp_path).record(project.clusters / "ha.yaml")
    records.write(build.paths.record("images", "amd64"), [], build.record_digests)
    with pytest.raises(BakeError, match=r"m\.yaml:1: the machines would lack the image"):
        ObjectsCheck(build).run(None)
    manifest.write_text(
        "{apiVersion: metallb.io/v1beta1, kind: IPAddressPool, metadata: {name: p}, spec: {adresses: []}}"
    )
    with pytest.raises(BakeError, match=r"m\.yaml:1: kube-apiserver rejects IPAddressPool") as caught:
        Charts(build).run(None)
    assert [str(error) for error in run_checks(build).errors] == [str(caught.value)]
