"""A receipt sets the base of the next bundle. A bad one costs a trip at most."""

from datetime import timedelta
from itertools import permutations
from pathlib import Path
from typing import Any

import pytest

from nodebake.builder.site import history, receipts
from nodebake.builder.site.context import Build
from nodebake.protocol.updates.generation import Generation
from tests.support.builder.build_host import FILE, NOW, Host
from tests.support.builder.cluster_files import merged
from tests.support.updates.receipts import send

UNKNOWN = "0123456789ab"


class Site:
    """Has three generations, each with one more blob."""

    def __init__(self, folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self.host = Host(folder)
        self.file = self.host.file("ha.yaml")
        self.line = ""
        self._capsys = capsys
        for blobs in ("a", "a b", "a b c"):
            self.host.set_payload(blobs)
            self.build = self.host.record(self.file)

    def update(self, **arguments: Any) -> str:
        """Return the blobs that the bundle leaves out, and set `line`."""
        self._capsys.readouterr()
        self.build = self.host.update(self.file, **arguments)
        (self.line,) = [
            line for line in "".join(self._capsys.readouterr()).splitlines() if "The starting generation" in line
        ]
        return omitted(self.build)


def omitted(build: Build) -> str:
    return "".join(sorted(history.bundle_scope(history.recorded(build), is_complete=False).omitted))


@pytest.fixture
def site(tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Site:
    monkeypatch.chdir(tmp_path)
    return Site(tmp_path, capsys)


def test_the_base_follows_updates_and_rollbacks_and_survives_the_loss_of_the_file(site: Site) -> None:
    assert site.update() == "a"
    assert "The starting generation stays 1: there is no build/updates/ha-receipt.json." in site.line
    send(site.build, 3)
    assert site.update() == "abc"
    assert site.line.endswith(
        "The starting generation moves from 1 to 3: build/updates/ha-receipt.json of 2026-11-02 reports the finished "
        "update to generation 3."
    )
    file = send(site.build, 2, 2, is_rollback=True)
    assert site.update() == "ab"
    assert "moves back from 3 to 2" in site.line and "finished rollback to generation 2" in site.line
    sent = receipts.find(site.build).receipt
    file.unlink()
    assert site.update() == "ab"
    assert sent and receipts.find(site.build).receipt == sent


def test_the_same_receipt_changes_nothing_and_only_an_update_records_one(site: Site) -> None:
    path = site.build.ownership.history_path
    file = send(site.build, 2)
    file.write_text(file.read_text().replace(":00+00:00", ":00.5+00:00"))
    before = path.read_bytes()
    assert omitted(site.host.record(site.file)) == "a" and path.read_bytes() == before
    site.update()
    inode = path.stat().st_ino
    assert site.update() == "ab" and path.stat().st_ino == inode and "was read before" in site.line


@pytest.mark.slow
def test_the_order_of_receipts_does_not_matter(site: Site) -> None:
    files = [site.build.ownership.history_path, site.build.store_dir / ".history"]
    before = files[0].read_bytes()
    results = set()
    for arrivals in permutations([(1, 1), (3, 2), (2, 3)]):
        for file in files:
            file.write_bytes(before)
        for number, order in arrivals:
            send(site.build, number, order)
            blobs = site.update()
        results.add((blobs, files[0].read_bytes()))
    assert [blobs for blobs, _ in results] == ["ab"]


def test_since_wins_until_a_new_receipt_arrives(site: Site) -> None:
    send(site.build, 3)
    assert site.update(since=2) == "ab" and "since= takes precedence" in site.line
    assert site.update() == "ab"
    send(site.build, 1, 2, is_rollback=True)
    assert site.update() == "a"


def test_a_receipt_is_read_from_the_media(site: Site, tmp_path: Path) -> None:
    send(site.host.create_build(site.file, receipts=tmp_path / "stick"), 2)
    assert site.update() == "a"
    assert site.update(receipts=tmp_path / "stick") == "ab"


@pytest.mark.parametrize(
    "forged", [{"sequence": 2**53 - 1}, {"sequence": 2**53 - 1, "written": NOW + timedelta(days=10**6)}], ids=str
)
def test_a_forged_order_does_not_block_the_next_receipt(site: Site, forged: dict[str, Any]) -> None:
    send(site.build, 3, **forged)
    assert site.update() == "abc"
    send(site.build, 2, 2)
    assert site.update() == "ab"


def test_a_rollback_counts_although_the_clock_was_set_back(site: Site) -> None:
    send(site.build, 3, 5)
    site.update()
    send(site.build, 2, 1, sequence=6, is_rollback=True)
    assert site.update() == "ab"


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        pytest.param({"cluster": "other"}, "from another cluster", id="name"),
        pytest.param({"cluster_id": "0" * 64}, "from another cluster", id="ID"),
        pytest.param({"generation": Generation(9, UNKNOWN)}, "lacks its generation 9", id="future"),
        pytest.param({"base": Generation(3, UNKNOWN)}, "git-and-ci.md", id="fork"),
        pytest.param({"kubernetes": "\x1b[2J"}, "no site writes", id="escape sequence"),
        pytest.param({"sequence": "1"}, "must be an integer", id="type"),
    ],
)
def test_an_unusable_receipt_is_reported_and_changes_nothing(site: Site, fields: dict[str, Any], reason: str) -> None:
    before = site.build.ownership.history_path.read_bytes()
    send(site.build, 3, **fields)
    assert site.update() == "a" and site.build.ownership.history_path.read_bytes() == before
    assert reason in site.line and "ha-receipt.json" in site.line


def test_a_known_id_does_not_vouch_for_a_higher_number(site: Site) -> None:
    send(site.build, 1, base=site.build.ownership.history().base.newest._replace(number=3))
    assert site.update() == "a" and "lacks its generation 3" in site.line


@pytest.mark.parametrize("content", [b"", b"\xff\0", b"[]", b"[" * 100_000, b" " * 2_000_000], ids=len)
def test_garbage_does_not_stop_the_build(site: Site, content: bytes) -> None:
    send(site.build, 3).write_bytes(content)
    assert site.update() == "a" and "Delete the file" in site.line


def test_an_installation_or_a_missing_base_never_raises_the_base(site: Site) -> None:
    send(site.build, 3, is_base_installed=True)
    assert site.update() == "a"
    site.update(since=3)
    send(site.build, 2, 2, is_base_installed=True)
    assert site.update() == "ab"
    send(site.build, 3, 3, base=None, is_finished=False)
    assert site.update() == "a"


def test_bundles_are_full_until_the_site_has_left_the_lost_history(site: Site) -> None:
    lost = Generation(41, UNKNOWN)
    site.update(after=lost)
    send(site.build, 3, generation=lost, base=lost)
    site.host.file("ha.yaml", merged(FILE, "kubelet: {maxPods: 90}"))
    assert site.update() == "" and "cannot" not in site.line
    send(site.build, 42, 2)
    assert site.update() == "abc"
