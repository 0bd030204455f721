"""The README's animation shows what the transcript says."""

from tests.tools import recording
from tests.tools.recording import Command


def test_omitted_lines_and_waits_are_marked() -> None:
    command = Command("carry", "host", "doit update", 9, ["first", "second", "Wrote <a>", "last"])
    texts = [line.text for line in recording.lines_of(command)]
    assert texts == ["host$ doit update", "[2 lines omitted]", "Wrote <a>", "last", "[took 9 s]"]
    assert ">Wrote &lt;a&gt;</text>" in recording.render([command])


def test_the_picture_is_drawn_from_the_transcript() -> None:
    expected = recording.render(recording.read(recording.TRANSCRIPT))
    assert recording.PICTURE.read_text() == expected, "to draw it again: python -m tests.tools.recording"
