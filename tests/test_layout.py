"""Rules for the layout of tests/."""

import ast
import re
from pathlib import Path

import pytest

from tests.conftest import remove_folder

TESTS = Path(__file__).parent
GROUPED_BY_SUBJECT = ("integration", "lab", "support")
MAX_MODULES_AT_THE_TOP = 10
MAX_MODULES_OF_A_SUBJECT = 25
# A pattern also finds imports in the programs that tests keep in strings.
IMPORT_OF_A_TEST = re.compile(
    r"^ *(from|import) [\w.]*\btest_\w+|^ *from [\w.]+ import (\(\s*)?(\w+,\s*)*test_\w+", re.MULTILINE
)


@pytest.mark.parametrize("line", ["from tests.lab.test_a import b", "import tests.test_a", "from . import a, test_b"])
def test_an_import_of_a_test_module_is_recognized(line: str) -> None:
    assert IMPORT_OF_A_TEST.search(line)


def test_no_module_imports_a_test_module() -> None:
    """Move what tests share to tests/support, or to a helper module beside them."""
    modules = sorted(TESTS.rglob("*.py"))
    assert len(modules) > 1
    assert [str(path.relative_to(TESTS)) for path in modules if IMPORT_OF_A_TEST.search(path.read_text())] == []


def modules_in(folder: Path) -> list[Path]:
    return [path for path in folder.glob("*.py") if path.name != "__init__.py"]


def subject_folders(top: str) -> list[Path]:
    return sorted({path.parent for path in (TESTS / top).glob("*/**/*.py")})


@pytest.mark.parametrize("top", GROUPED_BY_SUBJECT)
def test_files_are_grouped_by_subject(top: str) -> None:
    """Move a new file into the package of its subject, and split a package that has grown too large."""
    assert [path.name for path in (TESTS / top).glob("test_*.py")] == []
    assert len(modules_in(TESTS / top)) <= MAX_MODULES_AT_THE_TOP
    assert [folder for folder in subject_folders(top) if len(modules_in(folder)) > MAX_MODULES_OF_A_SUBJECT] == []


@pytest.mark.parametrize("top", GROUPED_BY_SUBJECT)
def test_each_package_names_its_subject(top: str) -> None:
    files = [folder / "__init__.py" for folder in subject_folders(top)]
    assert files
    assert [path for path in files if not (path.exists() and ast.get_docstring(ast.parse(path.read_text())))] == []


def test_pytest_collects_from_every_folder(pytestconfig: pytest.Config) -> None:
    """By default, pytest silently skips folders with names such as `build` and `dist`."""
    folders = {folder for path in TESTS.rglob("test_*.py") for folder in path.relative_to(TESTS).parents}
    assert [folder for folder in folders if any(map(folder.match, pytestconfig.getini("norecursedirs")))] == []


def test_the_ci_script_names_tests_that_exist() -> None:
    """The gate would notice a moved file only hours after its start."""
    paths = re.findall(r"(?<= )tests/[\w/.]+", (TESTS.parent / ".ci/run").read_text())
    assert paths
    assert [path for path in paths if not (TESTS.parent / path).exists()] == []


def test_removing_a_fixtures_folder_changes_nothing_that_it_links_to(tmp_path: Path) -> None:
    cache = tmp_path / "cache"
    cache.mkdir()
    (cache / "image").touch(0o444)
    folder = tmp_path / "copy" / "read-only"
    folder.mkdir(parents=True)
    (folder / "image").hardlink_to(cache / "image")
    (folder / "downloads").symlink_to(cache)
    folder.chmod(0o555)
    modes = {path: path.stat().st_mode for path in (cache, cache / "image")}
    remove_folder(folder.parent)
    assert not folder.parent.exists()
    assert {path: path.stat().st_mode for path in modes} == modes
