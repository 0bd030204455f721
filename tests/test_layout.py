"""Rules for the layout of tests/."""

import re
from pathlib import Path

import pytest

from tests.conftest import remove_folder

TESTS = Path(__file__).parent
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
