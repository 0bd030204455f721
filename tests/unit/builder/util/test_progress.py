import io
import re
import time

import pytest

from nodebake.builder.util import progress
from nodebake.builder.util.progress import Bars, Lines, amount


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize(
    ("count", "unit", "text"),
    [
        (0, "bytes", "0 bytes"),
        (999, "bytes", "999 bytes"),
        (1_500, "bytes", "1.5 kB"),
        (96_000_000, "bytes", "96 MB"),
        (4_200_000_000, "bytes", "4.2 GB"),
        (812, "packages", "812 packages"),
    ],
)
def test_amounts_are_rounded(count: int, unit: progress.Unit, text: str) -> None:
    assert amount(count, unit) == text


def test_a_short_step_prints_nothing(capsys: pytest.CaptureFixture[str]) -> None:
    with Lines().step("packing", 10, "files") as advance:
        advance(10)
    assert capsys.readouterr().err == ""


def test_a_long_step_prints_its_progress_and_its_end(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 0.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    with Lines().step("packing", 2_000_000, "bytes") as advance:
        now += Lines.EVERY
        advance(1_900_000)
        advance(2_000_000)
    assert capsys.readouterr().err.splitlines() == ["packing: 1.9 MB of 2.0 MB, 15 s", "packing: 2.0 MB, 15 s"]
    with Lines().step("resolving", None, "files"):
        now += Lines.MIN_REPORTED
    assert capsys.readouterr().err == "resolving: 1 s\n"


def test_portions() -> None:
    assert progress.portion(812, 5543, "packages") == "812 of 5543 packages"
    assert progress.portion(812, None, "packages") == "812 packages"


@pytest.mark.parametrize(
    ("done", "total", "elapsed", "text"),
    [
        (100, 400, 60.0, ", about 3 min left"),
        (390, 400, 60.0, ""),
        (0, 400, 60.0, ""),
        (100, 40_000, 60.0, ""),  # the start of a step says little about its speed
        (10, 400, 9.0, ""),  # too early to say
        (100, None, 60.0, ""),
    ],
)
def test_time_left(done: int, total: int | None, elapsed: float, text: str) -> None:
    assert progress.time_left(done, total, elapsed) == text


def test_logs_get_plain_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stderr", io.StringIO())
    assert isinstance(progress.for_this_terminal(), Lines)


def test_terminals_get_bars(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stderr", Terminal())
    assert isinstance(progress.for_this_terminal(), Bars)


def test_a_terminal_shows_the_amount_and_the_time(monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = Terminal()
    monkeypatch.setattr("sys.stderr", terminal)
    monkeypatch.setenv("TERM", "xterm")
    with Bars().step("packing", 2_000_000, "bytes") as advance:
        advance(1_000_000)
    shown = re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", terminal.getvalue())
    assert re.search(r"packing .* 1\.0 MB of 2\.0 MB +0:00:00", shown), shown
