"""A step runs again if the site's files describe other outputs, for example after `git checkout`."""

from pathlib import Path
from typing import Any

import pytest

from nodebake.builder.sources import records
from nodebake.builder.tasks.steps.operating_system import OperatingSystems
from nodebake.builder.tasks.steps.payloads import Payloads
from nodebake.builder.tasks.steps.step import Step
from tests.support.builder import reports


@pytest.mark.slow
@pytest.mark.parametrize("kind", [OperatingSystems, Payloads])
def test_a_bill_of_materials_from_another_build_is_outdated(
    kind: type[Step[Any]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Payloads, "_blobs", lambda *_: ())
    step = kind(reports.write(tmp_path, reports.ZONES))
    key = step.keys()[0]
    record, sbom = step.outputs(key)
    records.write(record, [], step.build.record_digests)
    assert step.is_intact(key)
    sbom.write_text("{}")
    assert not step.is_intact(key)
