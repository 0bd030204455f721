"""Choose files of small unpacked packages for the runtime. test_artifacts.py starts the real programs."""

import os
import shutil
import subprocess
import sysconfig
import tarfile
from pathlib import Path

import pytest

from nodebake.builder.sources.debian import runtime
from nodebake.builder.util.errors import BakeError
from tests.support.builder.artifacts import Parts

TRIPLET = "usr/lib/x86_64-linux-gnu"
LOADER = "ld-linux-x86-64.so.2"
PATCHELF = Path(sysconfig.get_path("scripts")) / "patchelf"


@pytest.fixture
def packages(tmp_path: Path) -> Path:
    """Return a folder with unpacked packages: package/path."""
    folder = tmp_path / "packages"
    for name in (
        "haproxy/usr/sbin/haproxy",
        "python3.13-minimal/usr/bin/python3.13",
        "libpython3.13-stdlib/usr/lib/python3.13/json/decoder.py",
        f"iptables/{TRIPLET}/xtables/libxt_comment.so",
        f"libc6/{TRIPLET}/{LOADER}",
        f"libgcc-s1/{TRIPLET}/libgcc_s.so.1",
        f"libz/{TRIPLET}/libz.so.1.3",
    ):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(name)
    for path in folder.glob(f"lib*/{TRIPLET}/*.so*"):
        shutil.copy(patchelf("--print-interpreter", Path("/bin/sh")), path)  # a library that needs no other
    (folder / f"libz/{TRIPLET}/libz.so.1").symlink_to("libz.so.1.3")
    (folder / "libpython3.13-stdlib/usr/lib/python3.13/sitecustomize.py").symlink_to("/etc/python3.13/x.py")
    (folder / "python3").mkdir()  # it only depends on other packages
    return folder


@pytest.fixture
def program(tmp_path: Path) -> Path:
    """Return a copy of an ELF program of this host that needs a library."""
    return Path(shutil.copy(os.path.realpath("/bin/sh"), tmp_path / "program"))


def patchelf(option: str, path: Path) -> str:
    return subprocess.run([PATCHELF, option, path], capture_output=True, text=True, check=True).stdout.strip()


def test_programs_libraries_and_modules_go_to_their_folders(packages: Path) -> None:
    selection = {
        "haproxy": ["usr/sbin/haproxy"],
        "python3": ["usr/bin/python3.13", "usr/lib/python3.13"],
        "iptables": ["usr/lib/*/xtables"],
    }
    files = runtime._selected(selection, packages)
    assert {path: source.relative_to(packages).parts[0] for path, source in files.items()} == {
        "bin/haproxy": "haproxy",
        "bin/python3.13": "python3.13-minimal",
        "lib/python3.13/json/decoder.py": "libpython3.13-stdlib",
        "lib/xtables/libxt_comment.so": "iptables",
    }


def test_a_missing_file_is_an_error(packages: Path) -> None:
    with pytest.raises(BakeError, match="the Debian package haproxy does not provide usr/bin/haproxy"):
        runtime._selected({"haproxy": ["usr/bin/haproxy"]}, packages)


def test_all_needed_libraries_are_added_by_the_names_that_programs_load(packages: Path, program: Path) -> None:
    """libz is needed by a library, not by the program itself."""
    [libc] = patchelf("--print-needed", program).split()
    library = packages / f"libc6/{TRIPLET}/{libc}"
    shutil.copy(program, library)
    subprocess.run([PATCHELF, "--replace-needed", libc, "libz.so.1", library], check=True)
    files = runtime._with_libraries({"bin/program": program}, packages, "amd64")
    assert set(files) == {"bin/program", *(f"lib/{name}" for name in (LOADER, "libgcc_s.so.1", libc, "libz.so.1"))}
    assert files["lib/libz.so.1"].name == "libz.so.1.3"


def test_a_missing_library_is_an_error(packages: Path, program: Path) -> None:
    [libc] = patchelf("--print-needed", program).split()
    with pytest.raises(BakeError, match=f"no Debian package provides the library {libc}"):
        runtime._with_libraries({"bin/program": program}, packages, "amd64")


def test_programs_load_everything_from_the_payload(program: Path, tmp_path: Path) -> None:
    script = tmp_path / "script"
    library = Path(shutil.copy(program, tmp_path / "library"))
    script.write_text("#!/bin/sh\n")
    before = library.read_bytes()
    runtime.relocate({"bin/program": program, "bin/script": script, "lib/x.so": library}, "/opt/x", "amd64")
    assert patchelf("--print-interpreter", program) == f"/opt/x/lib/{LOADER}"
    assert patchelf("--print-rpath", program) == "/opt/x/lib"
    assert (script.read_text(), library.read_bytes()) == ("#!/bin/sh\n", before)


def test_the_archive_depends_only_on_names_and_contents(tmp_path: Path) -> None:
    for name, mode in (("one", 0o600), ("two", 0o777)):
        (tmp_path / name).write_text("same")
        (tmp_path / name).chmod(mode)
        os.utime(tmp_path / name, (mode, mode))
        files = {"lib/x.so": tmp_path / name, "bin/x": tmp_path / name, f"lib/{LOADER}": tmp_path / name}
        runtime._pack(files if name == "one" else dict(reversed(files.items())), tmp_path / f"{name}.tar")
    assert (tmp_path / "one.tar").read_bytes() == (tmp_path / "two.tar").read_bytes()
    with tarfile.open(tmp_path / "one.tar") as tar:
        assert {member.name: member.mode for member in tar} == {
            "bin/x": 0o755,
            "lib/x.so": 0o644,
            f"lib/{LOADER}": 0o755,
        }
    archive = Parts(tmp_path).fetched("runtime.tar", (tmp_path / "one.tar").read_bytes(), "runtime")
    extracted = runtime.extract(archive, tmp_path / "out")
    assert list(extracted) == ["bin/x", f"lib/{LOADER}", "lib/x.so"] and extracted["bin/x"].read_text() == "same"
    assert runtime.listing(archive).heads == {"bin/x": b"same", f"lib/{LOADER}": b"", "lib/x.so": b""}
    archive.path.write_bytes(archive.path.read_bytes().replace(b"same", b"other"))
    with pytest.raises(BakeError, match="it is damaged"):
        runtime.extract(archive, tmp_path / "out")
