"""Fingerprints change whenever artifacts have to be built again."""

from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, timedelta
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from pathlib import Path

import pytest

from nodebake.builder.artifacts import node
from nodebake.builder.site import fingerprint
from nodebake.builder.site.fingerprint import digest, source_code
from tests.support import samples


@dataclass(frozen=True)
class Size:
    width: int
    height: int


def test_renaming_a_class_changes_no_digest() -> None:
    renamed = make_dataclass("Extent", [("width", int), ("height", int)])
    assert digest({"size": Size(1, 2)}) == digest({"size": renamed(1, 2)}) != digest({"size": Size(2, 1)})


@pytest.mark.parametrize(
    ("value", "other"),
    [
        (Path("a"), Path("b")),
        (IPv4Address("10.0.0.1"), IPv4Address("10.0.0.2")),
        (IPv4Interface("10.0.0.1/8"), IPv4Interface("10.0.0.1/9")),
        (IPv4Network("10.0.0.0/8"), IPv4Network("10.0.0.0/9")),
        (date(2027, 1, 1), date(2027, 1, 2)),
        (datetime(2027, 1, 1, tzinfo=UTC), datetime(2027, 1, 1, 1, tzinfo=UTC)),
        (timedelta(days=1), timedelta(days=2)),
        (samples.ha(), samples.ha(name="other")),
    ],
)
def test_every_value_changes_the_digest(value: object, other: object) -> None:
    assert digest({"value": value}) != digest({"value": other})


def test_a_value_without_json_is_rejected() -> None:
    with pytest.raises(TypeError, match="object"):
        digest({"value": object()})


@pytest.mark.parametrize(
    ("name", "changes"),
    [
        ("builder/render/objects.py", True),
        ("builder/checks/system.yaml", True),
        ("builder/sources/components.yaml", True),
        ("protocol/paths.py", True),
        ("agent/install/fetch.py", True),
        ("agent/update/machine/follower.py", False),
        ("dodo.py", False),
        ("builder/lab/container.py", False),
    ],
)
def test_the_digest_of_the_source_code_covers_what_the_build_uses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, changes: bool
) -> None:
    monkeypatch.setattr(fingerprint, "PACKAGE", tmp_path)
    file = tmp_path / name
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text("old")
    before = source_code.__wrapped__()
    file.write_text("new")
    assert (source_code.__wrapped__() != before) is changes


def test_the_program_that_node_files_contain_is_a_source_file() -> None:
    assert node.FETCH_SOURCE in {path.resolve() for path in fingerprint.source_files()}
