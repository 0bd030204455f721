"""Calculate the memory that kernel arguments take away. A kernel without memory hangs before any watchdog runs.

The rules are those of Linux 6.12: Documentation/admin-guide/mm/hugetlbpage.rst, and kernel-parameters.txt.
Each `kernel_args` has the operator's arguments, separated by spaces.
"""

from __future__ import annotations

import re

_DEFAULT_PAGE = 2 << 20  # bytes
_PAGE_SIZES = (64 << 10, _DEFAULT_PAGE, 32 << 20, 1 << 30)  # of arm64, which include those of amd64
_POOL_SYSCTL = "sysctl.vm.nr_hugepages"
_RESERVING = ("hugepages", "hugetlb_cma", "mem", _POOL_SYSCTL)


def usable_mib(kernel_args: str, total_mib: int) -> int:
    """Return the memory that remains for the system on a machine with this MemTotal."""
    arguments = [split(argument) for argument in kernel_args.split()]
    values = dict(arguments)
    total = min(total_mib << 20, _size(values.get("mem", "")) or total_mib << 20)
    pages = _huge_pages(arguments)
    small = sum(size * count for size, count in pages.items() if size <= _DEFAULT_PAGE)
    gigantic = sum(size * count for size, count in pages.items() if size > _DEFAULT_PAGE)
    # A kernel with CMA reserves this area instead of the gigantic pages.
    area = sum(_size(share.rpartition(":")[2]) for share in values.get("hugetlb_cma", "").split(","))
    return max(0, total - small - max(gigantic, area)) >> 20


def without_reservations(kernel_args: str) -> str:
    """Return the arguments for the installer, which has to start even where it will refuse the others."""
    return " ".join(argument for argument in kernel_args.split() if split(argument)[0] not in _RESERVING)


def split(argument: str) -> tuple[str, str]:
    """Return an argument's name in its usual spelling, and its value."""
    name, _, value = argument.partition("=")
    return name.replace("-", "_"), value


def _huge_pages(arguments: list[tuple[str, str]]) -> dict[int, int]:
    """Return page size in bytes -> number of pages. The first number for a size wins."""
    sizes = (_size(value) for name, value in arguments if name == "default_hugepagesz")
    default_size = next((size for size in sizes if size in _PAGE_SIZES), _DEFAULT_PAGE)
    pages: dict[int, int] = {}
    size = default_size
    for name, value in arguments:
        if name == "hugepagesz" or (name == "default_hugepagesz" and _size(value) not in pages):
            size = _size(value)
            pages.setdefault(size, 0)
        elif name == "hugepages" and size in _PAGE_SIZES and not pages.get(size):
            pages[size] = sum(map(int, re.findall(r"(?:^|,)(?:\d+:)?(\d+)", value)))  # COUNT, or NODE:COUNT,...
    pages[default_size] = max(pages.get(default_size, 0), _size(dict(arguments).get(_POOL_SYSCTL, "")))
    return pages


def _size(text: str) -> int:
    """Parse a number with an optional binary unit, like the kernel's memparse(). Return 0 for other texts."""
    for digits, base in (("0x[0-9a-f]+", 16), ("0[0-7]*", 8), ("[0-9]+", 10)):
        if match := re.match(f"({digits})([kmgtpe]?)", text.lower()):
            return int(match[1], base) << 10 * " kmgtpe".index(match[2])
    return 0
