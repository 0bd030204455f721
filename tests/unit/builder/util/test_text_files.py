"""Text files are read in the forms that editors and PowerShell save."""

from pathlib import Path

import pytest

from nodebake.builder.util import text_files
from nodebake.builder.util.errors import BakeError
from tests.support.builder.saved_forms import FORMS

TEXT = "first\nzwölf\n"


@pytest.fixture(params=FORMS)
def saved(request):
    return FORMS[request.param]


@pytest.mark.parametrize("text", [TEXT, "", "x"])
def test_every_form_gives_the_same_text(tmp_path, saved, text):
    (tmp_path / "file").write_bytes(saved(text))
    assert text_files.read(tmp_path / "file", "the list") == text


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (TEXT.encode("cp1252"), "file:2:3: cannot read the list: the file is not valid UTF-8 text"),
        (TEXT.encode("utf-16")[:-1], "file:2:6: cannot read the list: the file is not valid UTF-16-LE text"),
        ("first".encode("utf-16-le"), "file:1:2: cannot read the list: the file contains the invisible character"),
        (b"first\r\n\x1a", "file:2:1: cannot read the list: the file contains the invisible character U+001A"),
    ],
)
def test_other_bytes_are_refused_with_their_place(data, message):
    with pytest.raises(BakeError) as caught:
        text_files.decode(data, Path("file"), "the list")
    assert str(caught.value).startswith(message)


def test_an_endless_file_is_refused():
    with pytest.raises(BakeError, match="larger than 1 MiB"):
        text_files.read(Path("/dev/zero"), "the list", limit=text_files.MIB)


def test_a_list_has_comments_and_no_invisible_characters(tmp_path):
    (tmp_path / "file").write_text("# a\u00a0comment\n\n one \ntwo\u200b\n")
    entries = text_files.entries(tmp_path / "file", "the list")
    where, entry = next(entries)
    assert (where.line, entry) == (3, "one")
    with pytest.raises(BakeError, match=r"file:4:4: .* U\+200B \(ZERO WIDTH SPACE\)"):
        next(entries)


def test_joined_lists_may_each_have_a_byte_order_mark(tmp_path):
    (tmp_path / "file").write_bytes("one\r\n".encode("utf-8-sig") + "two\r\n".encode("utf-8-sig"))
    assert [entry for _, entry in text_files.entries(tmp_path / "file", "the list")] == ["one", "two"]
