"""Each change is one generation in a signed history, from which bundles and guards take what may be installed."""

import re
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from nodebake.builder.commands import main, report
from nodebake.builder.model.files import Fetched, Origin
from nodebake.builder.site import history, history_file
from nodebake.builder.site.context import Build
from nodebake.builder.sources import records
from nodebake.builder.util import atomic
from nodebake.builder.util.errors import BakeError
from nodebake.protocol.updates import facts
from nodebake.protocol.updates.facts import Topic
from nodebake.protocol.updates.generation import Generation
from tests.support import samples
from tests.support.builder.build_host import FILE, Host, lock_openssl
from tests.support.builder.cluster_files import merged

POOL = "pools: [{name: worker, role: worker, count: 3, firstAddress: 192.168.10.21}]\n"
LOST = Generation(41, "0123456789ab")


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


def scope(build: Build) -> history.BundleScope:
    return history.bundle_scope(history.recorded(build), is_complete=False)


def with_users(text: str, *names: str) -> str:
    users = [{"name": name, "sshAuthorizedKeys": [samples.SSH_KEY]} for name in names]
    return merged(text, f"access: {{machineUsers: {users}}}")


def test_a_build_without_a_change_writes_nothing(host: Host) -> None:
    host.build(host.file("ha.yaml"))
    written = (host.root / "ha.history").stat().st_ino
    assert host.build(host.file("ha.yaml", f"{FILE}# a comment\n")) == 1
    assert (host.root / "ha.history").stat().st_ino == written


@pytest.mark.slow
@pytest.mark.parametrize("change", ["11, serial: S1}", '11, mac: "52:54:00:00:10:0b"}'])
def test_a_change_of_one_machine_and_its_revert_are_new_generations(host: Host, change: str) -> None:
    builds = [host.record(host.file("ha.yaml", text)) for text in (FILE, FILE.replace("11}", change), FILE)]
    *earlier, last = map(history.generation, builds)
    assert last.number == 3 and last.digest != earlier[0].digest
    assert history.lineage(builds[-1]).ancestors == {generation.digest for generation in earlier}


def test_a_new_operating_system_is_a_new_generation(host: Host) -> None:
    file = host.file("ha.yaml")
    build = host.record(file)
    for version, number in (("old", 2), ("old", 2), ("new", 3)):
        image = Fetched("os.img", file, "0" * 64, 1, Origin("operating-system", version, "debian"))
        records.write(build.paths.record("os", "amd64"), [image], build.record_digests)
        assert host.build(file) == number


@pytest.mark.slow
def test_the_rounds_of_two_states_share_no_number(host: Host) -> None:
    file = host.file("ha.yaml")
    numbers = [host.build(file)]
    main.rekey(host.create_build(file), ["encryption"])
    for days in (91, 92):
        build = host.create_build(host.file("ha.yaml", merged(FILE, f"media: {{installBy: {days}d}}")))
        numbers += [history.generation(replace(build, round=number)).number for number in range(4)]
    assert numbers == list(range(1, 10))
    assert scope(build).finished_rounds == 0, "the bundle with the rotation may have been skipped"
    assert scope(host.record(file, since=5)).finished_rounds == 3


def test_a_bundle_leaves_out_only_what_every_generation_since_the_base_has(host: Host) -> None:
    file = host.file("ha.yaml", FILE + POOL)
    host.set_payload("unchanged", "worker")
    for digest in ("first", "with an image"):
        host.set_payload(digest)
        host.build(file)
    corrected = host.file("ha.yaml", merged(FILE + POOL, "kubelet: {maxPods: 90}"))
    assert scope(host.record(corrected))[:2] == (1, frozenset({"unchanged"}))
    host.set_payload("first")
    assert scope(host.record(file))[:2] == (1, frozenset({"unchanged"})), (
        "generation 2 or 3 may have replaced the first payload"
    )
    host.build(file, since=4)
    assert scope(host.record(host.file("ha.yaml", FILE + POOL)))[:2] == (4, frozenset({"unchanged", "first"}))
    with pytest.raises(BakeError, match="since=9: the history has no such generation"):
        host.build(file, since=9)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after", "omitted"),
    [
        pytest.param("", POOL, {"etcd"}, id="a new role"),
        pytest.param(POOL, POOL.replace("count", "arch: arm64, count"), {"etcd"}, id="another architecture"),
        pytest.param(POOL, POOL.replace("count", "media: {type: thin}, count"), {"etcd"}, id="the first thin media"),
        pytest.param(POOL, POOL.replace("count: 3", "count: 4"), {"etcd", "agent", "debian"}, id="one more worker"),
        pytest.param(
            "  - {name: stolen, role: worker, address: 192.168.10.21}\n", POOL, {"etcd"}, id="after a denied machine"
        ),
        pytest.param(POOL, "", {"etcd", "agent"}, id="a removed role"),
    ],
)
def test_a_bundle_carries_the_blobs_that_have_got_a_new_holder(
    host: Host, before: str, after: str, omitted: set[str]
) -> None:
    for workers in (before, after.replace("name: worker", "name: other").replace(".21", ".31")):
        host.set_payload("agent etcd")
        host.set_payload("agent debian", "worker")
        host.set_payload("agent arm-debian", "worker", "arm64")
        denied = ["stolen"] if "stolen" in workers else []
        file = host.file("ha.yaml", merged(FILE + workers, f"access: {{denied: {denied}}}"))
        build = host.record(file)
    assert scope(build).omitted == omitted


def test_a_new_operating_system_is_carried_with_its_unchanged_files(host: Host) -> None:
    file = host.file("ha.yaml")
    build = host.record(file)
    for version, omitted in (("old", {"0" * 16}), ("new", set())):
        image = Fetched("os.img", file, "0" * 64, 1, Origin("operating-system", version, "debian"))
        records.write(build.paths.record("os", "amd64"), [image], build.record_digests)
        host.build(file)
        assert scope(host.record(file, since=2)).omitted == omitted


def test_the_history_grows_only_by_the_blobs_that_change(host: Host) -> None:
    sizes = []
    for count in (0, 500, 501):
        host.set_payload(" ".join(f"{number:016}" * 4 for number in range(count)))
        host.build(host.file("ha.yaml"))
        sizes.append((host.root / "ha.history").stat().st_size)
    assert sizes[1] - sizes[0] < 11_000 and sizes[2] - sizes[1] < 500


def test_a_bundle_does_not_claim_to_skip_a_minor_version(host: Host) -> None:
    texts = [merged(FILE, f"kubernetes: {{version: {version}}}") for version in ("v1.35.12", "v1.36.8", "v1.37.3")]
    assert [scope(host.record(host.file("ha.yaml", text))).base for text in texts] == [1, 1, 2]


def test_a_bundle_does_not_claim_to_replace_all_etcd_members(host: Host) -> None:
    both = FILE + "  - {name: control-2, role: control-plane, taints: [], address: 192.168.10.12}\n"
    second = "".join(line for line in both.splitlines(keepends=True) if "control-1" not in line)
    assert [scope(host.record(host.file("ha.yaml", text))).base for text in (FILE, both, second)] == [1, 1, 2]


def test_a_lost_generation_becomes_a_second_parent_and_its_bundles_are_full(host: Host) -> None:
    file = host.file("ha.yaml")
    host.set_payload("same")
    host.build(file)
    assert [host.build(file, after=LOST), host.build(file, after=LOST), host.build(file)] == [42, 42, 42]
    later = host.record(host.file("ha.yaml", merged(FILE, "kubelet: {maxPods: 90}")))
    assert history.lineage(later).adopted == {LOST.digest} and not scope(later).omitted
    assert scope(host.record(file, since=42)).omitted == {"same"}


def test_a_worker_names_the_generation_that_last_changed_it(host: Host) -> None:
    def numbers(text: str) -> list[int]:
        build = host.record(host.file("ha.yaml", text))
        return [history.lineage(build, node).generation.number for node in build.cluster.nodes]

    assert numbers(FILE + POOL) == [1, 1, 1, 1]
    text = merged(
        FILE + POOL.replace("count: 3", "count: 4"),
        "access: {clusterAdmins: [alice]}",
        "kubernetes: {apiServer: {extraArgs: {v: '3'}}}",
    )
    assert numbers(text) == [2, 1, 1, 1, 2]
    main.rekey(host.create_build(host.root / "ha.yaml"), ["worker-4"])
    assert numbers(text) == [3, 1, 1, 1, 3]
    assert numbers(with_users(text, "bob")) == [4, 4, 4, 4, 4]


def test_a_machine_that_returns_gets_another_token(host: Host) -> None:
    first, _ = (host.record(host.file("ha.yaml", text)).secrets for text in (FILE + POOL, FILE))
    last = host.record(host.file("ha.yaml", FILE + POOL), since=2).secrets
    assert first.tokens["worker-1"] != last.tokens["worker-1"]
    assert first.tokens["control-1"] == last.tokens["control-1"]


def test_the_comparison_names_machines_people_and_credentials(host: Host) -> None:
    file = host.file(
        "ha.yaml", with_users(merged(FILE + POOL, "access: {clusterAdmins: [admin, carol]}"), "alice", "bob")
    )
    host.build(file)
    main.rekey(host.create_build(file), ["admin.conf", "control-1"])
    host.file("ha.yaml", with_users(merged(FILE, "access: {clusterAdmins: [admin, dave]}"), "alice"))
    recorded = history.recorded(host.record(file))
    assert facts.describe(facts.between(recorded.parent.facts, recorded.facts)) == [
        "removed machines: worker-1 to worker-3 (worker)",
        "removed administrators: carol",
        "added administrators: dave",
        "removed users: bob",
        "changed users: root",
        "replaced credentials: admin.conf, control-1",
        "replaced keys: control-1",
    ]


def test_a_downgrade_needs_the_name_of_its_package(host: Host) -> None:
    """A reverted lock file and an outdated mirror look the same. Debian's order of versions counts."""

    def build(version: str, accept: str = "") -> int:
        lock_openssl(host.file("ha.yaml"), version)
        host.set_payload(version)
        return host.build(host.root / "ha.yaml", accept=accept)

    assert [build("3.5.9-1"), build("3.5.10-1")] == [1, 2]
    with pytest.raises(BakeError, match=r"(?s)cannot downgrade amd64/openssl from 3.5.10-1 .*accept=libc6,openssl"):
        build("3.5.9-1", accept="libc6")
    assert build("3.5.9-1", accept="openssl") == 3


def test_the_summary_names_overridden_checks(host: Host) -> None:
    file = host.file("ha.yaml")
    host.build(file, accept="securityIndex")
    assert "Overridden checks: accept=securityIndex" in report.generation(host.record(file))


def test_an_edited_history_is_refused(host: Host) -> None:
    file = host.file("ha.yaml")
    host.build(file)
    text = (host.root / "ha.history").read_text()
    for edited in ("", "[]\n[]\n", text[:-200], text.replace("10.96.", "10.97."), text.replace('ce": 0', 'ce": 1')):
        host.file("ha.history", edited)
        with pytest.raises(BakeError, match=r"ha\.history: cannot verify the history"):
            host.build(file)
    host.file("ha.history", text.replace("\n", "\r\n"))
    assert host.build(file) == 1


def test_git_cannot_merge_two_branches_that_have_both_built(host: Host) -> None:
    def git(*words: str) -> int:
        command = ["git", "-c", "user.name=Test", "-c", "user.email=test@example.invalid", *words]
        return subprocess.run(command, cwd=host.root, capture_output=True).returncode

    git("init")
    for branch, start, line in (
        ("first", (), ""),
        ("a", ("first",), "kubelet: {maxPods: 90}"),
        ("b", ("first",), "operatingSystem: {swap: 'off'}"),
    ):
        git("checkout", "-b", branch, *start)
        host.build(host.file("ha.yaml", FILE + line), accept="history")
        assert git("add", "ha.history") == git("commit", "-m", branch) == 0
    assert git("merge", "a") == 1
    with pytest.raises(BakeError) as caught:
        host.build(host.root / "ha.yaml")
    assert re.search(r"ha\.history:\d+:1: .*two branches.*\n.*take history, secret store and lock", str(caught.value))


@pytest.mark.slow
def test_a_hundred_generations_of_5000_machines_stay_under_10_mb(host: Host) -> None:
    """Each generation changes every worker."""
    text = (FILE + POOL).replace("192.168.10.0/24", "192.168.0.0/16").replace("count: 3", "count: 4999")
    build = host.record(host.file("ha.yaml", f"{text}networking: {{podSubnet: 10.128.0.0/10}}\n"))
    first = history.recorded(build)
    machines = dict.fromkeys(first.facts[Topic.MACHINES], f"worker\t{'0' * 16}")
    second = first.extended({**first.facts, Topic.MACHINES: machines}).records[-1]
    path = host.root / "large.history"
    history_file.write(path, replace(first, records=first.records + (second,) * 99), build.secrets)
    assert path.stat().st_size < 10e6


def test_the_summary_says_when_earlier_bundles_have_to_stay(host: Host) -> None:
    def summary(build: Build, *, is_complete: bool = False) -> str:
        bundle = build.paths.update(2, is_complete=is_complete)
        atomic.write(bundle, b"")
        return report.update(build, bundle)

    host.build(host.file("ha.yaml"))
    file = host.file("ha.yaml", FILE + POOL)
    text = summary(host.record(file))
    assert "ha-update-2.tar with its blobs, and an etcd backup.\nThat restores no data in volumes" in text
    assert "Earlier bundles are not needed" in text
    later = host.record(file, since=2)
    assert "Keep the earlier bundles too, unless all ISOs at the site are from generation 2" in summary(later)
    assert "are not needed" in summary(later, is_complete=True)
    file = host.file("ha.yaml", f"{FILE}{POOL}kubernetes: {{etcd: {{backupTarget: {{path: /mnt/backups}}}}}}\n")
    assert summary(host.record(file)).endswith("passwords of the control planes, and the backup target.")
