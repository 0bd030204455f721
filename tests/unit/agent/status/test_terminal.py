"""The status fits a console of 80 by 24, and its problems never scroll away."""

from datetime import UTC, datetime, timedelta

import pytest

from nodebake.agent.host.identity import Machine
from nodebake.agent.host.mirror import Half, Mirror
from nodebake.agent.host.slots import RunningOs
from nodebake.agent.host.systemd import Unit
from nodebake.agent.status import terminal
from nodebake.agent.status.addons import Addon
from nodebake.agent.status.certificates import Certificate
from nodebake.agent.status.cluster_objects import Release
from nodebake.agent.status.collect import Status
from nodebake.agent.status.first_boot import FirstBoot, StepProgress, StepState
from nodebake.protocol import paths
from nodebake.protocol.updates.deadlines import UPDATE

NOW = datetime(2027, 1, 1, tzinfo=UTC)


@pytest.fixture
def status() -> Status:
    return Status(
        Machine("control-1", "control-plane", "site", generation=3),
        FirstBoot(True, [], []),
        units=[Unit(f"unit{number}.service", "active", "success", int(number == 7), NOW, None) for number in range(20)],
        certificates=[
            Certificate(f"/{days}.crt", not_after=NOW + timedelta(days), action=UPDATE) for days in range(120, 99, -1)
        ],
        warnings=["a warning"],
        target="generation 3; this machine: at target",
        since=3,
        cluster_objects="applied",
        addons=[Addon(f"addon{number}", "ready") for number in range(5)],
        choices=["interface a: b", "interface c: d"],
        backups="none yet",
        operating_system=RunningOs("1", "a"),
        boot_mirror=Mirror([Half("/dev/sda", True), Half("/dev/sdb", True)]),
    )


def console_rows(status: Status) -> list[str]:
    lines = terminal.lines(status, colour=False, summarize=True, now=NOW)
    return [line[start : start + 80] for line in lines for start in range(0, len(line) or 1, 80)]


def test_a_healthy_status_fits_the_console(status: Status) -> None:
    lines = console_rows(status)
    assert len(lines) < 24
    assert [line for line in lines if "target" in line] == [f"healthy; target: {status.target}"]
    assert {"warnings: a warning", "restarts: unit7 1"} < set(lines)
    assert "certificates: update the cluster before 2027-04-11 (100 days)" in lines


def test_a_worker_shows_how_long_it_may_stay_off(status: Status) -> None:
    status.certificates = [Certificate(paths.KUBELET_CERTIFICATE, not_after=NOW + timedelta(500))]
    line = "kubelet's certificate: this worker may stay off until 2028-05-15"
    assert line not in console_rows(status)
    status.machine = Machine("worker-1", "worker", "site")
    assert line in console_rows(status)


def test_each_release_has_a_row_with_its_versions(status: Status) -> None:
    status.releases = [
        Release("web/shop", "deployed", "podinfo", "6.9.1", "v2\x1b"),
        Release("db/main", "failed", "sql", "1.0.0", ""),
        Release("db/old", "deployed", "", "", ""),
    ]
    rows = console_rows(status)
    assert rows[rows.index("Helm releases:") + 1 :][:5] == [
        "  web/shop  deployed  chart podinfo 6.9.1  application v2?",
        "  db/main   failed    chart sql 1.0.0",
        "  db/old    deployed  unreadable record",
        "Write a receipt for the build host with `nodebake receipt DIR`, or else:",
        "Carry back to the build host: doit update since=3",
    ]


def test_an_unhealthy_status_fits_the_console_and_ends_with_the_next_steps(status: Status) -> None:
    status.units.append(Unit("etcd.service", "failed", "exit-code", 0, NOW, "has failed"))
    status.problems.append("etcd has failed")
    rows = console_rows(status)
    assert len(rows) < 24
    assert rows[-4:] == [
        "not healthy",
        "  etcd has failed",
        "Read the log: sudo journalctl -e -u etcd.service",
        "Look up the problem: less /opt/nodebake/runbook/troubleshoot.md",
    ]


def test_many_messages_do_not_push_the_first_problem_off_the_console(status: Status) -> None:
    status.problems = [f"problem {number}: {'x' * 100}" for number in range(30)]
    status.warnings *= 30
    rows = console_rows(status)
    screen = "\n".join(rows[-23:])
    assert "not healthy\n  problem 0:" in screen and "22 more above" in screen
    assert all(problem in "".join(rows) for problem in status.problems)


def test_an_unfinished_first_boot_shows_its_current_step(status: Status) -> None:
    status.first_boot = FirstBoot(False, [StepProgress("system", StepState.IN_PROGRESS, NOW, "formatting")], [])
    status.problems.append("first boot has not finished")
    assert "formatting" in "".join(console_rows(status))


def test_the_text_for_the_diagnostic_archive_has_every_check(status: Status) -> None:
    status.problems.append("a problem")
    text = "\n".join(terminal.lines(status, colour=False, now=NOW))
    assert all(part in text for part in ("a problem", "unit19", "/120.crt", "addon4"))
