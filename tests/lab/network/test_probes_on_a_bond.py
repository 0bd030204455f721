"""Bonds and VLANs need Debian's kernel, so their case runs there."""

import re
from pathlib import Path

import pytest

from tests.lab.harness import bare_kernel

pytestmark = pytest.mark.vm


@pytest.mark.needs("netplan")
def test_the_installer_asks_through_a_bond_and_a_vlan(tmp_path: Path) -> None:
    cases = str(Path(__file__).with_name("bond_cases.py"))
    console = bare_kernel.run_pytest(tmp_path, "--tb=short", "--color=no", cases, drivers=["veth", "bonding", "8021q"])
    print(console)
    assert re.search(r"=.* \d+ passed", console) and not re.search("FAILED|ERROR", console)
