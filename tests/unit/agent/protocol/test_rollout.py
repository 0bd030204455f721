"""Test the JSON that machines exchange in a rollout."""

from __future__ import annotations

import json
from dataclasses import asdict

import pytest

from recipes.agent.protocol import manifest
from recipes.agent.protocol.generation import Generation
from recipes.agent.protocol.rollout import MachineReport, Rollout
from recipes.agent.protocol.rotation import CA, Keys, RotationStep


def test_a_rollout_survives_json_with_fields_of_a_later_version() -> None:
    rollout = Rollout("b", 1, 2.5, 10, 60, mode="rollback", rounds=["a", "b"], assignments={"worker-1": "drain"})
    assert Rollout.parse(json.loads(json.dumps(asdict(rollout))) | {"later": 1}) == rollout


def test_a_report_survives_json_with_fields_of_a_later_version() -> None:
    report = MachineReport("2.5/0", "failed", "reason", "problem", needs_drain=True, is_irreversible=True)
    assert MachineReport.parse(json.loads(json.dumps(asdict(report))) | {"later": 1}) == report


def test_an_untrusted_report_has_a_known_phase_and_short_printable_texts() -> None:
    fields = asdict(MachineReport(reason="a\x1b\n" * 1000))
    reason = MachineReport.parse(fields).reason
    assert reason.isprintable() and len(reason) == 500
    with pytest.raises(ValueError, match="unknown phase"):
        MachineReport.parse(fields | {"phase": "other"})


def test_a_manifest_survives_signing() -> None:
    target = manifest.Target("worker", "amd64", "10.0.0.2", "files", "tarball", "payload", "release", 0, 9, "")
    keys = Keys(["first"], [CA], RotationStep.USE)
    original = manifest.Manifest(
        Generation(7, "ab"), {"etcd": "v3.6.5"}, keys, ["round"], "blob", {"blob": 9}, ["blob"], {"w": target}
    )
    parsed = manifest.parse(original.signed(lambda text: b"signature"))
    assert parsed == original and parsed.keys.step is RotationStep.USE
