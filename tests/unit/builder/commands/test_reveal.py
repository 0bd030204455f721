"""The console password on the build host: what `doit reveal` prints, what machines get, and what plans say."""

from pathlib import Path

import pytest

from nodebake.builder.artifacts import node, seed
from nodebake.builder.artifacts.payload import NOT_BUILT
from nodebake.builder.commands import main
from nodebake.builder.commands.reveal import reveal
from nodebake.builder.site import history
from nodebake.builder.util.errors import BakeError
from nodebake.protocol import paths
from nodebake.protocol.updates import facts
from nodebake.protocol.updates.ancestry import Head
from tests.support import samples
from tests.support.builder.build_host import FILE, Host
from tests.support.builder.cluster_files import merged
from tests.support.security.libcrypt import crypt

CLUSTER = FILE + "pools: [{name: worker, role: worker, count: 2, firstAddress: 192.168.10.21}]\n"
HASH = f"$6$salt${'a' * 86}"
DISABLED = "access: {consolePassword: false}"
OWN = f'access: {{consolePassword: "{HASH}"}}'
ACCOUNT = f'access: {{machineUsers: [{{name: ops, sshAuthorizedKeys: ["{samples.SSH_KEY}"]}}]}}'


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


@pytest.fixture
def revealed(capsys):
    def run(build, name):
        capsys.readouterr()
        reveal(build, name)
        return capsys.readouterr().out.split()

    return run


def record(host, *lines, **arguments):
    return host.record(host.file("ha.yaml", merged(CLUSTER, *lines)), **arguments)


def files_of(build, name):
    machine = build.cluster.node(name)
    lineage = history.lineage(build, machine)
    files = node.own_files(build.cluster.payload_view, machine, build.secrets, NOT_BUILT, lineage=lineage)
    return {file.path: file for file in files}


def hash_of(build, name):
    return files_of(build, name)[paths.CONSOLE_PASSWORD].data.decode().strip()


def plan(before, after):
    return facts.describe(facts.between(history.recorded(before).facts, history.recorded(after).facts))


def test_each_machine_gets_the_hash_of_its_own_revealed_password(host, revealed):
    build = record(host)
    [password] = revealed(build, "worker-1")
    assert revealed(build, "worker-1.console") == [password] != revealed(build, "worker-2")
    hashed = hash_of(build, "worker-1")
    assert crypt(password, hashed) == hashed
    files = files_of(build, "worker-1")
    assert files[paths.CONSOLE_PASSWORD].mode == 0o600
    public = seed.user_data(build.cluster) + (host.root / "ha.history").read_bytes()
    assert hashed.encode() not in public
    assert password.encode() not in public + b"".join(file.data or b"" for file in files.values())


def test_rekey_replaces_one_password_and_the_old_ones_can_still_be_revealed(host, revealed):
    before = record(host)
    [first] = revealed(before, "worker-1")
    for _ in range(2):
        main.rekey(host.create_build(before.cluster.file), ["worker-1"])
    after = record(host)
    third, second, oldest = revealed(after, "worker-1")
    assert oldest == first and len({first, second, third}) == 3
    assert crypt(third, hash_of(after, "worker-1")) == hash_of(after, "worker-1")
    assert files_of(after, "worker-2") == files_of(before, "worker-2")
    assert "changed users: root" in plan(before, after)


def test_another_worker_changes_no_password_and_a_removed_one_keeps_its_own(host, revealed):
    before = record(host)
    after = host.record(host.file("ha.yaml", CLUSTER.replace("count: 2", "count: 3")))
    assert files_of(after, "worker-1") == files_of(before, "worker-1")
    assert not any("users" in line for line in plan(before, after))
    assert revealed(record(host), "worker-3") == revealed(after, "worker-3")


def test_the_passphrase_of_an_iso_is_printed_alone(host, revealed):
    build = record(host, "media: {isoPassphrase: true}")
    assert revealed(build, "control-1") == [build.secrets.iso_passphrases["control-1"].decode()]
    assert revealed(build, "control-1.console") == build.secrets.console_passwords("control-1")


def test_the_plan_names_the_new_login_and_the_history_has_no_hash(host):
    builds = [record(host, DISABLED), record(host), record(host, OWN)]
    assert plan(*builds[:2]) == ["added users: root (generated console password)"]
    assert plan(*builds[1:]) == ["changed users: root (generated console password -> your console password)"]
    assert not facts.revokes(history.recorded(builds[0]).facts, history.recorded(builds[1]).facts)
    assert (hash_of(builds[0], "worker-1"), hash_of(builds[2], "worker-1")) == ("", HASH)
    assert HASH not in (host.root / "ha.history").read_text()


def test_an_old_iso_still_learns_that_the_last_account_was_removed(host):
    first = history.generation(record(host, ACCOUNT))
    last = history.recorded(record(host, accept="access.machineUsers"))
    assert Head(last.lineage, last.facts).logins_after(first.digest) is not None


def test_the_only_login_cannot_be_disabled(host):
    record(host)
    with pytest.raises(BakeError, match="cannot disable the console password"):
        record(host, DISABLED)
    record(host, DISABLED, ACCOUNT)


@pytest.mark.parametrize("line", [DISABLED, OWN, "operatingSystem: {type: none}"])
def test_reveal_says_why_no_password_is_generated(host, line):
    with pytest.raises(BakeError, match="none is generated"):
        reveal(record(host, line), "worker-1")


def test_a_cluster_with_its_own_linux_gets_no_password(host):
    assert paths.CONSOLE_PASSWORD not in files_of(record(host, "operatingSystem: {type: none}"), "worker-1")
    with pytest.raises(BakeError, match="cannot use consolePassword"):
        record(host, "operatingSystem: {type: none}", OWN)


@pytest.mark.parametrize("value", ["hunter2", "12345678", "[hunter2]"])
def test_a_plain_password_is_refused_and_not_quoted(host, value):
    with pytest.raises(BakeError, match="password hash") as error:
        record(host, f"access: {{consolePassword: {value}}}")
    assert value.strip("[]") not in str(error.value)
