"""Overwrite old data before an encrypted installation, on loop devices with the real blkdiscard."""

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest

from nodebake.installer import disks, main, writing
from nodebake.installer.console import Console
from nodebake.installer.disks import Content, Disk
from nodebake.installer.programs import run
from nodebake.protocol.artifacts import disk_layout
from nodebake.protocol.errors import AgentError

pytestmark = pytest.mark.needs("root", "losetup", "blkdiscard", "wipefs")
SIZE = 8 << 20
SECRET = b"old key "
MARKER = "0123456789abcdef" * 2
OWNER = disk_layout.esp_name(MARKER)


@pytest.fixture
def used(tmp_path: Path) -> Iterator[list[Disk]]:
    """Provide two boot disks and a data disk, which are full of secrets."""
    with ExitStack() as stack:
        drives = []
        for name in ("first", "second", "data"):
            (tmp_path / name).write_bytes(SECRET * (SIZE // len(SECRET)))
            try:
                device = run("losetup", "--find", "--show", tmp_path / name).strip()
            except OSError as error:
                pytest.skip(f"this test needs loop devices: {error}")
            stack.callback(subprocess.run, ["losetup", "--detach", device])
            drives.append(Disk(device, SIZE, Content.DATA, "ext4"))
        yield drives


@pytest.fixture(autouse=True)
def without_the_new_system(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writing, "Installation", Mock())
    monkeypatch.setattr(main, "firmware", Mock())
    monkeypatch.setattr(main, "encryption", Mock(new_recovery_key=lambda _: (b"key", b"age")))
    for name in ("esp_files", "root_files"):
        monkeypatch.setattr(disk_layout, name, lambda *_: {})


def install(drives: list[Disk], recipient: str = "age1") -> None:
    seed = MagicMock(payload=None, settings=Mock(marker=MARKER, recovery_recipient=recipient))
    main._install(Console([]), main.Plan(seed, Mock(), tuple(drives[:2]), drives[2:]))


def has_secret(disk: Disk) -> bool:
    return SECRET in Path(disk.path).read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("summary", "owner", "recipient", "remains"),
    [
        ("an operating system (vfat, ext4 nodebake-root)", OWNER, "age1", False),
        ("an operating system (vfat, ext4 nodebake-root)", OWNER, "", True),
        ("an operating system (vfat, linux_raid_member)", OWNER, "age1", False),
        ("an operating system (vfat, crypto_LUKS)", OWNER, "age1", True),
        ("an operating system (vfat, swap, crypto_LUKS)", "other", "age1", False),
        ("empty", "", "age1", True),
        ("empty, with a blank GPT", "", "age1", True),
    ],
)
def test_only_plain_data_is_overwritten_and_only_for_encryption(
    used: list[Disk], summary: str, owner: str, recipient: str, remains: bool
) -> None:
    install([used[0]._replace(summary=summary, owner=owner)], recipient)
    assert has_secret(used[0]) == remains


@pytest.mark.slow
@pytest.mark.parametrize("interrupted", range(3))
def test_overwriting_is_repeated_after_a_power_cut(
    used: list[Disk], monkeypatch: pytest.MonkeyPatch, interrupted: int
) -> None:
    def cut_power(*command: str) -> str:
        if command[0] == "blkdiscard" and command[-1] == used[interrupted].path:
            run(*command, "--length=1M")
            raise OSError("no power")
        return run(*command)

    with monkeypatch.context() as patch, pytest.raises(AgentError, match="no power"):
        patch.setattr(writing, "run", cut_power)
        install(used)
    drives = [disks._by_bytes(disk._replace(summary="")) for disk in used]
    assert [(disk.content, disk.owner) for disk in drives] == [(Content.EMPTY, owner) for owner in (OWNER, OWNER, "")]
    assert has_secret(drives[interrupted])
    install(drives)
    assert not any(map(has_secret, drives))
    assert Path(drives[2].path).read_bytes().count(0) == SIZE
