"""Test that a machine does not work for another cluster than the one that it has joined."""

from pathlib import Path

import pytest

from nodebake.agent.helpers import cluster_guard
from nodebake.protocol import paths

SUBNET_FILES = ("CNI_CONFIGURATION", "FLANNEL_SUBNET")


@pytest.fixture
def commands(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return the list that gets the verb and the unit of each call of systemctl."""
    calls: list[str] = []
    monkeypatch.setattr(cluster_guard, "run", lambda words, **_: calls.append(" ".join(words[2:])))
    for name in ("JOINED_CLUSTER", "OTHER_CLUSTER_PROBLEM", "ETCD_JOINED_CLUSTER", *SUBNET_FILES, "NEW_MACHINE"):
        monkeypatch.setattr(paths, name, str(tmp_path / name))
    return calls


def test_a_worker_only_works_for_the_cluster_that_it_has_joined(commands: list[str]) -> None:
    problem = Path(paths.OTHER_CLUSTER_PROBLEM)
    assert cluster_guard.accept("first") and not commands

    assert not cluster_guard.accept("second")
    assert commands == ["stop kubelet.service"] and "belongs to another cluster" in problem.read_text()

    assert cluster_guard.accept("first")
    assert commands[1:] == ["start kubelet.service"] and not problem.exists()


def test_a_worker_leaves_only_a_cluster_that_a_site_restore_has_replaced(commands: list[str]) -> None:
    subnet = Path(paths.CNI_CONFIGURATION)
    subnet.touch()
    assert cluster_guard.accept("empty")
    assert not cluster_guard.accept("restored", ["another"])
    assert subnet.exists() and "--all --force" not in commands

    assert cluster_guard.accept("restored", ["another", "empty"])
    assert not subnet.exists() and Path(paths.NEW_MACHINE).exists() and not Path(paths.OTHER_CLUSTER_PROBLEM).exists()
    assert commands.index("--all --force") < commands.index("start kubelet.service")
    assert not cluster_guard.accept("empty")


def test_kubernetes_restarts_only_when_the_member_has_changed_clusters(commands: list[str]) -> None:
    check = cluster_guard.guard_for("control-plane")
    check()
    Path(paths.ETCD_JOINED_CLUSTER).write_text("ab")
    check()
    check()
    assert not commands

    Path(paths.ETCD_JOINED_CLUSTER).write_text("cd")
    check()
    assert "try-restart kube-apiserver" in commands
