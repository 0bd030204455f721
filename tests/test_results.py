"""The table of the long tests' last passes is complete, and records only real passes."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import results
from tests.support.results import NEVER, ROOT

CONFTEST = """
from pathlib import Path
from tests.support.results import Recorder

def pytest_configure(config):
    config.pluginmanager.register(Recorder(Path("results.md").absolute()))
"""
TESTS = """
import pytest

pytestmark = pytest.mark.long

@pytest.fixture
def failing_cleanup():
    yield
    raise OSError

def test_passes(): pass
def test_fails(): assert False
def test_is_skipped(): pytest.skip()
def test_fails_afterwards(failing_cleanup): pass
def test_is_deselected(): pass
"""


def run_pytest(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-B", "-m", "pytest", "-q", "-n0", "-p", "no:cacheprovider", *arguments]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True)


@pytest.mark.slow
def test_the_table_has_a_row_for_each_long_test() -> None:
    """To update the rows: pytest --collect-only --record"""
    output = run_pytest(ROOT, "--collect-only", "-m", "long").stdout
    collected = {line for line in output.splitlines() if "::" in line}
    assert collected == set(results.read()) != set()


def test_no_document_cites_a_test_that_has_never_passed() -> None:
    rows = results.read()
    unproven = {test for test, row in rows.items() if row.commit == NEVER}
    proven_modules = {test.partition("::")[0] for test in rows.keys() - unproven}
    names = {test.partition("::")[2].partition("[")[0] for test in unproven}
    # Modules in other folders have quick tests too, which the table does not list.
    lab_modules = {test.partition("::")[0] for test in unproven if test.startswith("tests/lab/")}
    names |= {Path(module).name for module in lab_modules - proven_modules}
    documents = [ROOT / "README.md", *ROOT.glob(".github/*.md"), *ROOT.glob("recipes/docs/**/*.md")]
    documents.append(ROOT / "tests/threat_model.yaml")
    assert [(path.name, name) for path in documents for name in names if name in path.read_text()] == []


@pytest.mark.slow
def test_only_passes_of_committed_code_are_recorded(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_sample.py").write_text(TESTS)
    (tmp_path / ".gitignore").write_text(".hypothesis\n")
    git = ["git", "-C", str(tmp_path), "-c", "user.name=Test", "-c", "user.email=test@example.org"]
    subprocess.run([*git, "init", "--quiet"], check=True)
    assert "cannot record results: commit these changes first" in run_pytest(tmp_path).stderr
    subprocess.run([*git, "add", "."], check=True)
    subprocess.run([*git, "commit", "--quiet", "--no-gpg-sign", "--message=Add tests"], check=True)
    head = subprocess.check_output([*git, "rev-parse", "--short=7", "HEAD"], text=True).strip()

    run_pytest(tmp_path, "-k", "not deselected")
    run_pytest(tmp_path, "-k", "fails")  # keeps the earlier pass, and accepts that the table has changed
    subprocess.run([*git, "add", "results.md"], check=True)
    subprocess.run([*git, "commit", "--quiet", "--no-gpg-sign", "--message=Add results"], check=True)
    run_pytest(tmp_path, "-k", "passes")  # still names the commit of the code

    commits = {test.partition("::")[2]: row.commit for test, row in results.read(tmp_path / "results.md").items()}
    assert commits == {
        "test_passes": head,
        "test_fails": NEVER,
        "test_is_skipped": NEVER,
        "test_fails_afterwards": NEVER,
        "test_is_deselected": NEVER,
    }
