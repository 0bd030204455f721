"""Test the memory for pulls with a few nodes. No time is asserted."""

from pathlib import Path

import pytest

from tests.bench import pulls
from tests.support.content_service.content import serving


@pytest.mark.slow
def test_a_pulling_node_needs_little_memory(tmp_path: Path) -> None:
    nodes = 100
    site = pulls.Site(tmp_path, nodes)
    with serving(site.plane):
        site.add_layer()
    memory = pulls.measure_memory(site, nodes)
    assert memory["growth"] / nodes < 600 << 10
    assert memory["send queues"] / nodes < 200 << 10
