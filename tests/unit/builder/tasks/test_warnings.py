"""Warnings are printed once, kept for steps that are up to date, and acknowledged by name."""

import re
from collections.abc import Sequence
from pathlib import Path

import pytest
from doit.task import Stream, dict_to_task

from nodebake.builder.commands import report
from nodebake.builder.commands.validate import run_checks
from nodebake.builder.tasks.doit_plugin.tasks import task
from nodebake.builder.tasks.steps.step import ClusterStep
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning
from tests.support.builder.build_host import FILE, Host


class Noisy(ClusterStep):
    def outputs(self, key: None) -> Sequence[Path]:
        return []

    def run(self, key: None) -> None:
        for subject in "aab":
            self.build.host.progress.warn(BakeWarning(Kind.TINY_SIZE, "loud", subject))


@pytest.mark.parametrize(("name", "expected"), [("tiny-size:c", ["a", "b"]), ("tiny-size:a", ["b"]), ("tiny-size", [])])
def test_the_summary_has_the_open_warnings_of_a_step_that_is_up_to_date(
    name: str, expected: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    host = Host(tmp_path)
    file = host.file("ha.yaml", f'{FILE}acknowledgedWarnings: ["{name}"]\n')
    definition = task(Noisy(host.create_build(file)))
    first = dict_to_task({"name": "noisy", **definition, "verbosity": 2})
    assert not definition["uptodate"][0](first, {})
    assert first.execute(Stream(2)) is None
    first.save_extra_values()
    assert re.findall(r"warning: loud \[tiny-size:(.)]", capsys.readouterr().err) == expected

    later = host.create_build(file)
    assert task(Noisy(later))["uptodate"][0](first, first.values)
    summary = "\n".join(report.warnings(later, names_only=False))
    assert re.findall(r"warning: loud \[tiny-size:(.)]", summary) == expected


def test_an_acknowledgement_silences_validate_and_creates_no_generation(tmp_path: Path) -> None:
    host = Host(tmp_path)
    file = host.file("ha.yaml")
    generation = host.build(file)
    before = run_checks(host.create_build(file)).text
    host.file("ha.yaml", f"{FILE}acknowledgedWarnings: [low-redundancy:etcd]\n")
    assert host.build(file) == generation
    output = run_checks(host.create_build(file)).text
    assert "[low-redundancy:etcd]" in before and "[low-redundancy:etcd]" not in output
