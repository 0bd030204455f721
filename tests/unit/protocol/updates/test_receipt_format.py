"""The format of a receipt, and its reader for untrusted files."""

import json
import os
from datetime import UTC, datetime

import pytest

from nodebake.protocol.typed_json import UnreadableRecord
from nodebake.protocol.updates import receipt
from nodebake.protocol.updates.deadlines import UPDATE, Deadline
from nodebake.protocol.updates.generation import Generation
from nodebake.protocol.updates.receipt import Machines, Receipt, Release

TIME = datetime(2027, 1, 2, 3, 4, 5, tzinfo=UTC)
SAMPLE = Receipt(
    "plant-1",
    "0123abcd",
    TIME,
    Generation(3, "a1b2c3d4e5f6"),
    is_finished=False,
    base=Generation(2, "f6e5d4c3b2a1"),
    machines=Machines(5, 4, 3, 1),
    problems={"machine": 2},
    last_backup=TIME,
    next_expiry=Deadline(TIME, UPDATE),
    releases=(Release("shop/web", "nginx", "1.2.3", "deployed"),),
)


@pytest.fixture
def path(tmp_path):
    return tmp_path / receipt.file_name("plant-1")


def test_a_receipt_is_read_as_it_was_written(path) -> None:
    assert receipt.read(path) is None
    path.write_text(SAMPLE.to_json())
    assert receipt.read(path) == SAMPLE
    assert json.loads(path.read_text())["base"] == {"number": 2, "digest": "f6e5d4c3b2a1"}


@pytest.mark.parametrize(
    "change",
    [
        {"cluster": "\x1b[2J"},
        {"problems": {"a\nb": 1}},
        {"releases": [["x" * 201, "", "", ""]]},
        {"base": [-1, ""]},
        {"sequence": 10**400},
        {"written": "0001-01-01T00:00:00+05:00"},
        {"generation": "7"},
        {"padding": " " * receipt.MAX_BYTES},
    ],
    ids=lambda change: next(iter(change)),
)
def test_what_no_site_writes_is_refused(path, change) -> None:
    path.write_text(json.dumps(json.loads(SAMPLE.to_json()) | change))
    with pytest.raises(UnreadableRecord, match=r"cannot read .*plant-1-receipt\.json"):
        receipt.read(path)


@pytest.mark.parametrize("create", [os.mkfifo, os.mkdir, lambda path: path.symlink_to("other")])
def test_only_a_regular_file_is_opened(path, create) -> None:
    path.with_name("other").write_text(SAMPLE.to_json())
    create(path)
    with pytest.raises(UnreadableRecord, match="not a regular file"):
        receipt.read(path)
