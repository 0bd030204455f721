"""The queue and the frames of the logs.

tests/integration/monitoring/test_send_logs.py sends them to a real collector.
"""

import os
from pathlib import Path

import pytest

from nodebake.agent.helpers import send_logs
from nodebake.agent.helpers.send_logs import Queue
from nodebake.agent.host.system import System
from nodebake.protocol import paths

HEADER = b"<14>1 2027-01-01T00:00:00Z p1 a 1 imjournal - "


@pytest.mark.parametrize("parts", [[b""], [" ä b ".encode()], [b"x" * 64_000], [b"x" * 64_000, b"y"]], ids=len)
def test_each_part_of_a_message_has_its_length_and_the_header(parts: list[bytes]) -> None:
    expected = [b"%d " % len(HEADER + part) + HEADER + part for part in parts]
    assert list(send_logs.frames(HEADER + b"".join(parts))) == expected


def test_a_full_queue_keeps_the_newest_batches_across_restarts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(send_logs, "_QUEUE_BYTES", 3 * 8192)
    batches = [bytes([number]) * 8192 for number in range(5)]
    for batch in batches:
        Queue(tmp_path).add(batch)
    assert [path.read_bytes() for path in sorted(tmp_path.iterdir())] == batches[2:]


def test_a_small_batch_counts_as_a_whole_block(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(send_logs, "_QUEUE_BYTES", 5000)
    queue = Queue(tmp_path)
    queue.add(b"a")
    queue.add(b"b")
    queue.drop_through(0)  # the sender may be behind
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [b"b"]


def test_only_an_old_batch_causes_a_warning(tmp_path: Path) -> None:
    system = System(tmp_path)
    assert send_logs.warnings(system) == []
    queue = Queue(system.path(paths.LOG_QUEUE))
    queue.add(b"a")
    queue.add(b"b")
    assert send_logs.warnings(system) == []
    os.utime(queue.path(0), (0, 0))
    assert "logs are not reaching the collector" in send_logs.warnings(system)[0]
