"""A cluster chooses between Debian's kernels."""

import pytest

from nodebake.builder.artifacts.operating_system import image
from tests.support.builder.cluster_files import cluster, errors, load


@pytest.mark.parametrize("arch", ["amd64", "arm64"])
def test_the_image_has_only_the_chosen_kernel(tmp_path, arch):
    digests = set()
    for line, package in (("", "linux-image"), ("operatingSystem: {kernel: realtime}", "linux-image-rt")):
        site = load(tmp_path, cluster(line))
        names = {name for request in image.debian_requests(site, arch) for name in request.names}
        assert {name for name in names if name.startswith("linux-image")} == {f"{package}-{arch}"}
        digests.add(image.definition_digest(site, arch))
    assert len(digests) == 2


def test_the_backports_kernel_has_its_own_entries_in_the_lock_file(tmp_path):
    standard, backports = (
        [request.key for request in image.debian_requests(load(tmp_path, cluster(line)), "amd64")]
        for line in ("", "operatingSystem: {kernel: backports, extraPackages: [tree]}")
    )
    assert [key.split()[1] for key in backports] == ["only", "backports", "backports"]
    assert set(standard) & set(backports) == {standard[0]}, "the boot loaders are the same"


def test_the_realtime_kernel_gets_access_to_the_firmware(tmp_path):
    site = load(tmp_path, cluster("operatingSystem: {kernel: realtime, kernelArgs: [iommu=pt]}"))
    assert {node.kernel_args for node in site.nodes} == {"efi=runtime iommu=pt"}
    assert {node.kernel_args for node in load(tmp_path, cluster("")).nodes} == {""}


def test_a_kernel_among_the_extra_packages_leads_to_the_key(tmp_path):
    [(_, _, _, remedy)] = errors(tmp_path, cluster("operatingSystem: {extraPackages: [linux-image-rt-amd64]}"))
    assert "operatingSystem.kernel: realtime" in remedy


def test_machines_with_their_own_linux_cannot_choose(tmp_path):
    [(_, _, problem, _)] = errors(tmp_path, cluster("operatingSystem: {type: none, kernel: realtime}"))
    assert "cannot use kernel with operatingSystem.type: none" in problem
