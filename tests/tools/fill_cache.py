"""Fill the cache of the tests, and write the lock file with which they find its components and packages."""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.conftest import REMEMBERED, copy_project


def main() -> None:
    """Build one machine of a new cluster. It locks the mirror's versions, which packages that tests add must match."""
    with tempfile.TemporaryDirectory() as folder:
        project = copy_project(Path(folder))
        if code := subprocess.call(project.command("node:worker-1"), cwd=project.root):
            sys.exit(code)
        REMEMBERED.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(project.lock("ha").path, REMEMBERED)


if __name__ == "__main__":
    main()
