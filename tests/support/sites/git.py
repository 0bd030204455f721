"""Run the real Git in a site."""

import subprocess
from pathlib import Path


def git(folder: Path, *words: str, stdin: str = "") -> str:
    """Run a command, and return its output."""
    command = [
        "git",
        "-c",
        "init.defaultBranch=main",
        "-c",
        "user.name=Test",
        "-c",
        "user.email=test@example.org",
        *words,
    ]
    return subprocess.check_output(command, cwd=folder, input=stdin, text=True).strip()


def commit(folder: Path) -> str:
    """Commit all files of a directory's repository, and return the commit's ID."""
    git(folder, "add", "--all")
    git(folder, "commit", "--message=Change")
    return git(folder, "rev-parse", "HEAD")
