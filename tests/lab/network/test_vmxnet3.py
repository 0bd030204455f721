"""The setting for VMware's VMXNET3 needs that card, so its cases run on Debian's kernel with QEMU's emulation of it."""

import re
from pathlib import Path

import pytest

from tests.lab.harness import bare_kernel

pytestmark = [pytest.mark.vm, pytest.mark.needs("ethtool", "ip")]


def test_only_vmxnet3_turns_the_offload_of_the_tunnels_off(tmp_path: Path) -> None:
    console = bare_kernel.run_pytest(
        tmp_path,
        "-v",
        "--tb=short",
        "--color=no",
        str(Path(__file__).with_name("vmxnet3_cases.py")),
        drivers=["vmxnet3", "vxlan", "bridge"],
        devices=["vmxnet3"],
    )
    print(console)
    assert re.search(r"=.* \d+ passed", console) and not re.search("FAILED|ERROR", console)
