"""Each file is held to the oldest Python that runs it."""

import re
import shutil
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

from nodebake.builder.util.installation import PACKAGE
from tests.support.machines.machine_python import OLDEST_VERSION, ON_DEBIAN_13, ON_OWN_PYTHON, PAYLOAD_VERSION, PLUGIN

ROOT = Path(__file__).parent.parent


def test_ruff_holds_each_module_to_the_python_that_runs_it(tmp_path: Path) -> None:
    """Replace all modules with syntax that only the build host's Python has. Each error names the file's version."""
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    for module in PACKAGE.rglob("*.py"):
        probe = tmp_path / module.relative_to(ROOT)
        probe.parent.mkdir(parents=True, exist_ok=True)
        probe.write_text('t"template"\n')
    command = [Path(sys.executable).with_name("ruff"), "check", "--no-cache", "--output-format=concise"]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True).stdout
    modules = defaultdict(set)
    for name, version in re.findall(r"^(\S+\.py):.* on Python (3\.\d+)", output, re.MULTILINE):
        modules[version].add(ROOT / name)
    assert modules == {"3.9": {PLUGIN}, OLDEST_VERSION: set(ON_OWN_PYTHON), PAYLOAD_VERSION: set(ON_DEBIAN_13)}


def test_only_two_scripts_start_the_python_of_a_machines_own_linux() -> None:
    """If this fails, add the new program and its imports to ON_OWN_PYTHON."""
    files = [path for path in (ROOT / "overlays").rglob("*") if path.is_file() and path.suffix != ".yaml"]
    callers = {path.name for path in files if re.search(rb"\bpython3(?![.\w-])", path.read_bytes())}
    assert callers - {"nodebake-installer.service"} == {"first-boot", "check-seed"}  # the installer has Debian 13
