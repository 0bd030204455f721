"""A healthy machine's status fits one screen, and an unhealthy machine's status lists every check."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from nodebake.agent.host.identity import Machine
from nodebake.agent.host.mirror import Half, Mirror
from nodebake.agent.host.slots import RunningOs
from nodebake.agent.host.systemd import Unit
from nodebake.agent.status import terminal
from nodebake.agent.status.addons import Addon
from nodebake.agent.status.certificates import Certificate
from nodebake.agent.status.collect import Status
from nodebake.agent.status.first_boot import FirstBoot

NOW = datetime(2027, 1, 1, tzinfo=UTC)


def test_only_a_problem_makes_the_status_longer_than_a_screen() -> None:
    status = Status(
        Machine("control-1", "control-plane", "site", generation=3),
        FirstBoot(True, [], []),
        units=[Unit(f"unit{number}.service", "active", "success", int(number == 7), NOW, None) for number in range(20)],
        certificates=[Certificate(f"/{days}.crt", not_after=NOW + timedelta(days)) for days in range(120, 99, -1)],
        warnings=["a warning"],
        cluster_objects="applied",
        addons=[Addon(f"addon{number}", "ready") for number in range(5)],
        choices=["interface a: b", "interface c: d"],
        backups="none yet",
        operating_system=RunningOs("1", "a"),
        boot_mirror=Mirror([Half("/dev/sda", True), Half("/dev/sdb", True)]),
    )
    lines = terminal.lines(status, colour=False, summarize=True, now=NOW)
    assert len(lines) < 24
    assert {"warnings: a warning", "restarts: unit7 1"} < set(lines)
    assert "certificates: the first expires on 2027-04-11 (100 days)" in lines
    status.problems.append("a problem")
    text = "\n".join(terminal.lines(status, colour=False, summarize=True, now=NOW))
    assert "unit19" in text and "/120.crt" in text
