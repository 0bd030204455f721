"""Test how the footprint is added up. No machine boots."""

from collections import Counter
from pathlib import Path

import pytest

from tests.bench import footprint
from tests.bench.footprint import OTHER, PODS, Footprint

MIB = 1 << 20


def test_processes_count_for_the_service_of_their_control_group(tmp_path: Path) -> None:
    groups = {
        "": ("", 10),
        "payload/init.scope": ("1", 1),
        "payload/system.slice/etcd.service": ("2 3 99", 4),  # process 99 has ended
        f"payload/system.slice/lab-{'a' * 64}.scope": ("4", 2),
    }
    for name, (pids, seconds) in groups.items():
        group = tmp_path / "machine" / name
        group.mkdir(parents=True)
        (group / "cgroup.procs").write_text(pids)
        (group / "cpu.stat").write_text(f"usage_usec {seconds * 1_000_000}\nuser_usec 1\n")
    for pid in (1, 2, 3, 4):
        (tmp_path / str(pid)).mkdir()
        (tmp_path / str(pid) / "status").write_text(f"VmRSS:\t90000 kB\nRssAnon:\t{pid << 10} kB\n")
    assert footprint.anonymous_memory(tmp_path / "machine", tmp_path) == {OTHER: MIB, "etcd": 5 * MIB, PODS: 4 * MIB}
    assert footprint.processor_seconds(tmp_path / "machine") == {"etcd": 4, PODS: 2, OTHER: 4}


def test_the_time_of_a_service_that_ends_is_counted_once() -> None:
    shares = footprint.busy_shares({"etcd": 1, "backup": 2, OTHER: 1}, {"etcd": 3, OTHER: 4}, 10)
    assert shares == pytest.approx({"etcd": 0.2, OTHER: 0.1})


def test_the_table_has_means_and_one_row_for_small_services() -> None:
    machines = [
        Footprint(Counter({"kubelet": size * MIB, "dbus": MIB, OTHER: 4 * MIB}), {"kubelet": 0.02}, {"/var": 9 * MIB})
        for size in (20, 40)
    ]
    assert footprint.markdown({"worker": machines}).splitlines()[2:] == [
        "| kubelet | 30 MiB | 2.0% |",
        "| other processes | 5 MiB | 0.0% |",
        "| total | 35 MiB | 2.0% |",
        "",
        "Disk: 9 MiB (/var 9)",
    ]
