"""Test how a machine gets the blobs of an update."""

import json
import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.content.client import ContentError, NotFoundError
from nodebake.agent.host import files, systemd
from nodebake.agent.host.system import System
from nodebake.agent.install import changes
from nodebake.agent.install.store import blobs
from nodebake.agent.update.machine import image_links, prepare
from nodebake.agent.update.machine.activation import Activation
from nodebake.agent.update.machine.convergence import Bundles, LocalState, Software, Step
from nodebake.builder.artifacts import node
from nodebake.builder.formats.archive import Blob
from nodebake.builder.model.files import File
from nodebake.protocol import paths
from nodebake.protocol.artifacts.manifest import Part
from nodebake.protocol.artifacts.payload import Payload
from nodebake.protocol.errors import InstallError, UpdateError
from nodebake.protocol.exit_codes import ExitCode
from tests.support.updates.follower import MANIFEST, TARGET

NEW, INTACT, DAMAGED = (Blob.of(f"images/{name}", name.encode()).part for name in ("new", "intact", "damaged"))
EMPTY_CONTROL_PLANE = Mock(send=Mock(side_effect=NotFoundError("no such blob")))


@pytest.fixture
def download(monkeypatch: pytest.MonkeyPatch) -> Mock:
    replacement = Mock()
    monkeypatch.setattr(blobs, "download", replacement)
    monkeypatch.setattr(files, "sync", Mock())
    return replacement


def stage(root: Path, parts: Sequence[Part], *control_planes: Mock, os_version: str = "") -> None:
    """Stage an update whose bundle carries only NEW."""
    system = System(root)
    for part in (INTACT, DAMAGED):
        files.write_atomic(blobs.path(system, part), "intact")
    packed = node.pack([File(paths.NODE_JSON, data=b"{}")], mtime=0)
    machines = {"worker-1": TARGET._replace(node_files=packed.sha256, packed=len(packed.data))}
    update = replace(MANIFEST, machines=machines, payloads={TARGET.payload: Payload(parts, "")}, included=[NEW], base=5)
    local = LocalState("worker-1", "worker", Software("old", 6, {}), "old", Activation())
    step = Step(Software(packed.sha256, 7, {}), packed.sha256, os_version)
    prepare.stage(system, local, step, Bundles(update, update), lambda _: packed.data, control_planes)


def test_a_machine_downloads_only_missing_and_damaged_blobs(tmp_path: Path, download: Mock) -> None:
    stage(tmp_path, [NEW, INTACT, DAMAGED], EMPTY_CONTROL_PLANE, Mock())
    assert download.call_args.args[1] == [NEW, DAMAGED]


def test_all_blobs_are_verified_before_a_reboot(
    tmp_path: Path, download: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changes, "parts_to_verify", Mock(return_value=[]))
    stage(tmp_path, [INTACT, DAMAGED], Mock(), os_version="new")
    assert download.call_args.args[1] == [DAMAGED]


@pytest.mark.parametrize(
    ("problem", "imported", "is_repaired"),
    [(None, "0a", False), ("has failed (signal)", "0a", True), (None, "", True)],
)
def test_a_small_update_repairs_the_blobs_of_a_failing_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, problem: str | None, imported: str, is_repaired: bool
) -> None:
    monkeypatch.setattr(blobs, "download", download := Mock())
    monkeypatch.setattr(files, "sync", Mock())
    monkeypatch.setattr(changes, "parts_to_verify", Mock(return_value=[]))
    monkeypatch.setattr(systemd, "query", Mock(return_value=[Mock(problem=problem)]))
    files.write_atomic(System(tmp_path).path(paths.IMPORTED_IMAGES), json.dumps({"example.org/app:1": imported}))
    stage(tmp_path, [INTACT, DAMAGED], Mock())
    assert download.called == is_repaired


def stored_copy(root: Path, part: Part, content: str) -> Path:
    file = System(root).path(f"{paths.CONTENT_STORE}/files/{part.digest}")
    files.write_atomic(file, content)
    return file


def test_the_content_store_gets_links_to_verified_images_only(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Even a small update verifies these blobs: a damaged blob must not replace an intact copy."""

    def fetch(file: Path, part: Part, *_: object) -> None:
        file.write_text(part.name.removeprefix("images/"))

    monkeypatch.setattr(blobs, "fetch_to", fetch)
    monkeypatch.setattr(files, "sync", Mock())
    monkeypatch.setattr(changes, "parts_to_verify", Mock(return_value=[]))
    layer = Blob.of("layers/role", b"layer").part
    files.write_atomic(blobs.path(System(tmp_path), layer), "layer")
    copies = {part: stored_copy(tmp_path, part, "the service's") for part in (NEW, INTACT, DAMAGED, layer)}
    stage(tmp_path, list(copies), Mock(address="192.0.2.1"))
    assert [file.read_text() for file in copies.values()] == ["new", "intact", "damaged", "the service's"]
    assert [file.stat().st_nlink for file in copies.values()] == [2, 2, 2, 1]
    assert image_links.duplicates(System(tmp_path), copies) == []


def test_the_content_service_cannot_redirect_a_link(tmp_path: Path, download: Mock) -> None:
    folder = stored_copy(tmp_path, INTACT, "another file").parent
    folder.symlink_to(folder.rename(tmp_path / "elsewhere"))
    stage(tmp_path, [INTACT])
    assert [file.read_text() for file in folder.iterdir()] == ["another file"]


def test_a_blob_counts_as_written_once_its_damage_is_found(tmp_path: Path) -> None:
    blob = blobs.path(System(tmp_path), DAMAGED)
    files.write_atomic(blob, "decayed")
    os.utime(blob, (0, 0))
    assert blobs.missing(System(tmp_path), [NEW, DAMAGED]) == [NEW, DAMAGED]
    assert blob.stat().st_mtime > 0


def test_a_machine_refuses_an_update_with_a_blob_that_nobody_has(tmp_path: Path, download: Mock) -> None:
    with pytest.raises(UpdateError, match=r"leaves out images/damaged.*from generation 5 on.*include=all"):
        stage(tmp_path, [NEW, INTACT, DAMAGED], EMPTY_CONTROL_PLANE)
    download.assert_not_called()


def test_a_machine_refuses_an_update_that_does_not_fit(tmp_path: Path, download: Mock) -> None:
    with pytest.raises(UpdateError, match="not enough disk space"):
        stage(tmp_path, [NEW._replace(size=1 << 60)], Mock())
    download.assert_not_called()


@pytest.mark.parametrize(("code", "error"), [(ExitCode.NO_MEDIA, ContentError), (ExitCode.DISK_ERROR, InstallError)])
def test_a_download_is_repeated_unless_the_disk_is_the_cause(
    tmp_path: Path, download: Mock, code: ExitCode, error: type[Exception]
) -> None:
    download.side_effect = InstallError(code, "cannot fetch", "")
    with pytest.raises(error):
        stage(tmp_path, [NEW], Mock())


def test_unreadable_earlier_node_files_count_as_missing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The machine then stays ahead. If it retried the download, the rollback would wait for an hour."""
    monkeypatch.setattr(prepare, "check_step", Mock())
    system = System(tmp_path)
    system.path(paths.UPDATE_RUNTIME).mkdir(parents=True)
    earlier = replace(MANIFEST, payloads={TARGET.payload: Payload([NEW], "")})
    local = LocalState("worker-1", "worker", Software("withdrawn", 8, {}), "withdrawn", Activation())
    step = Step(Software(TARGET.node_files, 7, {}), local.credentials, goes_back=True)
    with pytest.raises(prepare.MissingPartError, match="node files"):
        prepare.prepare(system, local, step, Bundles(software=earlier), "digest", [EMPTY_CONTROL_PLANE])
