"""The installer's view of real block devices, with the programs of the operating system image."""

import subprocess
from pathlib import Path

import pytest

from nodebake.builder.sources import records
from nodebake.installer.disks import unfinished_mark
from nodebake.protocol import os_image
from tests.lab.harness.scenario import Baker

pytestmark = [pytest.mark.lab, pytest.mark.long]

MARK = f"printf '{unfinished_mark('me').decode()}' 1<>disk"
ESP = "echo type=U,name=me | sfdisk -X gpt disk"
# A shell program that prepares the file `disk` -> content, owner and summary
CASES = {
    "true": "EMPTY,,empty",
    "truncate -s 0 disk": "",
    "mkfs.ext4 -L archive disk": "DATA,,ext4 archive",
    "echo x | dd of=disk bs=1M seek=1 conv=notrunc": "DATA,,unknown data",
    "echo x | dd of=disk bs=1M seek=15 conv=notrunc": "DATA,,unknown data",
    "echo label: gpt | sfdisk disk": "EMPTY,,empty, with a blank GPT",
    "echo type=L | sfdisk -X gpt disk": "DATA,,gpt partition table",
    "echo type=L,bootable | sfdisk disk": "SYSTEM,,an operating system (dos partition table)",
    ESP: "SYSTEM,me,an operating system (gpt partition table)",
    f"{ESP}; {MARK}": "EMPTY,me,an interrupted installation",
    f"{MARK}; echo type=L | sfdisk -X gpt disk": "DATA,,gpt partition table",  # sfdisk keeps the mark
}
# The new root has no device but this loop device and its partition.
IN_THE_IMAGE = """
device=$(losetup --find --show --partscan disk)
trap 'losetup --detach $device' EXIT
partx --update $device 2>/dev/null || true
mount -o loop,ro,X-mount.mkdir "$0" root
mount -t tmpfs tmpfs root/dev
cp -a /dev/null $device root/dev
[ ! -e ${device}p1 ] || cp -a ${device}p1 root/dev
mount --bind -o ro /sys root/sys
mount --bind -o ro "$1" root/mnt
PYTHONPATH=/mnt/recipes chroot root /usr/bin/python3 -Bc "
from nodebake.installer.disks import scan
for disk in scan(['$device']): print(disk.content.name, disk.owner, disk.summary, sep=',')"
"""


def test_contents_are_recognized(bake: Baker, tmp_path: Path) -> None:
    bake.write("worker")
    bake.run("worker", "os")
    files = records.read_fetched(bake.project.root / "build/worker/os/amd64.json")
    image = next(file.path for file in files if file.name == os_image.IMAGE)

    def describe(preparation: str) -> str:
        script = f"rm -f disk; truncate -s 16M disk; ({preparation}) >&2\n{IN_THE_IMAGE}"
        command = ["unshare", "--mount", "sh", "-ec", script, str(image), str(bake.project.root)]
        return subprocess.check_output(command, cwd=tmp_path, text=True).strip()

    assert {preparation: describe(preparation) for preparation in CASES} == CASES
