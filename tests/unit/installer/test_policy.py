from itertools import combinations, product
from typing import Any

import pytest

from nodebake.installer.disks import Content, Disk
from nodebake.installer.policy import Policy
from nodebake.protocol.artifacts.installer_settings import DiskRule
from nodebake.protocol.errors import AgentError

GIB = 1 << 30
LINK = "/dev/disk/by-id/"
DISKS = {
    disk.path: disk
    for disk in (
        Disk("empty", 100 * GIB, Content.EMPTY, "empty", serial="S1"),
        Disk("twin", 100 * GIB, Content.EMPTY, model="DELLBOSS VD"),
        Disk("large", 900 * GIB, Content.EMPTY),
        Disk("tiny", GIB, Content.EMPTY),
        Disk("data", 100 * GIB, Content.DATA, "xfs archive", model="PM893", serial="S2"),
        Disk("namespace", 900 * GIB, Content.DATA, serial="S2"),
        Disk("linux", 100 * GIB, Content.SYSTEM, owner="EFI"),
        Disk("own", 100 * GIB, Content.SYSTEM, owner="me"),
        Disk("clone", 100 * GIB, Content.SYSTEM, owner="me"),
        Disk("interrupted", 100 * GIB, Content.EMPTY, owner="me"),
        Disk("abandoned", 100 * GIB, Content.EMPTY, owner="another"),
        Disk("iso", 16 * GIB, Content.MEDIA, transport="usb"),
        Disk("usb", 16 * GIB, Content.EMPTY, transport="usb"),
        Disk("card", 16 * GIB, Content.EMPTY, is_removable=True),
        Disk("lun", 100 * GIB, Content.EMPTY, transport="fc"),
        Disk("path1", 100 * GIB, Content.EMPTY, wwn="0x5"),
        Disk("path2", 100 * GIB, Content.EMPTY, wwn="0x5"),
        Disk("broken", 100 * GIB, Content.UNREADABLE),
        Disk("listed", 50 * GIB, Content.EMPTY),
        Disk("renamed", 50 * GIB, Content.DATA, label="nb-012345678"),
    )
}


def policy(names: str, *, reinstall: bool = False, **rule: Any) -> Policy:
    data_disks = ["listed"] if "listed" in names else []
    target = (rule.get("path") or "").removeprefix(LINK)
    return Policy([DISKS[name] for name in names.split()], DiskRule(**rule), data_disks, "me", reinstall, target)


@pytest.mark.parametrize(
    ("case", "chosen"),
    [
        (policy("tiny data iso usb card lun path1 path2 listed renamed empty"), "empty"),
        (policy("twin broken empty", serial="S1"), "empty"),
        (policy("empty usb", path=f"{LINK}usb"), "usb"),
        (policy("lun", path=f"{LINK}lun"), "lun"),
        (policy("large tiny empty twin", smallest=True), "empty"),
        (policy("data empty large", smallest=True), "empty"),
        (policy("data large", path=f"{LINK}large"), "large"),
        (policy("data empty", serial="S2", wipe=True), "data"),
        (policy("empty large", min_size=900 * GIB), "large"),
        (policy("iso listed renamed linux", path=f"{LINK}linux", wipe=True), "linux"),
        (policy("abandoned"), "abandoned"),
        (policy("empty linux interrupted"), "interrupted"),
        (policy("interrupted empty", serial="S1"), "empty"),
        (policy("empty linux own", reinstall=True), "own"),
        (policy("empty", reinstall=True), "empty"),
        (policy("empty large", max_size=100 * GIB), "empty"),
        (policy("empty twin", model="DELLBOSS*"), "twin"),
        (policy("empty large twin", mirror=True, max_size=500 * GIB), "empty twin"),
        (policy("large empty twin", mirror=True, smallest=True), "empty twin"),
        (policy("empty interrupted", mirror=True), "interrupted empty"),
        (policy("empty own clone", mirror=True, reinstall=True), "own clone"),
        (policy("empty own", mirror=True, reinstall=True), "own empty"),
    ],
)
def test_the_rule_chooses_a_disk(case: Policy, chosen: str) -> None:
    assert [disk.path for disk in case.choose()] == chosen.split()


@pytest.mark.parametrize(
    ("case", "reason", "started"),
    [
        (policy("iso"), "it has no disk", ""),
        (policy("empty large"), "2 disks are empty", ""),
        (policy("tiny"), "no disk is suitable", ""),
        (policy("data"), "no suitable disk is empty", ""),
        (policy("data empty", serial="S2"), "no suitable disk is empty", ""),
        (policy("empty", serial="S1", path="twin"), "no disk is suitable", ""),
        (policy("data", wipe=True), "does not name one physical disk", ""),
        (policy("data", wipe=True, smallest=True), "does not name one physical disk", ""),
        (policy("data", wipe=True, path="data"), "does not name one physical disk", ""),
        (policy("data", wipe=True, path=f"{LINK}dead"), "no disk is suitable", ""),
        (policy("data namespace", serial="S2", wipe=True, min_size=200 * GIB), "2 disks have this serial", ""),
        (policy("data namespace", serial="S2", wipe=True, smallest=True), "2 disks have this serial", ""),
        (policy("data large", smallest=True), "the smallest suitable disk is not empty", ""),
        (policy("data large"), "the smallest suitable disk is not empty", ""),
        (policy("lun", path="lun"), "no disk is suitable", ""),
        (policy("path1 path2", path="path1"), "no disk is suitable", ""),
        (policy("broken empty"), "unreadable", ""),
        (policy("linux empty", serial="S1"), "another operating system", "linux"),
        (policy("linux", reinstall=True), "another operating system", ""),
        (policy("linux own"), "already installed", "own"),
        (policy("own data", serial="S2", wipe=True), "already installed", "own"),
        (policy("own empty", serial="S1", reinstall=True), "ruled out", ""),
        (policy("own clone", reinstall=True), "several disks", ""),
        (policy("empty data", mirror=True), "needs two suitable empty disks", ""),
        (policy("empty twin large", mirror=True), "3 disks are empty", ""),
        (policy("empty large", mirror=True, smallest=True), "differ in size", ""),
        (policy("own empty", mirror=True), "already installed", "own"),
    ],
)
def test_a_doubtful_choice_is_refused(case: Policy, reason: str, started: str) -> None:
    with pytest.raises(AgentError, match=reason):
        case.choose()
    assert [disk.path for disk in case.systems_to_start()] == started.split()


def test_a_disk_that_is_too_small_for_the_images_needs_the_operators_choice() -> None:
    """The larger disk may be meant for data."""
    case = policy("empty large", smallest=True)
    assert case._replace(disk_gib=100).choose() == (DISKS["empty"],)
    with pytest.raises(AgentError, match=r"empty is too small .* need 101 GiB"):
        case._replace(disk_gib=101).choose()
    assert case._replace(disk_gib=101, chosen=[DISKS["empty"]]).choose() == (DISKS["empty"],)


def test_no_pair_of_disks_loses_data_without_permission() -> None:
    for names, (wipe, smallest, reinstall) in product(combinations(DISKS, 2), product((False, True), repeat=3)):
        for path in (None, *names, *(LINK + name for name in names)):
            try:
                [disk] = policy(" ".join(names), reinstall=reinstall, wipe=wipe, smallest=smallest, path=path).choose()
            except AgentError:
                continue
            assert path in (None, disk.path, LINK + disk.path)
            assert disk.path not in ("iso", "tiny", "broken", "listed", "renamed")
            may_wipe = wipe and path == LINK + disk.path
            assert disk.content is Content.EMPTY or may_wipe or (reinstall and disk.owner == "me")
            assert "own" not in names or (reinstall and disk.path == "own")
