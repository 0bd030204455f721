"""Write a signed bundle in pieces, and read it as the machines do."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from nodebake import kubectl_plugin as plugin
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.update.bundle import open_bundle
from nodebake.builder.artifacts.update import Update
from nodebake.builder.commands import main
from nodebake.builder.commands.verify import Verifier
from nodebake.builder.formats import split
from nodebake.builder.site import handover, history
from nodebake.builder.site.context import Build
from nodebake.builder.tasks.steps import update
from nodebake.builder.util.errors import BakeError
from nodebake.protocol import paths
from nodebake.protocol.errors import InstallError
from tests.support.build_host import FILE, Host

pytestmark = [pytest.mark.slow, pytest.mark.needs("openssl")]
CONTENT = hashlib.shake_128().digest(3_500_000)


def limited(folder: Path, size: str = "1MB") -> Build:
    host = Host(folder)
    return host.record(host.file("ha.yaml", FILE + (size and f"media: {{maxFileSize: {size}}}\n")))


def write_bundle(build: Build) -> list[Path]:
    """Run the last steps of `doit update`, with CONTENT in place of the machines' files."""
    bundle = Update(build.cluster, build.secrets, history.lineage(build), {})
    bundle._files.write(CONTENT)
    step = update.UpdateBundle(build, is_complete=False)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(update, "_round", lambda *_: (bundle, {}))
        patch.setattr(update, "built_os", lambda *_: None)
        patch.setattr("nodebake.builder.site.last_build.record", lambda *_: None)
        step.run(None)
    main.finish(build, ["update"], [handover.receipt(build, step.deliverables(None))])
    return build.paths.updates


def machine(build: Build) -> System:
    system = System(build.paths.build / "machine")
    write_atomic(system.path(paths.SIGNING_PUBLIC_KEY), build.secrets.signing.public_pem)
    return system


def read(build: Build, path: Path) -> bytes:
    with open_bundle(machine(build), path) as bundle:
        return b"".join(bundle.archive.read(bundle.manifest.node_files))


def flip(path: Path) -> None:
    content = bytearray(path.read_bytes())
    content[600] ^= 1  # in the first piece, a byte of the manifest
    path.write_bytes(content)


def test_pieces_are_those_of_split_and_a_stale_one_is_ignored(tmp_path: Path) -> None:
    build = limited(tmp_path)
    pieces = write_bundle(build)
    subprocess.run(["sh", "-c", "cat build/ha/update-1.tar.* | split -d -a 3 -b 1MB - update-1.tar."], cwd=tmp_path)
    assert all(piece.read_bytes() == (tmp_path / piece.name).read_bytes() for piece in pieces)
    shutil.copy(pieces[1], pieces[0].with_suffix(".004"))
    assert read(build, pieces[0]) == CONTENT
    assert Verifier(build).verify(pieces[0]).startswith("update-1.tar of the cluster ha, intact")


def test_another_limit_is_the_same_generation_and_leaves_no_earlier_file(tmp_path: Path) -> None:
    for size, suffixes in (("", ".iso.tar"), ("1M", ".000.001.002.003"), ("2Mi", ".000.001"), ("", ".iso.tar")):
        build = limited(tmp_path, size)
        files = write_bundle(build)
        assert "".join(file.suffix for file in files) == suffixes
        assert handover.current_files(build) == set(files) == set(build.paths.folder.rglob("*update-1*"))


def test_the_pieces_of_another_bundle_are_kept_under_one_name(tmp_path: Path) -> None:
    build = limited(tmp_path)
    write_bundle(build)[2].touch()
    write_bundle(build)
    assert read(build, min(build.paths.folder.glob("replaced/*"))) == CONTENT


@pytest.mark.parametrize("damage", [flip, Path.unlink, lambda path: path.write_bytes(path.read_bytes()[:-7])])
def test_a_damaged_piece_is_named(tmp_path: Path, damage: Callable[[Path], object]) -> None:
    build = limited(tmp_path)
    for number in range(4):
        pieces = write_bundle(build)
        damage(pieces[number])
        only_this = rf": {pieces[number].name} is \w+(\.|\n)|/{pieces[number].name}[':]"
        with pytest.raises((InstallError, FileNotFoundError), match=only_this):
            read(build, pieces[0])
        with pytest.raises(BakeError, match=only_this):
            Verifier(build).verify(pieces[0])


def test_without_a_list_the_error_asks_for_it_and_names_the_last_piece(tmp_path: Path) -> None:
    build = limited(tmp_path)
    first, second, third, _ = write_bundle(build)
    third.unlink()
    build.paths.checksums[0].unlink()
    with pytest.raises(InstallError, match=f"up to {second.name}.*put the SHA256SUMS"):
        read(build, first)


def test_a_damaged_key_is_not_mistaken_for_another_cluster(tmp_path: Path) -> None:
    build = limited(tmp_path)
    first = write_bundle(build)[0]
    key = build.secrets.signing.public_pem.splitlines()[1]
    first.write_bytes(first.read_bytes().replace(key, key.swapcase()))
    with pytest.raises(InstallError, match=f"{first.name} is damaged"):
        read(build, first)
    build.paths.checksums[0].unlink()
    with pytest.raises(InstallError, match="this cluster's secret store"):
        read(build, first)


def test_damage_in_a_part_that_a_restore_does_not_read_is_harmless(tmp_path: Path) -> None:
    build = limited(tmp_path)
    first, second, *_ = write_bundle(build)
    flip(second)
    with open_bundle(machine(build), first) as bundle:
        assert bundle.rounds()


def test_the_plugin_uploads_what_the_agent_needs_to_name_a_piece(tmp_path: Path) -> None:
    build = limited(tmp_path)
    first, _, third, _ = write_bundle(build)
    flip(third)
    os.mkfifo(first.with_suffix(".004"))
    request = plugin.Request(plugin.parse(["update", str(first)]))
    for name, path in request._uploads.items():
        shutil.copy(path, tmp_path / name)
    with pytest.raises(InstallError, match=f": {third.name} is damaged[^,]"):
        read(build, tmp_path / request.words[1])


def test_swapped_pieces_are_refused_even_with_a_matching_list(tmp_path: Path) -> None:
    build = limited(tmp_path)
    first, second, third, _ = write_bundle(build)
    content = second.read_bytes()
    third.rename(second)
    third.write_bytes(content)
    with pytest.raises(InstallError, match=f": {second.name} is damaged, {third.name} is damaged"):
        read(build, first)
    subprocess.run(["sh", "-c", "sha256sum update-* >SHA256SUMS"], cwd=first.parent, check=True)
    with pytest.raises(InstallError, match="differs from the signed manifest"):
        read(build, first)


def test_a_failed_split_keeps_the_earlier_file(tmp_path: Path) -> None:
    target = Host(tmp_path).file("update-1.tar")
    with pytest.raises(BakeError, match="more than 1000 pieces"), split.writing(target, 1) as whole:
        whole.write_bytes(bytes(1001))
    assert list(tmp_path.iterdir()) == [target]


def test_an_iso_above_the_limit_fails_a_build_but_no_update(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nodebake.builder.site.last_build.remember", lambda *_: None)
    build = limited(tmp_path)
    iso = build.paths.seed(build.cluster.nodes[0])
    write_atomic(iso, CONTENT)
    with pytest.raises(BakeError, match=r"(?s)ha.yaml:7:.*control-1.iso.*media.type: thin.*to 4M"):
        main.finish(build, ["node"], [handover.receipt(build, [iso])])
    assert not build.paths.checksums[0].exists()
    main.finish(build, ["update"], [handover.receipt(build, [iso, *write_bundle(build)])])
    assert iso.name in build.paths.checksums[0].read_text()
    handover.check_sizes(
        limited(tmp_path, "4M"), handover.parts_in([handover.receipt(build, [iso])]), isos_must_fit=True
    )


@pytest.mark.parametrize(("size", "remedy"), [("4GiB", "4095Mi"), ("4k", "4000M"), ("4000", ""), ("DVD", "500G")])
def test_a_bad_limit_is_refused_with_its_line(tmp_path: Path, size: str, remedy: str) -> None:
    with pytest.raises(BakeError, match=f"(?s)ha.yaml:7:.*->.*{remedy}"):
        limited(tmp_path, size)
