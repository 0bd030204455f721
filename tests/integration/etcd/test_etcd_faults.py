"""Hit real etcd members and the agent with random faults, while clients record every acknowledged write.

A power cut kills the programs, but keeps what they have written. A clock jump only reaches the agent, because etcd
shares the host's clock. Each run has a new seed, which pytest prints in its header.
"""

import base64
import ctypes
import json
import random
import re
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import NamedTuple

import pytest

from nodebake.agent.etcd.client import EtcdError
from nodebake.agent.etcd.member import data
from nodebake.agent.host.files import write_atomic
from nodebake.protocol import paths
from tests.support import samples
from tests.support.etcd import shifted_clock
from tests.support.etcd.members import Members
from tests.support.kubernetes.plane import eventually
from tests.support.machines.layout import on_loopback
from tests.support.seeds import SEED

PLANES = ("control-1", "control-2", "control-3")
FAULTS = 50
PATIENCE_S = 120  # members that can settle a split by themselves have to do so sooner
CLONE_NEWNET = 0x40000000
Fault = Callable[[Members, str], AbstractContextManager[dict[str, int] | None]]


class Write(NamedTuple):
    key: str
    cluster: str
    revision: int

    def is_after(self, cluster: str, revision: int) -> bool:
        return self.cluster == cluster and self.revision > revision


@pytest.fixture
def members(tmp_path: Path, binaries: Path) -> Iterator[Members]:
    """Return members in a network namespace of their own, whose agents read their clock's offset from a file."""
    libc = ctypes.CDLL(None)
    with Path("/proc/thread-self/ns/net").open() as host_network, ExitStack() as stack:
        assert libc.unshare(CLONE_NEWNET) == 0
        stack.callback(libc.setns, host_network.fileno(), CLONE_NEWNET)
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        cluster_members = Members(tmp_path, on_loopback(samples.ha()), binaries)
        stack.callback(cluster_members.off)
        cluster_members.groups = {name: 60001 + number for number, name in enumerate(PLANES)}
        for machine in cluster_members.machines.values():
            machine.path("/clock").write_text("0")
            launcher = machine.path(paths.NODEBAKE)
            shifting = f" -BI {shifted_clock.__file__} {machine.path('/clock')} "
            launcher.write_text(launcher.read_text().replace(" -BI ", shifting))
        yield cluster_members


@contextmanager
def writing(members: Members) -> Iterator[list[Write]]:
    """Write to each member, whichever cluster it serves. Yield the growing list of the acknowledged writes."""
    writes: list[Write] = []
    has_ended = threading.Event()

    def write_to(name: str) -> None:
        etcd = members.client(name)
        for number in count():
            if has_ended.wait(0.1):
                return
            key = f"{name}-{number}"
            with suppress(EtcdError):
                header = etcd.call("kv/put", {"key": base64.b64encode(f"/load/{key}".encode()).decode()})["header"]
                writes.append(Write(key, f"{int(header['cluster_id']):x}", int(header["revision"])))

    threads = [threading.Thread(target=write_to, args=[name]) for name in PLANES]
    for thread in threads:
        thread.start()
    try:
        yield writes
    finally:
        has_ended.set()
        for thread in threads:
            thread.join()


@contextmanager
def partition(members: Members, name: str) -> Iterator[None]:
    """Drop all packets between a machine and the other machines. Clients still reach both sides."""
    pairs = [pair for other in PLANES if other != name for pair in ((name, other), (other, name))]
    rules = "".join(
        f"meta skgid {members.groups[source]} ip daddr {members.machines[target].node.address} drop\n"
        for source, target in pairs
    )
    table = f"table ip {name} {{\nchain outgoing {{\ntype filter hook output priority 0\n{rules}}}\n}}\n"
    subprocess.run(["nft", "-f", "-"], input=table, text=True, check=True)
    yield
    subprocess.run(["nft", "delete", "table", "ip", name], check=True)


@contextmanager
def frozen_processes(members: Members, name: str) -> Iterator[None]:
    members.freeze(name)
    yield
    members.thaw(name)


@contextmanager
def power_cut(members: Members, name: str) -> Iterator[None]:
    members.off(name)
    yield
    members.on(name)


@contextmanager
def lost_disk(members: Members, name: str) -> Iterator[None]:
    with power_cut(members, name):
        members.lose_disk(name)
    yield


@contextmanager
def clock_jump(members: Members, name: str) -> Iterator[None]:
    """Jump beyond installBy, and restart the member with that clock."""
    clock = members.machines[name].path("/clock")
    write_atomic(clock, str(200 * 24 * 3600))
    with power_cut(members, name):
        pass
    yield
    write_atomic(clock, "0")


@contextmanager
def old_iso(members: Members, name: str) -> Iterator[None]:
    """Install a machine that is cut off, from the time when it was the only member. It founds a wrong cluster."""
    with partition(members, name):
        with power_cut(members, name):
            members.lose_disk(name)
            members.set_roster(name, generation=0, members={name: members.url(name)})
        members.ready(name)
        yield


@contextmanager
def mistaken_recovery(members: Members, name: str) -> Iterator[dict[str, int]]:
    """Recover etcd on a machine that is only cut off. Yield the losses that the command names."""
    with partition(members, name):
        eventually(lambda: members.cluster(name) is None, f"{name} has no majority")
        yield follow_the_recommendation(members, name)


@contextmanager
def snapshot(members: Members, name: str) -> Iterator[None]:
    with frozen_processes(members, name):
        members.take_snapshot(name)
    members.ctl(name, "put later value")
    with power_cut(members, name):
        members.revert_to_snapshot(name)
        members.ready(*(other for other in PLANES if other != name))
    yield


@contextmanager
def power_cut_everywhere(members: Members, _: str) -> Iterator[None]:
    members.off()
    yield
    members.on()


# Any two of these may overlap, on different machines.
OVERLAPPING: tuple[Fault, ...] = (
    partition,
    frozen_processes,
    power_cut,
    lost_disk,
    clock_jump,
    old_iso,
    mistaken_recovery,
)
# The rules of etcd do not cover a snapshot together with another fault.
ALONE: tuple[Fault, ...] = (snapshot, power_cut_everywhere)


def asks_for_an_operator(members: Members, name: str, waited_s: float) -> bool:
    record = data.read_record(members.machines[name].path(paths.ETCD_MEMBER_DATA))
    problem = members.problem(name)
    has_lasting_rival = "To choose one cluster" in problem and waited_s > PATIENCE_S
    return bool(record.conflict) or "although all etcd machines answer" in problem or has_lasting_rival


def keep_the_largest_side(members: Members, listing: str) -> subprocess.CompletedProcess[str]:
    """Choose as an operator must after a split, and type the IDs of the other sides."""
    sides = dict(re.findall(r"Found the etcd cluster (\S+) on ([^.]+)\.", listing))
    kept = max(sides, key=lambda cluster: sides[cluster].count(","))
    name = next(name for name in re.findall(r"member on ([\w-]+)", listing) if name in sides[kept])  # the newest
    ended = set(re.findall(r"cluster\s+([0-9a-f-]{8,})", listing)) - {kept}
    return members.nodebake(name, "recover", name, "--yes", *(f"--end-cluster={cluster}" for cluster in ended))


def follow_the_recommendation(members: Members, name: str) -> dict[str, int]:
    """Run `nodebake recover`. Return cluster ID -> revision after which it has named the writes as lost."""
    result = members.nodebake(name, "recover", "--yes")
    if elsewhere := re.search(r"Run on (\S+):", result.stderr):
        result = members.nodebake(elsewhere[1], "recover", "--yes")
    if "cannot recommend" in result.stderr:
        result = keep_the_largest_side(members, result.stdout)
    print(result.stdout + result.stderr)
    if result.returncode != 0:
        return {}
    losses = re.findall(
        r"replaces the etcd cluster (\w+),.* Lost: (?:all changes after revision (\d+))?", result.stdout
    )
    return {cluster: int(revision or 0) for cluster, revision in losses}


def wait_for_one_cluster(members: Members) -> list[tuple[str, int]]:
    """Act as an operator who only types what the machines ask for. Return the losses that this operator confirms."""
    losses: list[tuple[str, int]] = []
    started = time.monotonic()

    def is_healthy() -> bool:
        for name in PLANES:
            if asks_for_an_operator(members, name, time.monotonic() - started):
                losses.extend(follow_the_recommendation(members, name).items())
                return False
        if not all(map(members.is_ready, PLANES)) or any(map(members.problem, PLANES)):
            return False
        return len(set(map(members.cluster, PLANES))) == 1 and members.voters(PLANES[0]) == set(PLANES)

    eventually(is_healthy, "all members vote in one cluster", 600)
    return losses


def stored_keys(members: Members) -> set[str]:
    return {key.removeprefix("/load/") for key in members.ctl(PLANES[0], "get --prefix --keys-only /load/").split()}


@pytest.mark.long
@pytest.mark.needs("root", "nft")
@pytest.mark.timeout(3600)
def test_no_acknowledged_write_is_lost_unless_a_recovery_has_named_it(members: Members) -> None:
    chance = random.Random(SEED)  # noqa: S311
    roster = {name: members.url(name) for name in PLANES}
    members.set_roster(PLANES[0], members={PLANES[0]: roster[PLANES[0]]})  # the cluster grows from one member
    members.on(PLANES[0])
    members.ready(PLANES[0])
    members.on(*PLANES[1:])
    assert not wait_for_one_cluster(members)
    counts: Counter[str] = Counter()
    given_up: set[Write] = set()
    with writing(members) as writes:
        while counts.total() < FAULTS or len(counts) < len(OVERLAPPING + ALONE):
            for name in PLANES:
                members.set_roster(name, generation=1, members=roster)
            header = json.loads(members.ctl(PLANES[0], "member list -w json"))["header"]
            cluster = f"{header['cluster_id']:x}"
            inherited = {write for write in set(writes) - given_up if write.cluster != cluster}
            faults = [chance.choice(OVERLAPPING + ALONE)]
            if faults[0] in OVERLAPPING and chance.random() < 0.5:
                faults.append(chance.choice(OVERLAPPING))
            losses: list[tuple[str, int]] = []
            with ExitStack() as stack:
                for fault, name in zip(faults, chance.sample(PLANES, len(faults)), strict=True):
                    print(f"{time.strftime('%T')} fault {counts.total() + 1}: {fault.__name__} on {name}", flush=True)
                    counts[fault.__name__] += 1
                    named = stack.enter_context(fault(members, name))
                    if named and {lost_disk, old_iso} & set(faults):  # otherwise the majority has to keep its data
                        losses += named.items()
                    time.sleep(chance.uniform(0, 4))

            losses += wait_for_one_cluster(members)

            acknowledged = set(writes) - given_up
            keys = stored_keys(members)
            lost = {write for write in acknowledged if write.key not in keys}
            unnamed = {write for write in lost if not any(write.is_after(*loss) for loss in losses)}
            if (cluster, 0) in losses:  # the operator has chosen another cluster's data, and given up all of this one's
                unnamed -= inherited
            assert not unnamed, f"these writes are lost, but the operator has only confirmed {losses}"
            assert len(faults) > 1 or cluster not in {write.cluster for write in lost}, "one fault must lose nothing"
            given_up |= lost
    print(f"{dict(counts)}; {len(writes)} acknowledged writes, of which an operator has given up {len(given_up)}")
    assert len(writes) - len(given_up) > 10 * FAULTS
