"""Pack the installer for installation media. It is not in the image, so that its changes restart no machine."""

from functools import cache

from nodebake.builder.formats import cpio
from nodebake.builder.model.files import File
from nodebake.builder.render import overlays
from nodebake.builder.util.installation import PACKAGE


@cache
def archive() -> bytes:
    """Return installer.img, a cpio archive that GRUB appends to the initrd. It is the same for all clusters."""
    modules = [*PACKAGE.glob("installer/*.py"), *PACKAGE.glob("protocol/**/*.py")]
    files = [File(f"/installer/nodebake/{path.relative_to(PACKAGE)}", source=path) for path in modules]
    return cpio.pack([*files, *overlays.render(overlays.OVERLAYS / overlays.INSTALLER, {})])


def grub_config() -> bytes:
    """Return /EFI/debian/grub.cfg of bootable media. It is the same for all clusters."""
    return (overlays.OVERLAYS / "media-grub.cfg").read_bytes()
