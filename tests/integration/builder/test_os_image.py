"""The operating system image, built from Debian's real packages, and read with unsquashfs."""

import gzip
import json
import os
import re
import shutil
import subprocess
import tempfile
from dataclasses import replace
from multiprocessing import get_context
from pathlib import Path

import pytest

from nodebake.builder.artifacts.operating_system import image, media
from nodebake.builder.artifacts.operating_system.image import OsImage
from nodebake.builder.artifacts.operating_system.tree import Definition
from nodebake.builder.model.cluster import Arch
from nodebake.builder.render import overlays
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.debian import metadata, runtime
from nodebake.builder.sources.debian.packages import SECTION
from nodebake.builder.sources.debian.versions import debian_versions
from nodebake.builder.sources.records import read_fetched
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.progress import Lines
from nodebake.builder.util.statefile import StateFile
from tests.conftest import Project
from tests.support import samples
from tests.support.cache import TEST_CACHE

NOBODY = 65534
# Drivers of disks, network cards, keyboards and volumes, and of what Kubernetes needs
MODULES = """ahci nvme megaraid_sas mpt3sas mpi3mr smartpqi qla2xxx usb-storage uas sr_mod isofs virtio_blk virtio_scsi
    bnx2x bnxt_en i40e ice igb ixgbe mlx5_core tg3 virtio_net usbhid nfsv4 iscsi_tcp dm-crypt xfs
    8021q bonding br_netfilter nf_tables overlay vxlan"""
FILES = """usr/sbin/sshd usr/sbin/apparmor_parser usr/sbin/mount.nfs usr/sbin/iscsiadm usr/sbin/mkfs.xfs
    usr/sbin/xfs_logprint usr/sbin/xfs_repair usr/share/xfsprogs/mkfs/lts_6.12.conf
    usr/lib/firmware/intel/ice/ddp/ice.pkg usr/lib/firmware/bnx2x usr/lib/firmware/tigon/tg3.bin
    etc/apparmor.d/unix-chkpwd etc/apparmor.d/abstractions/base usr/sbin/mdadm
    etc/lvm/lvm.conf etc/systemd/system/sysinit.target.wants/systemd-pstore.service
    usr/bin/lspci usr/sbin/dmidecode usr/sbin/smartctl usr/bin/tcpdump usr/bin/dig usr/bin/curl usr/bin/vi"""


@pytest.fixture(scope="module")
def system(baked: Project) -> OsImage:
    return OsImage.from_record(read_fetched(baked.root / "build/ha/os/amd64.json"))


def modes_in(system: OsImage, unsquashfs: list[str]) -> dict[str, str]:
    """Return path -> mode and owner, such as "-rw-r--r-- 0/0"."""
    output = subprocess.check_output([*unsquashfs, "-lln", system.files["os.img"].path], text=True)
    return {path: mode for mode, path in re.findall(r"^(\S+ \S+) .*? squashfs-root/(\S+)", output, re.MULTILINE)}


def missing_for_servers(system: OsImage, unsquashfs: list[str]) -> set[str]:
    paths = modes_in(system, unsquashfs)
    modules = {Path(path).name.removesuffix(".ko.xz") for path in paths if path.endswith(".ko.xz")}
    return (set(MODULES.split()) - modules) | (set(FILES.split()) - set(paths))


def host_with_lock(baked: Project, folder: Path, build: Path = TEST_CACHE) -> BuildHost:
    """Return a build host that has the sample's locked packages, but knows of no image."""
    lock = StateFile(folder / "lock")
    lock.update({SECTION: baked.lock("ha").section(SECTION)})
    return BuildHost(build=build, progress=Lines(), choices=lock)


def test_the_image_has_what_servers_need(system: OsImage, unsquashfs: list[str]) -> None:
    assert missing_for_servers(system, unsquashfs) == set()


def test_scanners_find_the_packages_and_the_kernels_configuration(
    system: OsImage, unsquashfs: list[str], tmp_path: Path
) -> None:
    wanted = ["boot", "var/lib/dpkg", "usr/lib/nodebake/dpkg-status"]
    subprocess.run([*unsquashfs, "-d", tmp_path / "os", system.files["os.img"].path, *wanted], check=True)
    query = ["dpkg-query", f"--admindir={tmp_path}/os/var/lib/dpkg", "-Wf", "${Package} ${Version} ${Status}\n"]
    assert set(subprocess.check_output(query, text=True).splitlines()) == {
        f"{deb.origin.component} {deb.origin.version} install ok installed"
        for deb in system.packages
        if deb.origin.component not in Definition.read("amd64", "standard").boot
    }
    assert "CONFIG_MICROCODE=y" in (tmp_path / f"os/boot/config-{system.version.rpartition('-')[0]}").read_text()


def test_the_initrd_has_microcode_first_and_drivers_that_qemu_cannot_try(system: OsImage) -> None:
    first, _, rest = system.files["initrd.img"].path.read_bytes().partition(b"TRAILER!!!")
    assert re.findall(rb"kernel/x86/microcode/(\w+)\.bin\0", first) == [b"AuthenticAMD", b"GenuineIntel"]
    archive = gzip.decompress(rest.lstrip(b"\0"))
    paths = re.findall(rb"070701[0-9A-F]{104}([^\0]+)", archive)
    names = {Path(path.decode()).name.partition(".")[0] for path in paths}
    assert names >= {"hv_storvsc", "lpfc", "megaraid_sas", "mpi3mr", "mpt3sas", "ql2500_fw", "smartpqi", "uas", "vmd"}
    assert system.files["os.img"].sha256.encode() in archive


def test_images_that_are_too_large_are_found_on_the_build_host(system: OsImage, baked: Project, tmp_path: Path) -> None:
    large = {**system.files, "os.img": replace(system.files["os.img"], size=10**9)}
    assert media.suits_network_boot(system)
    assert not media.suits_network_boot(replace(system, files=large))
    for name, file in large.items():
        (tmp_path / name).touch()
        os.truncate(tmp_path / name, file.size)
    with pytest.raises(BakeError, match="slot holds 1040 MB"):
        image._check_size(tmp_path, replace(samples.ha(), file=baked.clusters / "ha.yaml"))


def test_the_image_has_no_identity_and_no_unsafe_mode(system: OsImage, unsquashfs: list[str]) -> None:
    modes = modes_in(system, unsquashfs)
    assert [path for path in modes if re.search(r"ssh_host_|^etc/hostname|/random-seed|/initiatorname", path)] == []
    assert subprocess.check_output([*unsquashfs, "-cat", system.files["os.img"].path, "etc/machine-id"]) == b""
    assert {mode.split()[1] for mode in modes.values()} == {"0/0"}
    assert [path for path, mode in modes.items() if re.match(r"-.....s|[-d].......w[^t]", mode)] == []
    assert modes["usr/bin/sudo"] == "-rwsr-xr-x 0/0"


def test_each_package_is_locked_and_in_the_bill_of_materials(baked: Project, system: OsImage) -> None:
    locked = {deb["sha256"] for debs in baked.lock("ha").section(SECTION).values() for deb in debs}
    assert {deb.sha256 for deb in system.packages} <= locked
    components = json.loads((baked.root / "build/ha/os/amd64.cdx.json").read_text())["components"]
    names = {component["name"] for component in components}
    assert names >= {"linux-image-amd64", "shim-signed", *(deb.origin.component for deb in system.packages)}


def test_an_unknown_extra_package_is_reported_at_its_key(rebaking: Project) -> None:
    file = rebaking.clusters / "ha.yaml"
    file.write_text("operatingSystem: {extraPackages: [nvme-clii]}\n" + file.read_text())
    assert re.search(r"ha.yaml:1:19: .*Unable to locate package nvme-clii", rebaking.doit("os", fails=True).stdout)


def test_the_lock_file_cannot_replace_a_payloads_libraries(baked: Project, system: OsImage, tmp_path: Path) -> None:
    host = host_with_lock(baked, tmp_path)
    for key, built in baked.lock("ha").section(runtime.SECTION).items():
        host.choices.remember(runtime.SECTION, key, built | {"sha256": system.packages[0].sha256})
    with pytest.raises(BakeError, match="contradicts the contents of Debian's packages"):
        runtime.obtain(overlays.packages(samples.ha(), "worker"), "amd64", samples.ha(), host)


def test_image_and_payloads_have_the_locked_set_of_versions(baked: Project, system: OsImage) -> None:
    debs = [deb for record in baked.root.glob("build/ha/packages/*.json") for deb in read_fetched(record)[1:]]
    used = {(f"amd64/{deb.origin.component}", deb.origin.version) for deb in [*debs, *system.packages]}
    assert debs and used <= debian_versions(baked.lock("ha"), "").items()
    assert re.search("security (fixes up to|index of) 20", (baked.root / "build/ha/report.html").read_text())


@pytest.mark.long
def test_an_ordinary_user_builds_the_same_bytes(baked: Project, system: OsImage) -> None:
    """Folder, umask and time zone differ too."""

    def build() -> None:
        if os.geteuid() == 0:
            subprocess.run(["chown", "-R", f"{NOBODY}:{NOBODY}", folder], check=True)
            os.setgid(NOBODY)
            os.setuid(NOBODY)
        os.umask(0o077)
        os.environ["TZ"] = "Asia/Tokyo"
        image.obtain(samples.ha(), "amd64", host)

    with tempfile.TemporaryDirectory() as name:  # other users cannot enter pytest's folders
        folder = Path(name)
        host = host_with_lock(baked, folder, folder / "build")
        for deb in system.packages:
            host.cache.add(shutil.copyfile(deb.path, folder / "package"), deb.sha256)
        process = get_context("fork").Process(target=build)
        process.start()
        process.join()
        [built] = StateFile(folder / "lock").section(image.SECTION).values()
    assert built["files"] == {name: file.sha256 for name, file in system.files.items()}


@pytest.mark.long
def test_the_image_for_arm64_with_an_extra_package(baked: Project, unsquashfs: list[str], tmp_path: Path) -> None:
    cluster = replace(samples.ha(), extra_packages=("irqbalance",))
    system = image.obtain(cluster, "arm64", host_with_lock(baked, tmp_path))
    assert system.files["vmlinuz"].path.read_bytes()[56:60] == b"ARMd"
    assert missing_for_servers(system, unsquashfs) == set()
    assert modes_in(system, unsquashfs).keys() >= {
        "etc/systemd/system/multi-user.target.wants/irqbalance.service",
        "usr/lib/nodebake/esp/EFI/BOOT/BOOTAA64.EFI",
        "usr/sbin/irqbalance",
    }


@pytest.mark.long
@pytest.mark.parametrize("arch", ["amd64", "arm64"])
def test_the_image_with_the_backports_kernel(arch: Arch, unsquashfs: list[str], tmp_path: Path) -> None:
    """Debian splits that kernel into several packages, and keeps none of its files in /boot."""
    cluster = samples.ha(kernel="backports")
    host = BuildHost(build=TEST_CACHE, progress=Lines(), choices=StateFile(tmp_path / "lock"))
    system = image.obtain(cluster, arch, host)
    assert missing_for_servers(system, unsquashfs) == set()
    paths = modes_in(system, unsquashfs)
    assert f"boot/config-{system.version.rpartition('-')[0]}" in paths
    assert "usr/lib/firmware/rtl_nic/rtl8127a-1.fw" in paths
    assert [path for path in paths if "vmlinuz" in path or path.endswith(".dtb")] == []
    assert "nouveau" in image.left_out_modules(cluster, arch, host)
    assert media.suits_network_boot(system)
    backports = [item for item in metadata.read(system.packages, host.cache) if "~bpo" in item.file.origin.version]
    with_files = [package for package in backports if package.source.name != f"linux-signed-{arch}"]
    assert {package.source.name for package in with_files} == {"linux", "linux-base", "firmware-nonfree"}
    assert all(package.licenses for package in with_files)
