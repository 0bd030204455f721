"""Damage an XFS file system."""

import re
import subprocess
from pathlib import Path


def damage_log(device: str) -> None:
    """Overwrite the log, so that the kernel cannot replay it."""
    header = subprocess.check_output(["xfs_logprint", "-t", device], text=True)
    [start] = re.findall(r"log device: \S+ daddr: (\d+)", header)
    with Path(device).open("r+b") as file:
        file.seek(int(start) * 512)
        file.write(b"\x01" * (1 << 20))


def lose_free_space(device: str, group: int) -> None:
    """Damage an allocation group in a way that a mount does not notice."""
    commands = (f"agf {group}", "addr bnoroot", "write recs[1].blockcount 1")
    subprocess.run(["xfs_db", "-x", *(f"-c{command}" for command in commands), device], check=True)
