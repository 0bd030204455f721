"""The rules for the samples themselves."""

import re

import pytest

from nodebake.protocol import paths
from tests.frozen.samples import FOLDER, PARTS, Sample, archive
from tests.support.compatibility.previous_release import RELEASES

# Paths of the computer that has frozen the sample, and the address of any server that is not one of its machines
TRACES = re.compile(rb"/home/\w|/build/frozen-|/\.cache/|https?://[\w.-]*(debian|golang|pypi|conda|mirror|proxy)")


def test_each_release_has_a_sample_with_exactly_the_parts_that_tests_open() -> None:
    """If a release has none, a step of .github/RELEASING.md is missing."""
    expected = {archive(version, part) for version in RELEASES for part in PARTS}
    assert set(FOLDER.glob("[0-9]*/**/*")) == expected


@pytest.mark.parametrize("part", PARTS)
def test_a_part_is_small_and_has_no_program_and_no_trace_of_its_host(sample: Sample, part: str) -> None:
    assert archive(sample.version, part).stat().st_size < 1_000_000
    contents = {file: file.read_bytes() for file in sample.unpack(part).rglob("*") if file.is_file()}
    assert [file for file, content in contents.items() if content.startswith((b"\x7fELF", b"#!", b"hsqs"))] == []
    assert [file for file, content in contents.items() if TRACES.search(content)] == []


def test_a_file_that_nothing_reads_is_noticed(sample: Sample) -> None:
    if not sample.records_reads:
        pytest.skip("the file system has no access times")
    with pytest.raises(AssertionError, match=r"etc/nodebake/node\.env") as caught, sample.read_whole("worker-1"):
        sample.machine("worker-1").read(paths.NODE_JSON)
    assert "node.json" not in str(caught.value)
