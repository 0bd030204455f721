"""Test the table of a rollout's transitions, and the JSON that machines exchange."""

import json
import re
from dataclasses import asdict
from pathlib import Path

import pytest

from nodebake.protocol.artifacts.manifest import Part
from nodebake.protocol.artifacts.payload import Payload
from nodebake.protocol.updates import update_round
from nodebake.protocol.updates.generation import Generation, Lineage
from nodebake.protocol.updates.rollout import (
    ROLLBACK_NAMES,
    Assignment,
    MachineReport,
    Phase,
    Rollout,
    RolloutState,
    WaitingFor,
)
from nodebake.protocol.updates.rotation import CA, Keys, RotationStep

PAGE = Path(__file__).parents[4] / "recipes/docs/rollouts.md"


def test_the_page_names_every_state_and_every_wait() -> None:
    named = set(re.findall(r"`([\w-]+)`", PAGE.read_text()))
    assert {*RolloutState, *ROLLBACK_NAMES.values(), *WaitingFor} - named == {WaitingFor.NOTHING}


def test_a_rollout_survives_json_with_fields_of_a_later_version() -> None:
    rollout = Rollout(
        "b",
        1,
        2.5,
        10,
        60,
        state=RolloutState.VERIFYING,
        is_rollback=True,
        rounds=("a", "b"),
        assignments={"worker-1": Assignment.DRAIN},
    )
    assert Rollout.parse(json.loads(json.dumps(rollout.document())) | {"later": 1}) == rollout


def test_a_report_survives_json_with_fields_of_a_later_version() -> None:
    report = MachineReport("2.5/0", Phase.FAILED, "reason", "problem", needs_drain=True, is_optional=True)
    assert MachineReport.parse(json.loads(json.dumps(asdict(report))) | {"later": 1}) == report


def test_an_untrusted_report_has_a_known_phase_and_short_printable_texts() -> None:
    fields = asdict(MachineReport(reason="a\x1b\n" * 1000))
    reason = MachineReport.parse(fields).reason
    assert reason.isprintable() and len(reason) == 500
    with pytest.raises(ValueError, match="the field phase"):
        MachineReport.parse(fields | {"phase": "other"})


def test_a_manifest_survives_signing() -> None:
    parts = (Part("layers/agent-1.img", "a" * 64, 9),)
    original = update_round.UpdateRound(
        lineage=Lineage(Generation(7, "ab")),
        versions={"etcd": "v3.6.5"},
        keys=Keys(("first",), (CA,), RotationStep.USE),
        machines={"w": update_round.MachineEntry("worker", "amd64", "10.0.0.2", "files", 1, 2, 3, 4)},
        payloads={"worker-amd64": Payload(parts, "python agent")},
        operating_systems={"amd64": update_round.SlotImage("6.12", parts)},
        included=parts,
        earlier_rounds=("round",),
        base=5,
        cluster="id",
    )
    parsed = update_round.parse(original.as_manifest().signed(b"", lambda text: b"signature"))
    assert parsed == original and parsed.keys.step is RotationStep.USE
