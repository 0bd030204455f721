"""Set root's password in a folder, with the real pwconv and chpasswd."""

from pathlib import Path

import pytest

from nodebake.agent.install.logins import accounts, root_password
from nodebake.protocol import os_image, paths
from tests.support.machines.machine import Machine

pytestmark = pytest.mark.needs("root", "useradd")
HASH = f"$6$salt${'a' * 86}"


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    """Return a machine with Nodebake's operating system, whose root has no shadow entry."""
    machine = Machine(tmp_path / "machine")
    machine.write("/etc/passwd", "root:*:0:0:root:/root:/bin/bash\n")
    for path in ("/etc/shadow", "/etc/group", "/etc/login.defs", os_image.VERSION_FILE):
        machine.write(path, "")
    return machine


def apply(machine: Machine, text: str) -> str:
    """Return /etc/shadow."""
    machine.write(paths.CONSOLE_PASSWORD, text)
    root_password.apply(machine.system)
    return machine.path("/etc/shadow").read_text()


def test_only_the_shadow_file_gets_the_hash(machine: Machine) -> None:
    assert apply(machine, f"{HASH}\n").startswith(f"root:{HASH}:")
    assert HASH not in machine.path("/etc/passwd").read_text()


def test_disabling_removes_our_password_but_not_one_that_was_set_by_hand(machine: Machine) -> None:
    apply(machine, HASH)
    assert apply(machine, "").startswith("root:!:")
    machine.write("/etc/shadow", "root:by-hand:1::::::\n")
    assert apply(machine, "").startswith("root:by-hand:")


def test_the_sites_own_linux_gets_no_password(machine: Machine) -> None:
    machine.path(os_image.VERSION_FILE).unlink()
    assert apply(machine, HASH) == ""


def test_a_confirmed_update_replaces_the_password_before_the_machines_turn(
    machine: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(accounts, "_switch_sshd", lambda *_, **__: None)
    update = Machine(tmp_path / "update")
    for files in (machine, update):
        files.write(paths.ACCOUNTS, "{}")
    update.write(paths.CONSOLE_PASSWORD, HASH)
    accounts.take_from(machine.system, update.system)
    assert HASH in machine.path("/etc/shadow").read_text()
