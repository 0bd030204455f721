"""Test the advice that a build gives before it writes huge full media."""

import json
from pathlib import Path

import pytest

from nodebake.builder.tasks.media_size import check_media_size
from tests.support.builder.build_host import FILE, Host

WORKERS = "pools: [{name: gpu, role: worker, count: 22, firstAddress: 192.168.10.20}]\n"


@pytest.mark.parametrize(
    ("keys", "gigabytes", "is_printed", "is_recorded"),
    [
        (WORKERS, 3, True, True),
        (f"{WORKERS}acknowledgedWarnings: [huge-media]", 3, False, True),
        (f"{WORKERS}media: {{type: thin}}", 3, False, False),
        (WORKERS, 0.3, False, False),
        ("", 100, False, False),  # one machine has nothing to share
    ],
)
def test_huge_full_media_get_advice_at_once(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], keys: str, gigabytes: float, is_printed: bool, is_recorded: bool
) -> None:
    host = Host(tmp_path)
    build = host.create_build(host.file("ha.yaml", FILE + keys))
    build.host.progress.warning_log.is_deferred = True
    for kind in build.cluster.payloads:
        blob = {"part": ["images/0", "0", int(gigabytes * 10**9)], "file": "0"}
        build.paths.payload_record(*kind).parent.mkdir(parents=True, exist_ok=True)
        build.paths.payload_record(*kind).write_text(json.dumps({"entry": "", "blobs": [blob]}))
    check_media_size(build)
    assert ("the full media of 23 machines need at least 138 GB" in capsys.readouterr().err) == is_printed
    assert [warning.name for warning in build.host.progress.warning_log.entries] == ["huge-media"] * is_recorded
