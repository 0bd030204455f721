"""Read a bootable ISO with other programs, as a CD and as a USB stick."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from nodebake.builder.artifacts import seed
from nodebake.builder.formats.iso import BIOS_PROGRAM

# pycdlib places esp.img before the other files, whatever the order in which it writes them.
COPIED = {"a.img": b"first" * 999, "esp.img": b"boot" * 2048, "node.tar": b"last" * 999}
IN_MEMORY = {"EFI/debian/grub.cfg": b"boot\n", "first-boot": b"exit 1\n"}


def output_of(*command: str | Path) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


def write(target: Path) -> Path:
    contents: dict[str, bytes | Path] = {**IN_MEMORY}
    for name, data in COPIED.items():
        target.with_name(name).write_bytes(data)
        contents[name] = target.with_name(name)
    return seed.write_iso(contents, target, label=seed.LABEL, mtime=1)


@pytest.fixture(scope="module")
def iso(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write(tmp_path_factory.mktemp("bootable") / "seed.iso")


def test_all_files_are_intact(iso: Path, tmp_path: Path) -> None:
    output_of("bsdtar", "-xf", iso, "-C", tmp_path)
    for name, data in (COPIED | IN_MEMORY).items():
        assert (tmp_path / name).read_bytes() == data, name


@pytest.mark.parametrize("names", ["-R", "-J"])
def test_an_iso_that_is_cut_off_still_has_its_boot_menu(iso: Path, tmp_path: Path, names: str) -> None:
    short = tmp_path / "short.iso"
    short.write_bytes(iso.read_bytes().partition(COPIED["a.img"])[0])
    assert output_of("isoinfo", names, "-i", short, "-x", "/EFI/debian/grub.cfg") == "boot\n"


@pytest.mark.parametrize("sectors", [1, 2])
def test_large_files_begin_at_blocks_of_4096_bytes(tmp_path: Path, sectors: int) -> None:
    contents = {"a": b"a" * 2048 * sectors, "z": b"last"}
    large = {name: name.encode() * 262_145 for name in ("esp.img", "live/initrd", "node.tar")}
    iso = seed.write_iso(contents | large, tmp_path / "large.iso", label=seed.LABEL, mtime=1)
    for names in ("-R", "-J"):
        for name, data in (contents | large).items():
            assert output_of("isoinfo", names, "-i", iso, "-x", f"/{name}") == data.decode(), name
    volume = iso.read_bytes()
    assert [volume.index(data) % 4096 for data in large.values()] == [0, 0, 0]
    start = volume.index(large["esp.img"])
    report = output_of("xorriso", "-indev", iso, "-report_el_torito", "plain")
    assert re.search(rf"boot img : +2 +UEFI .* {start // 2048}\n", report), report
    partitions = json.loads(output_of("sfdisk", "--json", iso))["partitiontable"]["partitions"]
    assert (partitions[0]["size"] * 512, partitions[1]["start"] * 512) == (len(volume), start)
    assert int.from_bytes(volume[16 * 2048 + 80 :][:4], "little") * 2048 == len(volume)  # ECMA-119, 8.4.8


def test_the_same_files_give_the_same_bytes(iso: Path, tmp_path: Path) -> None:
    assert write(tmp_path / "again.iso").read_bytes() == iso.read_bytes()


def test_el_torito_names_the_efi_image(iso: Path) -> None:
    report = output_of("xorriso", "-indev", iso, "-report_el_torito", "plain")
    assert re.search(r"boot img : +2 +UEFI +y +none +0x0000 +0x00 +16 ", report), report
    assert re.search(r"img path : +2 +/esp\.img", report), report
    bios = re.search(r"boot img : +1 +BIOS +y +none +0x0000 +0x00 +4 +(\d+)", report)
    assert bios, report
    for offset in (0, int(bios[1]) * 2048):
        assert iso.read_bytes().startswith(BIOS_PROGRAM, offset)


def test_rufus_finds_no_boot_loader_to_unpack(iso: Path) -> None:
    """Rufus 4.16 then enforces its DD mode. See check_iso_props() in its iso.c, and ImageScanThread() in rufus.c."""
    names = output_of("bsdtar", "-tf", iso).lower().split()
    assert not [name for name in names if re.search(r"(^|/)efi[^/]*\.img$|^efi/.*\.efi$", name)]
    assert iso.read_bytes()[510:512] == b"\x55\xaa"


def test_the_partitions_are_the_volume_and_the_efi_image(iso: Path) -> None:
    data = iso.read_bytes()
    partitions = json.loads(output_of("sfdisk", "--json", iso))["partitiontable"]["partitions"]
    contents = {part["type"]: data[part["start"] * 512 :][: part["size"] * 512] for part in partitions}
    assert contents == {"0": data, "ef": COPIED["esp.img"]}
    assert {"LABEL=cidata", "TYPE=iso9660"} <= set(output_of("blkid", "-p", "-o", "export", iso).split())
