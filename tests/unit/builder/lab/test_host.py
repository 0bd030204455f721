"""The offer to install the lab's packages."""

import io
import os
from pathlib import Path

import pytest

from nodebake.builder.lab import host


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.fixture
def apt_arguments(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Be root on a host that lacks two programs. Return the file to which apt-get writes its arguments."""
    for program in {*host.PROGRAMS, "apt-get"} - {"nft", "systemd-nspawn"}:
        (tmp_path / program).write_text(f'#!/bin/sh\necho "$@" >{tmp_path}/arguments\n')
        (tmp_path / program).chmod(0o755)
    monkeypatch.setattr(host, "PATH", str(tmp_path))
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    return tmp_path / "arguments"


def offer(stdin: io.StringIO, stdout: io.StringIO) -> str:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("sys.stdin", stdin)
        patch.setattr("sys.stdout", stdout)
        host.offer_packages()
    return stdout.getvalue()


def test_only_the_missing_packages_are_installed(apt_arguments: Path) -> None:
    assert "packages: nftables systemd-container. Install" in offer(Terminal("y\n"), Terminal())
    assert apt_arguments.read_text() == "install --yes --no-remove --no-install-recommends nftables systemd-container\n"


@pytest.mark.parametrize("answer", ["n\n", "\n", ""])
def test_without_consent_the_error_names_the_packages(apt_arguments: Path, answer: str) -> None:
    assert "[y/N]" in offer(Terminal(answer), Terminal())
    assert not apt_arguments.exists()
    assert "apt install nftables systemd-container" in str(host.missing_requirement())


@pytest.mark.parametrize(("stdin", "stdout"), [(io.StringIO, Terminal), (Terminal, io.StringIO)])
def test_a_script_is_not_asked(apt_arguments: Path, stdin: type[io.StringIO], stdout: type[io.StringIO]) -> None:
    assert offer(stdin("y\n"), stdout()) == ""
    assert not apt_arguments.exists()


def test_a_user_without_root_is_not_asked(apt_arguments: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert offer(Terminal("y\n"), Terminal()) == ""


def test_a_host_with_all_packages_is_not_asked(apt_arguments: Path) -> None:
    for program in ("nft", "systemd-nspawn"):
        apt_arguments.with_name(program).touch(mode=0o755)
    assert offer(Terminal("y\n"), Terminal()) == ""
