"""List the operator's directories so that nothing in them is overlooked."""

from pathlib import Path


def entries(folder: Path) -> list[Path]:
    """Return the sorted entries of a directory.

    Raises:
        OSError: One cannot be examined. Path.is_dir() and Path.is_file() would both just answer False.
    """
    paths = sorted(folder.iterdir())
    for path in paths:
        path.lstat()
    return paths
