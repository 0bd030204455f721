"""The drives of a container: the ISO files below /dev/disk/by-label, and the seed that cloud-init reads."""

import os
import shutil
import subprocess
from pathlib import Path

from nodebake.builder.formats.iso import EFI_IMAGE
from nodebake.builder.lab import host
from nodebake.protocol import os_image
from nodebake.protocol.artifacts.installer_settings import ARCHIVE
from nodebake.protocol.artifacts.media import CLOUD_INIT_DOCUMENTS, TARBALL

_BOOT_FILES = (*os_image.SLOT_FILES, EFI_IMAGE, ARCHIVE, "EFI", "grub.cfg")


def label(iso: Path) -> str:
    """Return the label of an ISO file, from its primary volume descriptor (ECMA-119, 8.4)."""
    with iso.open("rb") as file:
        file.seek(16 * 2048 + 40)
        return file.read(32).decode("ascii").rstrip()


def unpack(iso: Path, folder: Path, *, check: bool = True) -> subprocess.CompletedProcess[str]:
    """Unpack an ISO file into a new folder, without a seed's boot files. They are large, and no container reads them.

    Raises:
        LabError: The ISO is damaged, and `check` is set.
    """
    folder.mkdir()
    excluded = [f"--exclude={name}" for name in _BOOT_FILES] if label(iso) == "cidata" else []
    return host.run(["bsdtar", "--extract", f"--file={iso}", f"--directory={folder}", *excluded], check=check)


class Drives:
    """The drives of one container.

    folder/by-label has an ISO file for each volume, named by its label.
    folder/by-label/.contents has a folder with the files of each volume, for shims/usr/local/sbin/mount.
    folder/seed has the files of the volume "cidata", for cloud-init's data source NoCloud.

    These folders are mounted read-only in the container, which sees changes at once.
    """

    def __init__(self, folder: Path) -> None:
        self.volumes = folder / "by-label"
        self.seed = folder / "seed"
        self.contents = self.volumes / ".contents"
        self.contents.mkdir(mode=0o700, parents=True)  # a seed contains secrets
        self.seed.mkdir()

    def insert(self, iso: Path) -> None:
        """Insert an ISO file. A damaged volume cannot be mounted."""
        name = label(iso)
        # Unpack the volume now, because mounting a real one takes no time.
        contents = self.contents / name
        result = unpack(iso, contents, check=False)
        if name == "cidata":
            host.run(["bsdtar", "--extract", f"--file={iso}", f"--directory={self.seed}", *CLOUD_INIT_DOCUMENTS])
        if result.returncode != 0:
            shutil.rmtree(contents)
        try:
            os.link(iso, self.volumes / name)  # a hard link is safe, because the machine cannot write to the file
        except OSError:
            shutil.copyfile(iso, self.volumes / name)

    def add_tarball(self, tarball: Path) -> None:
        """Add a plain node tarball to a seed with a passphrase. A container has no installer that could ask."""
        shutil.copyfile(tarball, self.contents / "cidata" / TARBALL)
