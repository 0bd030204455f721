"""The memory that kernel arguments take away."""

import pytest

from nodebake.protocol.machine.kernel_memory import usable_mib, without_reservations

TOTAL_MIB = 1 << 16


@pytest.mark.parametrize(
    ("arguments", "reserved_mib"),
    [
        ("transparent_hugepage=never hugepages hugepages=many mem=nopentium", 0),
        ("hugepages=16384", 32768),
        ("hugepages=99999999999999999999", TOTAL_MIB),
        ("hugepages=0:10,1:20", 60),
        ("hugepages=10 hugepages=20", 20),
        ("hugepages=8 hugepagesz=1G", 16),
        ("hugepages=8 default-hugepagesz=1g", 8192),
        ("hugepages=256 hugepagesz=2M hugepages=512", 512),
        ("hugepages=0 hugepagesz=2M hugepages=512", 1024),
        ("default_hugepagesz=1G hugepagesz=1G hugepages=2 hugepagesz=2048K hugepages=5", 2058),
        ("hugepagesz=2M hugepagesz=1G default_hugepagesz=2M hugepages=2", 2048),
        ("hugepagesz=0x40000000 hugepages=2", 2048),
        ("hugepagesz=1GB hugepages=2", 2048),
        ("hugepagesz=3M hugepages=512", 0),
        ("hugetlb_cma=0:1G,1:2G hugepages=1 hugepagesz=1G hugepages=2", 3074),
        ("default_hugepagesz=1G sysctl.vm.nr_hugepages=3", 3072),
        ("mem=63G hugepages=1", 1026),
        ("mem=1T", 0),
    ],
)
def test_arguments_are_read_as_by_the_kernel(arguments: str, reserved_mib: int) -> None:
    assert usable_mib(arguments, TOTAL_MIB) == TOTAL_MIB - reserved_mib
    assert usable_mib(without_reservations(arguments), TOTAL_MIB) == TOTAL_MIB


def test_the_installer_keeps_the_other_arguments() -> None:
    assert without_reservations("iommu=pt hugepages=9 console=ttyS1") == "iommu=pt console=ttyS1"
