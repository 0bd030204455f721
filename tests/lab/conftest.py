"""Skip the lab's tests if this host cannot run machines, and keep the machines' logs if a test fails."""

from collections.abc import Generator

import pytest

from nodebake.builder.lab import host
from tests.lab.harness import checks, lab, rootfs
from tests.lab.harness.scenario import bake  # noqa: F401 # a fixture
from tests.support.needs import unavailable

# program -> Debian package
_VIRTUAL_PROGRAMS = {
    "mkfs.ext4": "e2fsprogs",
    "sfdisk": "fdisk",
    "ssh": "openssh-client",
    "ssh-keygen": "openssh-client",
}


def pytest_runtest_setup(item: pytest.Item) -> None:
    if (error := host.missing_requirement({**host.PROGRAMS, **rootfs.PROGRAMS, **_VIRTUAL_PROGRAMS})) is not None:
        unavailable(str(error))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Keep the logs of labs that several tests share. A lab that ends with the test keeps its logs itself."""
    report = yield
    if report.failed:
        for running in lab.running:
            report.sections.append(("lab", f"The machines' logs are in {running.keep_logs(item.nodeid)}"))
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if checks.measurements:
        terminalreporter.section("measurements of the lab")
        for line in checks.measurements:
            terminalreporter.write_line(line)
