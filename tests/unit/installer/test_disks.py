"""Recognize a blank GPT that the real fdisk has written. tests/lab/disks/test_installer_disks.py uses block devices."""

import subprocess
from collections import defaultdict
from pathlib import Path

import pytest

from nodebake.installer import disks
from nodebake.installer.disks import Content

BLANK = "echo label: gpt | sfdisk disk"


@pytest.mark.needs("sfdisk")
@pytest.mark.parametrize(
    ("script", "content"),
    [
        (BLANK, Content.EMPTY),
        (r"printf 'g\nw\n' | fdisk --sector-size 4096 disk", Content.EMPTY),
        ("echo type=L | sfdisk -X gpt disk", Content.DATA),  # the kernel has not listed the partition
        (f"{BLANK}; echo x | dd of=disk bs=1M seek=1 conv=notrunc", Content.DATA),  # a deleted partition
    ],
)
def test_a_gpt_is_empty_only_without_partitions_and_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str, content: Content
) -> None:
    subprocess.run(["sh", "-ec", f"truncate -s 16M disk; {script}"], cwd=tmp_path, check=True)
    path = str(tmp_path / "disk")
    entry: dict[str, object] = defaultdict(str, path=path, size=16 << 20, pttype="gpt")
    monkeypatch.setattr(disks, "_lsblk", lambda *_: [entry])
    assert [disk.content for disk in disks.scan([path])] == [content]
