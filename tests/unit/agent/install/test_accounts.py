"""Change the accounts of a folder with the real useradd, usermod and chpasswd."""

from __future__ import annotations

from pathlib import Path

import pytest

from nodebake.agent.host.system import System
from nodebake.agent.install import accounts
from nodebake.builder.model.cluster import User
from nodebake.builder.render.machine import accounts_file
from tests.support.machine import Machine

pytestmark = pytest.mark.needs("root", "useradd")
HASH = f"$6$salt${'a' * 86}"
RULES = "/etc/sudoers.d/90-cloud-init-users"


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    """Return a machine on which cloud-init has created the accounts leaver and debian."""
    machine = Machine(tmp_path / "machine")
    machine.write("/etc/passwd", "debian:x:1000:1000:Debian:/home/debian:/bin/sh\n")
    with machine.path("/etc/passwd").open("a") as file:
        file.write("leaver:x:1001:1001:administrator:/home/leaver:/bin/bash\n")
    machine.write("/etc/shadow", "debian:!:1::::::\nleaver:by-hand:1::::::\n")
    machine.write("/etc/group", "debian:x:1000:\nleaver:x:1001:\n")
    machine.write("/etc/login.defs", "")
    machine.write("/home/leaver/.ssh/authorized_keys", "old key\n")
    machine.write(RULES, "debian ALL=(ALL) NOPASSWD:ALL\nleaver ALL=(ALL) NOPASSWD:ALL\n")
    return machine


def apply(machine: Machine, *users: User) -> dict[str, tuple[str, str]]:
    """Return name -> password and day of expiry."""
    file = accounts_file(users)
    machine.write(file.path, (file.data or b"").decode())
    accounts.apply(System(machine.root))
    entries = [line.split(":") for line in machine.path("/etc/shadow").read_text().splitlines()]
    return {entry[0]: (entry[1], entry[7]) for entry in entries}


def test_a_leaver_loses_key_password_and_sudo_and_can_return(machine: Machine) -> None:
    assert apply(machine, User("new", ("key",))) == {"debian": ("!", ""), "leaver": ("!", "1"), "new": ("!", "")}
    assert not machine.path("/home/leaver/.ssh/authorized_keys").exists()
    assert machine.path(RULES).read_text() == "debian ALL=(ALL) NOPASSWD:ALL\n"
    assert machine.path("/etc/sudoers.d/nodebake").read_text() == "new ALL=(ALL) NOPASSWD:ALL\n"
    keys = machine.path("/home/new/.ssh/authorized_keys")
    assert (keys.read_text(), keys.stat().st_uid, keys.parent.stat().st_uid) == ("key\n", 1002, 1002)
    shadow = apply(machine, User("leaver", ("key",)))
    assert (shadow["leaver"], shadow["new"]) == (("!", ""), ("!", "1"))


def test_keys_and_passwords_follow_the_cluster_file(machine: Machine) -> None:
    assert apply(machine, User("leaver", ("new key",)))["leaver"] == ("by-hand", "")
    assert machine.path("/home/leaver/.ssh/authorized_keys").read_text() == "new key\n"
    assert apply(machine, User("leaver", ("key",), HASH))["leaver"] == (HASH, "")
    assert apply(machine, User("leaver", ("key",)))["leaver"] == ("!", "")
