import logging
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from nodebake.agent.host.system import CommandResult, System
from nodebake.agent.install import services
from nodebake.agent.install.progress_log import ProgressLog
from nodebake.protocol.machine.daemons import ETCD_PEER_PORT
from nodebake.protocol.machine.restarts import Impact
from nodebake.protocol.paths import FIRST_BOOT_JOURNAL
from tests.support.updates.follower import Clock


@pytest.fixture
def system(tmp_path: Path) -> System:
    (tmp_path / "var/lib/nodebake").mkdir(parents=True)
    return System(tmp_path)


def test_each_problem_is_reported_with_the_time_at_which_it_was_first_seen(
    system: System, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Nothing is reported while the problems stay the same, and the checks become less frequent."""
    caplog.set_level(logging.INFO, "nodebake.agent")
    first = "etcd is starting"
    second = "kubelet: until 12:00 UTC: 50% done"
    answers = iter([[first], [first], [first], [first, second], [second], []])
    now = datetime(2026, 12, 1, 10, tzinfo=UTC)
    pauses: list[float] = []

    def sleep(seconds: float) -> None:
        nonlocal now
        now += timedelta(minutes=1)
        pauses.append(seconds)

    monkeypatch.setattr(services, "datetime", SimpleNamespace(now=lambda _: now))
    monkeypatch.setattr(services, "time", SimpleNamespace(monotonic=lambda: 0, sleep=sleep))
    monkeypatch.setattr(services, "health", SimpleNamespace(find_problems=lambda _: next(answers)))
    progress = ProgressLog(system)
    progress.begin("health")
    services.wait_until_healthy(system, progress)
    assert caplog.messages[1:] == [
        f"waiting since 2026-12-01 10:00 UTC: {first}",
        f"waiting since 2026-12-01 10:00 UTC: {first}",
        f"waiting since 2026-12-01 10:03 UTC: {second}",
        f"waiting since 2026-12-01 10:03 UTC: {second}",
    ]
    assert pauses == [1, 2, 3, 1, 1]
    assert (system.text(FIRST_BOOT_JOURNAL) or "").endswith(f" health waiting {second}\n")


def test_a_busy_machine_is_checked_less_often(system: System, monkeypatch: pytest.MonkeyPatch) -> None:
    durations = [0.05, 0.5, 60, 0.05]
    clock = [0.0]
    pauses: list[float] = []

    def health(_: System) -> list[str]:
        clock[0] += durations.pop(0)
        return [f"{len(durations)} units are starting"] if durations else []

    def sleep(seconds: float) -> None:
        clock[0] += seconds
        pauses.append(seconds)

    monkeypatch.setattr(services, "time", SimpleNamespace(monotonic=lambda: clock[0], sleep=sleep))
    monkeypatch.setattr(services, "health", SimpleNamespace(find_problems=health))
    services.wait_until_healthy(system, ProgressLog(system))
    assert pauses == pytest.approx([1, 6, 15])


@pytest.mark.parametrize(
    ("units", "restarted", "requests"),
    [
        ("etcd kube-apiserver kubelet", "", ["kube-apiserver", "etcd", "kubelet kube-apiserver etcd"]),
        ("etcd kube-apiserver kubelet", "etcd kube-apiserver kubelet", ["kubelet kube-apiserver etcd"]),
        ("containerd kubelet", "kubelet", ["kubelet", "containerd"]),
        ("containerd kubelet", "", ["kubelet containerd"]),
    ],
)
def test_a_new_control_plane_starts_the_api_server_and_etcd_first(
    monkeypatch: pytest.MonkeyPatch, units: str, restarted: str, requests: list[str]
) -> None:
    calls: list[tuple[str, ...]] = []
    monkeypatch.setattr(services, "_systemctl", lambda *arguments: calls.append(arguments))
    monkeypatch.setattr(services, "listening_ports", lambda _: [ETCD_PEER_PORT])
    services.start(
        [f"{unit}.service" for unit in units.split()], restarted=[f"{unit}.service" for unit in restarted.split()]
    )
    assert [" ".join(call[2:]).replace(".service", "") for call in calls] == requests
    assert [
        unit.removesuffix(".service") for call in calls if call[1] == "restart" for unit in call[:1:-1]
    ] == restarted.split()


@pytest.mark.parametrize(("listens_after_s", "head_start_s"), [(0, 0), (0.4, 0.4), (1000, 1)])
def test_the_other_units_start_when_etcd_listens_or_after_a_second(
    monkeypatch: pytest.MonkeyPatch, listens_after_s: float, head_start_s: float
) -> None:
    clock = Clock()
    requested: dict[str, float] = {}
    monkeypatch.setattr(services, "time", clock)
    monkeypatch.setattr(services, "listening_ports", lambda _: [ETCD_PEER_PORT] if clock.now >= listens_after_s else [])
    monkeypatch.setattr(services, "_systemctl", lambda *arguments: requested.setdefault(arguments[2], clock.now))
    services.start(["etcd.service", "kubelet.service"], restarted=[])
    assert requested == pytest.approx({"etcd.service": 0, "kubelet.service": head_start_s}, abs=0.03)


def test_units_of_the_operating_system_restart_only_if_their_files_change(monkeypatch: pytest.MonkeyPatch) -> None:
    run = Mock(return_value=CommandResult("", 0))
    monkeypatch.setattr(services, "run", run)

    def restarts(impact: Impact) -> list[str]:
        run.reset_mock()
        services.prepare_system(impact, turn_swap_off=False)
        return [call.args[0][-1] for call in run.call_args_list if "restart" in " ".join(call.args[0])]

    assert restarts(Impact(["kubelet.service"])) == []
    units = ["systemd-sysctl.service", "systemd-timesyncd.service"]
    assert restarts(Impact(units, ["ssh.service"])) == [*units, "ssh.service"]


@pytest.mark.parametrize(("restart_s", "waited_s"), [(0, 0), (2, 2), (1000, 15)])
def test_the_wait_for_restarts_ends_with_their_jobs(
    monkeypatch: pytest.MonkeyPatch, restart_s: int, waited_s: int
) -> None:
    clock = Clock()

    def list_jobs(command: list[str]) -> CommandResult:
        unit = "kubelet" if clock.now < restart_s else "other"
        return CommandResult(f"71 {unit}.service start running\n", 0)

    monkeypatch.setattr(services, "time", clock)
    monkeypatch.setattr(services, "run", list_jobs)
    services.wait_for_restarts(["kubelet.service"])
    assert clock.now == waited_s
