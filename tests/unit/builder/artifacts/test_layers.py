"""Test layers and their cache, with a script in place of mksquashfs."""

import hashlib
import inspect
import tarfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from nodebake.builder.artifacts import layers
from nodebake.builder.formats import squashfs
from nodebake.builder.model.files import Fetched, File, Origin
from nodebake.builder.render.overlays import CURRENT
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.debian import runtime
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.progress import Lines
from nodebake.builder.util.statefile import StateFile
from tests.support.builder.artifacts import content_of

FILES = [File("/etc/motd", data=b"hello"), File(f"{CURRENT}/bin/x", data=b"#!", mode=0o755)]


def packer(folder: Path, script: str = 'cat >"$5"') -> layers.Packer:
    """Return a packer whose script reads a tar archive. The script's fifth argument is the path of the image."""
    loader = folder / "usr/lib/x86_64-linux-gnu/ld-linux-x86-64.so.2"
    loader.parent.mkdir(parents=True, exist_ok=True)
    loader.write_text(f"#!/bin/sh\n{script}\n")
    loader.chmod(0o755)
    host = BuildHost(build=folder / "build", progress=Lines(), choices=StateFile(folder / "lock"))
    return layers.Packer(host, [], lambda: folder)


def test_a_layer_has_programs_at_its_root_and_other_files_in_a_folder(tmp_path: Path) -> None:
    blob = packer(tmp_path).layer("role", FILES)
    assert blob.part.name == f"layers/role-{layers.id_of(FILES)}.img"
    with tarfile.open(str(blob.source)) as tar:
        assert {item.name: item.mode for item in tar if item.isfile()} == {"bin/x": 0o755, "files/etc/motd": 0o644}


def test_only_the_same_files_and_tools_give_a_cached_layer(tmp_path: Path) -> None:
    first = packer(tmp_path).layer("role", FILES)
    failing = packer(tmp_path, "exit 1")
    failing.host.choices.path.write_text("the lock file is not even read")
    assert failing.layer("role", FILES) == first
    with pytest.raises(BakeError, match="mksquashfs failed"):
        failing.layer("role", [replace(FILES[0], data=b"other"), FILES[1]])
    tool = Fetched("tool.deb", Path(), "0" * 64, 1, Origin("tool", "2", "debian"))
    with pytest.raises(BakeError, match="mksquashfs failed"):
        replace(failing, tools=[tool]).layer("role", FILES)


@pytest.mark.parametrize("folder", ["sha256", "derived"])
def test_a_damaged_layer_is_packed_again(tmp_path: Path, folder: str) -> None:
    content = content_of(packer(tmp_path).layer("role", FILES))
    [path] = (tmp_path / "build/downloads" / folder).iterdir()
    path.write_bytes(b"\xff")
    assert content_of(packer(tmp_path).layer("role", FILES)) == content


def test_builds_can_pack_the_same_layer_at_once(tmp_path: Path) -> None:
    shared = packer(tmp_path, 'sleep 0.1; cat >"$5"')
    with ThreadPoolExecutor(4) as threads:
        [blob] = set(threads.map(shared.layer, ["role"] * 4, [FILES] * 4))
    assert shared.host.cache.find(blob.part.digest)


@pytest.mark.parametrize("script", ["", "cat >/dev/null"], ids=["at once", "at the end"])
@pytest.mark.parametrize("size", [1, 1 << 20])
def test_an_error_of_mksquashfs_is_reported_and_leaves_no_layer(script: str, size: int, tmp_path: Path) -> None:
    with pytest.raises(BakeError, match="mksquashfs failed: no space"):
        packer(tmp_path, f"{script}\necho no space >&2\nexit 1").layer("role", [File("/x", data=bytes(size))])
    assert not list(tmp_path.glob("build/downloads/*/*"))


def test_a_changed_file_is_an_error_and_leaves_no_layer(tmp_path: Path) -> None:
    with pytest.raises(BakeError, match="its content changed"):
        packer(tmp_path).layer("role", [File("/x", source=Path(__file__), sha256="0" * 64)])
    assert not list(tmp_path.glob("build/downloads/*/*"))


def test_a_replaced_program_does_not_select_its_cached_layer(tmp_path: Path) -> None:
    source = tmp_path / "runc"
    source.write_bytes(b"old")
    old, new = (File("/runc", source=source, sha256=hashlib.sha256(data).hexdigest()) for data in (b"old", b"new"))
    packer(tmp_path).layer("runc", [old])
    with pytest.raises(BakeError, match="its content changed"):
        packer(tmp_path).layer("runc", [new])


def test_a_forged_note_does_not_select_another_layer(tmp_path: Path) -> None:
    genuine = packer(tmp_path).layer("role", FILES)
    [note] = tmp_path.glob("build/downloads/derived/*")
    other = packer(tmp_path).layer("role", FILES[:1])
    [other_note] = set(note.parent.iterdir()) - {note}
    for forged in (note.read_text().replace(genuine.part.digest, other.part.digest), other_note.read_text()):
        note.write_text(forged)
        assert packer(tmp_path).layer("role", FILES) == genuine


@pytest.mark.parametrize("setting", ["_VERSION", "MTIME", "squashfs.FORMAT", "runtime.COMPILE_OPTIONS", "version"])
def test_ids_change_with_the_packing(setting: str, monkeypatch: pytest.MonkeyPatch) -> None:
    archive = Fetched("runtime.tar", Path(), "0" * 64, 1, Origin("runtime", "", "debian"))
    debian = layers.debian_id(archive)
    role = layers.id_of(FILES)
    is_patchelf = setting == "version"
    monkeypatch.setattr(f"{layers.__name__}.{setting}", str if is_patchelf else 0)
    assert layers.debian_id(archive) != debian
    assert (layers.id_of(FILES) == role) == is_patchelf


def test_changed_packing_code_needs_a_decision_about_its_version() -> None:
    code: list[Any] = [layers.Packer, layers._in_layer]
    code += [runtime.extract, runtime.relocate, runtime.compile_modules, squashfs.write]
    digest = hashlib.sha256("".join(map(inspect.getsource, code)).encode()).hexdigest()[:8]
    assert digest == "aa602f09", "if layers get other bytes, increase layers._VERSION. Then update this digest"
