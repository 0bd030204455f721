"""That the bench of large clusters bakes what it says, and counts as it says."""

from datetime import UTC, datetime
from pathlib import Path

from nodebake.builder.clusterfile import validation
from nodebake.builder.model.cluster import Cluster
from tests.bench import scale
from tests.bench.measure import Run
from tests.conftest import copy_project


def test_the_cluster_has_as_many_workers_and_keeps_their_addresses(tmp_path: Path) -> None:
    project = copy_project(tmp_path)

    def load(**late: int) -> Cluster:
        return validation.load(scale.cluster_file(project, 50, **late), now=datetime.now(UTC))

    some = load()
    others = load(late=1)
    assert (some.name, len(some.workers), len(some.control_planes)) == ("large-50", 50, 5)
    assert [node.name for node in others.workers if node not in some.workers] == ["late-1"]


def test_a_machine_costs_what_it_adds() -> None:
    bakes = {50: Run(10, 0, 0), 500: Run(14.5, 0, 0), 5_000: Run(82, 0, 600_000_000)}
    assert scale.per_machine(bakes) == {"50 to 500": 0.01, "500 to 5000": 0.015}
    goals = {goal.name: goal for goal in scale.summed_up(bakes, 2_000_000_000, Run(2, 0, 0))}
    assert {name: goal.met for name, goal in goals.items()} == {
        "full bake, 5000 workers": False,
        "peak memory of it": False,
        "disk that it takes": True,
        "a thousand machines more, at 5,000": False,
        "another worker, with the control planes": True,
    }
