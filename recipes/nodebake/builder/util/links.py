"""Keep the links in a supplier's files from leading the build to the site's own files."""

import os
from pathlib import Path


def stays_in(path: Path, folder: Path) -> bool:
    """Return whether a path exists, and is in a directory after all links have been followed."""
    try:
        # Without strict, realpath() stops following links once the path is longer than PATH_MAX (CVE-2025-4517).
        return Path(os.path.realpath(path, strict=True)).is_relative_to(os.path.realpath(folder, strict=True))
    except OSError, RecursionError:
        return False


def refusal(path: Path, folder: Path) -> str:
    """Return the reason why an entry of a supplier's directory must not be read, or "". It follows the entry's name."""
    if path.is_symlink() and not stays_in(path, folder):
        return "is a link that is broken or leaves the directory"
    if path.is_dir():
        return ""
    if path.stat().st_nlink > 1:  # tar creates hard links to existing files too
        return "is a hard link, so it may be a file from outside the directory"
    return "" if path.is_file() else "is not a regular file"


def remedy(path: Path) -> str:
    """Return the remedy for refusal()."""
    return f"Remove {path.name}. If its content belongs there and is not secret, replace it with a copy."


def first_leaving(path: Path, site: Path) -> Path | None:
    """Return the first link in an absolute path that leaves the directory which contains the link.

    Links directly in the site's directory or its parents are the operator's own.
    """
    for step in (*reversed(path.parents), path):
        if step.is_symlink() and not site.is_relative_to(step.parent) and not stays_in(step, step.parent):
            return step
    return None
