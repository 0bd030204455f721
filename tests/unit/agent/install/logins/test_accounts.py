"""Change the accounts of a folder with the real useradd, usermod and chpasswd."""

import json
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.host.system import CommandResult, System
from nodebake.agent.install.logins import accounts, removed_logins
from nodebake.builder.model.cluster import User
from nodebake.builder.render.machine import accounts_file
from nodebake.builder.render.overlays import OVERLAYS
from nodebake.protocol import os_image, paths
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.facts import LOGINS, Topic, login_ids
from tests.support.machines.machine import Machine
from tests.support.updates.generations import FIRST, FORK, NEWEST, REKEYED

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


def test_an_account_may_have_the_name_of_an_existing_group(machine: Machine) -> None:
    with machine.path("/etc/group").open("a") as file:
        file.write("admin:x:117:\n")
    apply(machine, User("admin", ("key",)))
    assert "\nadmin:x:1002:117:" in machine.path("/etc/passwd").read_text()


def install_beside(machine: Machine, monkeypatch: pytest.MonkeyPatch, iso: Head, cluster: Head) -> Mock:
    """Make the machine new, and return the request to its control plane."""
    machine.write(paths.NEW_MACHINE, "")
    machine.write(paths.GENERATION, iso.lineage.to_json())
    monkeypatch.setattr("nodebake.agent.kube.api_servers.listed", lambda text: [Mock()])
    send = Mock(side_effect=lambda _, path: json.dumps(cluster.logins_after(Path(path).name)))
    monkeypatch.setattr(removed_logins, "Client", Mock(return_value=Mock(send=send)))
    return send


def test_an_old_iso_grants_only_what_the_cluster_still_has(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Head(REKEYED.lineage, {LOGINS: login_ids("shared", ["ssh-rsa kept new-comment"], None)})
    request = install_beside(machine, monkeypatch, FIRST, cluster)
    users = (User("leaver", ("ssh-rsa kept",), HASH), User("shared", ("ssh-rsa kept", "ssh-rsa removed"), HASH))
    for _ in ("the cluster answers", "the machine remembers the answer"):
        shadow = apply(machine, *users)
        assert (shadow["leaver"], shadow["shared"]) == (("!", "1"), ("!", ""))
        assert machine.path("/home/shared/.ssh/authorized_keys").read_text() == "ssh-rsa kept\n"
        request.side_effect = ConnectionRefusedError
    machine.write(paths.GENERATION, NEWEST.lineage.to_json())
    assert apply(machine, *users)["leaver"] == (HASH, ""), "a later generation grants the logins again"


@pytest.mark.parametrize(("iso", "expiry"), [(FIRST, "1"), (REKEYED, ""), (NEWEST, ""), (FORK, "")])
def test_only_a_later_generation_removes_accounts(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, iso: Head, expiry: str
) -> None:
    install_beside(machine, monkeypatch, iso, Head(REKEYED.lineage, {Topic.MACHINES: {"worker-1": "worker"}}))
    assert apply(machine, User("leaver", ("key",)))["leaver"][1] == expiry


@pytest.mark.parametrize(
    ("has_image", "is_enabled", "expected"),
    [(True, True, ["start", "try-restart"]), (True, False, []), (False, True, [])],
)
def test_only_the_enabled_sshd_of_our_image_follows_the_accounts(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, has_image: bool, is_enabled: bool, expected: list[str]
) -> None:
    run = Mock(side_effect=lambda command, **_: CommandResult("", int("is-enabled" in command and not is_enabled)))
    monkeypatch.setattr(accounts, "run", run)
    if has_image:
        machine.write(os_image.VERSION_FILE, "1\n")
    condition = (OVERLAYS / "os/usr/lib/systemd/system/ssh.service.d/nodebake.conf").read_text()
    pattern = condition.partition("ConditionPathExistsGlob=/")[2].split()[0]
    assert f"ConditionPathExists=|{paths.MANAGED_ACCOUNTS}\n" in condition
    apply(machine, User("leaver", (), HASH))
    assert list(machine.root.glob(pattern))
    apply(machine)
    assert not list(machine.root.glob(pattern))
    assert [call.args[0][2] for call in run.call_args_list if "--no-block" in call.args[0]] == expected


@pytest.mark.parametrize(("keeps_one", "expiry"), [(False, "1"), (True, "")])
def test_a_machine_in_service_locks_a_leaver_but_a_control_plane_keeps_its_last_login(
    machine: Machine, keeps_one: bool, expiry: str
) -> None:
    leaver = User("leaver", ("key",))
    machine.write(paths.GENERATION, FIRST.lineage.to_json())
    apply(machine, leaver)
    removed_logins.learn_from(machine.system, Mock(send=Mock(return_value=b"[]")), 3, keeps_one=keeps_one)
    for head, expected in ((FIRST, expiry), (REKEYED, expiry), (NEWEST, "")):
        machine.write(paths.GENERATION, head.lineage.to_json())
        assert apply(machine, leaver)["leaver"][1] == expected
