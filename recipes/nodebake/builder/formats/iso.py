"""Let an ISO 9660 volume boot from a USB stick."""

import struct

# The FAT file system with the boot loaders of a bootable volume. If Rufus (4.16) finds a file efi*.img, it unpacks the
# ISO by default, and the installer finds no ISO on that stick. Otherwise Rufus always writes an exact copy.
EFI_IMAGE = "esp.img"
BLOCK = 2048  # bytes
EFI_TYPE = 0xEF  # both El Torito's platform and the MBR's partition type (UEFI 2.10, 13.3.2.1 and 5.2.2)
# A legacy BIOS loads this x86 program at 0x7C00, from a CD or from the first sector of a USB stick.
_BIOS_CODE = bytes.fromhex(
    "31c0 8ed8 fb fc"  # xor ax, ax; mov ds, ax; sti; cld
    "be947c"  # mov si, 0x7C00 + 148: the message
    "ac 84c0 7409"  # next: lodsb; test al, al; jz done
    "b40e bb0700 cd10 ebf2"  # mov ah, 0x0E; mov bx, 7; int 0x10: print the character; jmp next
    "b486 b9e500 31d2 cd15"  # done: mov ah, 0x86; mov cx, 229; xor dx, dx; int 0x15: wait 15 seconds
    "cd18"  # int 0x18: try the next boot device, because the machine may have its own Linux
)
_BIOS_MESSAGE = (
    b"\r\nNodebake: cannot start the installer: this machine uses a legacy BIOS\r\n"
    b"  -> switch to UEFI in the firmware's settings, and restart\r\n"
    b"Trying the next boot device in 15 seconds.\r\n"
)
# A tar header has its checksum at byte 148. Zeros there are correct for some sizes, and bsdtar then reads no ISO.
BIOS_PROGRAM = struct.pack("148s298s", _BIOS_CODE, _BIOS_MESSAGE)
_ACTIVE = 0x80  # some BIOSes start only a stick with an active partition


def master_boot_record(volume_size: int, efi_start: int, efi_size: int) -> bytes:
    """Return the first sector of a bootable volume, with the two partitions that Debian's ISOs have too.

    UEFI firmware starts the second partition, and ignores the first because its type is 0. The first partition is the
    whole volume. Without it, cloud-init would not find the label: blkid does not list disks that have partitions.

    Args:
        volume_size: In bytes.
        efi_start: Offset of EFI_IMAGE in bytes.
        efi_size: In bytes.
    """
    no_chs = b"\xfe\xff\xff"
    entries = b"".join(
        struct.pack("<B3sB3sII", flag, no_chs, kind, no_chs, start // 512, size // 512)
        for flag, kind, start, size in ((_ACTIVE, 0, 0, volume_size), (0, EFI_TYPE, efi_start, efi_size))
    )
    return struct.pack("446s64s2s", BIOS_PROGRAM, entries, b"\x55\xaa")
