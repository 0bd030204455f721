"""Exchange records with the code of the previous release, whose agents run beside the new ones during an update."""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import pytest

from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.update.machine import activation, target_record
from nodebake.agent.update.machine.activation import Action, Activation
from nodebake.protocol import paths
from nodebake.protocol.rollout import MachineReport, Phase, Rollout, RolloutState, WaitingFor
from tests.lab import previous_release
from tests.support.follower import ASSIGNED, MANIFEST, ROLLBACK

pytestmark = pytest.mark.slow
PROGRAM = """
import json, sys
sys.path.insert(0, ".")
from dataclasses import asdict
from pathlib import Path
from nodebake.agent.host.system import System
from nodebake.agent.update import activation, assessment, transitions
from nodebake.protocol.rollout import MachineReport, Phase, Rollout
print(json.dumps([{expression} for record in json.load(sys.stdin)], default=asdict))
"""


@pytest.fixture(scope="module")
def source(module_path: Path) -> Path:
    previous_release.extract(module_path / "source")
    return module_path / "source/recipes"


def evaluate(source: Path, expression: str, records: list[Any]) -> Any:
    """Return the value of an expression for each `record`, as the previous release computes it."""
    command = [sys.executable, "-ISc", PROGRAM.format(expression=expression)]
    return json.loads(subprocess.check_output(command, cwd=source, input=json.dumps(records), text=True))


def test_an_update_loses_only_its_target_in_the_previous_release(source: Path) -> None:
    rollouts = [replace(ASSIGNED, state=state, waiting_for=wait) for state in RolloutState for wait in WaitingFor]
    rewritten = evaluate(source, "Rollout.parse(record)", [rollout.document() for rollout in rollouts])
    assert list(map(Rollout.parse, rewritten)) == [replace(rollout, target=None) for rollout in rollouts]


def test_a_rollback_never_becomes_an_order_to_install_the_withdrawn_update(source: Path) -> None:
    rollouts = [rollout for state in RolloutState if (rollout := replace(ROLLBACK, state=state)).is_started]
    expression = "(old := Rollout.parse(record), assessment.next_action(old, 'worker-1', Phase.READY, 0))"
    results = evaluate(source, expression, [rollout.document() for rollout in rollouts])
    for rollout, (fields, action) in zip(rollouts, results, strict=True):
        rewritten = Rollout.parse(fields)
        assert (action, rewritten.is_rollback, rewritten.state_name) == (Action.ROLLBACK, True, rollout.state_name)


def test_the_target_is_derived_from_what_the_previous_release_has_confirmed(source: Path) -> None:
    expression = """(
        transitions.abort(offer := Rollout(*record)),
        started := transitions.start(offer, 0),
        transitions.abort(started),
        transitions.roll_back(started, []),
    )"""
    [records] = evaluate(source, expression, [["digest", 7, 1000.0, 10, 60]])
    declined, started, aborted, undone = (target_record.of_rollout(Rollout.parse(item), MANIFEST) for item in records)
    assert declined is None
    assert started and started == aborted and not started.is_finished
    assert (started.build.generation, started.build.bundle) == (MANIFEST.generation, "digest")
    assert undone and undone.keeps_objects and undone.sequence > started.sequence
    assert (undone.build.number, undone.confirmed) == (6, started.build)


def test_reports_pass_in_both_directions(source: Path) -> None:
    reports = [MachineReport("1/0", phase, "reason", needs_drain=True) for phase in Phase]
    records = [asdict(report) | {"position": ["behind", ""]} for report in reports]
    assert list(map(MachineReport.parse, evaluate(source, "MachineReport.parse(record)", records))) == reports


def test_the_last_activation_passes_in_both_directions(source: Path, tmp_path: Path) -> None:
    system = System(tmp_path)
    last = Activation(Action.ROLLBACK, target_generation=7, previous_os_version="old")
    write_atomic(system.path(paths.ACTIVATION_STATE), json.dumps(asdict(last)))
    [fields] = evaluate(source, "activation.load(System(Path(record)))", [str(tmp_path)])
    write_atomic(system.path(paths.ACTIVATION_STATE), json.dumps(fields))
    assert activation.load(system) == last
    assert last.os_at_previous_target == "old"
