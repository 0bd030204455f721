"""The limits of claims need XFS with quotas, so their cases run on Debian's kernel."""

import re
from pathlib import Path

import pytest

from tests.lab.harness import bare_kernel

pytestmark = pytest.mark.vm


def test_a_node_limits_its_claims(tmp_path: Path) -> None:
    console = bare_kernel.run_pytest(
        tmp_path, "-v", "--tb=short", "--color=no", str(Path(__file__).with_name("limit_cases.py"))
    )
    print(console)
    assert re.search(r"=.* \d+ passed", console) and not re.search("FAILED|ERROR", console)
