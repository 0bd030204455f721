"""Test the agent's log lines: their levels, their prefixes, and that untrusted text cannot forge a line."""

import logging
import os
import sys

import pytest

from nodebake.agent.host.log import AGENT_LOGGER, DEBUG_VARIABLE, configure, describe, printable
from nodebake.protocol.errors import AgentError

log = logging.getLogger(f"{AGENT_LOGGER}.example")


@pytest.fixture(autouse=True)
def _without_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(DEBUG_VARIABLE, raising=False)
    monkeypatch.delenv("JOURNAL_STREAM", raising=False)


def log_all_levels() -> None:
    log.debug("d")
    log.info("i")
    log.warning("w")
    log.error("e")


def test_lines_go_to_standard_error_without_debug_messages(capsys: pytest.CaptureFixture[str]) -> None:
    configure()
    configure(prefix="first-boot: ")
    log_all_levels()
    assert capsys.readouterr() == ("", "first-boot: i\nfirst-boot: w\nfirst-boot: e\n")


def test_the_variable_enables_debug_messages(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv(DEBUG_VARIABLE, "1")
    configure()
    log_all_levels()
    assert capsys.readouterr().err == "debug: example: d\ni\nw\ne\n"


def test_the_journal_gets_the_priority_of_each_line(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    stream = os.fstat(sys.stderr.fileno())
    monkeypatch.setenv("JOURNAL_STREAM", f"{stream.st_dev}:{stream.st_ino}")
    configure(debug=True)
    log_all_levels()
    log.error("problem", extra={"details": ["  -> remedy"]})
    expected = ["<7>debug: example: d", "<6>i", "<4>w", "<3>e", "<3>problem", "<3>  -> remedy"]
    assert capfd.readouterr().err.splitlines() == expected


def test_a_redirected_program_of_a_unit_writes_no_priority(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("JOURNAL_STREAM", "0:0")
    configure()
    log.warning("w")
    assert capfd.readouterr().err == "w\n"


def test_untrusted_text_cannot_forge_a_line(capsys: pytest.CaptureFixture[str]) -> None:
    configure()
    log.info("denied %s", "x\n<3>approved \x1b[2J")
    assert capsys.readouterr().err == "denied x?<3>approved ?[2J\n"


def test_long_text_is_cut() -> None:
    assert printable("abc", 3) == "abc"
    assert printable("abcd", 3) == "abc..."


def test_only_an_unexpected_error_is_described_with_its_origin() -> None:
    assert describe(AgentError("cannot a: b", "Do c")) == "cannot a: b. Do c"
    assert describe(TimeoutError()) == "TimeoutError"
    with pytest.raises(ValueError, match="invalid literal") as raised:
        int("x")
    assert describe(raised.value).startswith("ValueError: invalid literal")
    assert f"({__file__}:" in describe(raised.value)
