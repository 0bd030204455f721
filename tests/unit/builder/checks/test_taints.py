"""The taints of control planes change only by the operator's choice, and plans name them."""

import re
from pathlib import Path

import pytest

from nodebake.builder.clusterfile.validation import CONTROL_PLANE_TAINT
from nodebake.builder.commands import diff
from nodebake.builder.site import history
from nodebake.builder.util.errors import BakeError
from nodebake.protocol.updates import ancestry
from tests.support.builder.build_host import FILE, Host
from tests.support.manual import runbook

ALONE = FILE.replace("taints: [], ", "").replace(
    "nodes:", "pools: [{name: more, role: control-plane, count: 2, firstAddress: 192.168.10.12}]\nnodes:"
)
WITH_WORKER = ALONE + "  - {name: worker-1, role: worker, address: 192.168.10.21}\n"
CHANGED = "changed machines: control-1, more-1 to more-2"
OPEN = "control-plane without taints"
TAINTED = f"control-plane tainted {CONTROL_PLANE_TAINT}"


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


def choose(text: str, line: str) -> str:
    return text.replace("role: control-plane", f"role: control-plane, {line}")


def changed_machines(host: Host, text: str) -> list[str]:
    """Build, and return the plan's lines about changed machines."""
    new = history.recorded(host.record(host.file("ha.yaml", text)))
    plan = ancestry.describe(*(ancestry.Head(state.lineage, state.facts) for state in (new, new.parent)))
    return [line for line in plan if line.startswith("changed machines")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after", "choice", "expected"),
    [
        pytest.param(ALONE, WITH_WORKER, 0, [], id="first worker, open"),
        pytest.param(ALONE, WITH_WORKER, 1, [f"{CHANGED} ({OPEN} -> {TAINTED})"], id="first worker, tainted"),
        pytest.param(WITH_WORKER, ALONE, 0, [f"{CHANGED} ({TAINTED} -> {OPEN})"], id="last worker, open"),
        pytest.param(WITH_WORKER, ALONE, 1, [], id="last worker, tainted"),
    ],
)
def test_the_first_and_the_last_worker_need_a_choice(
    host: Host, before: str, after: str, choice: int, expected: list[str]
) -> None:
    host.build(host.file("ha.yaml", before))
    with pytest.raises(BakeError, match=r"ha.yaml:7:\d+: cannot .* worker: .*control-1, more-1") as caught:
        host.build(host.file("ha.yaml", after))
    line = re.findall("`(.*?)`", str(caught.value))[choice]
    assert line in runbook.section("add-a-worker")
    assert changed_machines(host, choose(after, line)) == expected


def test_a_default_that_equals_the_last_choice_is_accepted(host: Host) -> None:
    host.build(host.file("ha.yaml", choose(WITH_WORKER, "taints: []")))
    assert changed_machines(host, ALONE) == []


def test_diff_names_the_taints_of_a_worker(host: Host) -> None:
    old = host.record(host.file("ha.yaml", WITH_WORKER)).cluster
    file = host.file("ha.yaml", WITH_WORKER.replace("21}", "21, taints: ['db=yes:NoExecute']}"))
    assert "worker-1 (worker -> worker tainted db=yes:NoExecute)" in diff.describe(host.create_build(file), old).text
