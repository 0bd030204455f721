"""Create Python environments."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

LOCK = Path(__file__).parents[3] / "recipes" / "requirements.txt"


def locked_environment(folder: Path) -> Path:
    """Create an environment with the locked dependencies, without Nodebake. Return its Python.

    Outside of CI, the test is skipped if no package index can be reached.
    """
    subprocess.run([sys.executable, "-m", "venv", folder], check=True)
    python = folder / "bin" / "python"
    result = subprocess.run(
        [python, "-m", "pip", "install", "--quiet", "--no-compile", "--require-hashes", "-r", LOCK],
        capture_output=True,
        text=True,
    )
    is_offline = result.returncode and re.search("connection|resolution", result.stderr, re.IGNORECASE)
    if is_offline and "CI" not in os.environ:
        pytest.skip("no package index can be reached")
    assert result.returncode == 0, result.stderr
    return python
