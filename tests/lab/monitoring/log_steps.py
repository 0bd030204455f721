"""Steps in which a control plane sends its logs to a real rsyslog on the lab's switch."""

import re
from collections.abc import Iterator
from contextlib import contextmanager

from tests.lab.harness.lab import Lab
from tests.lab.harness.operators import Procedure
from tests.lab.harness.scenario import BOOT, wait_healthy
from tests.support.builder import cluster_files
from tests.support.monitoring import log_collector
from tests.support.monitoring.log_collector import Collector


@contextmanager
def stopped_collector(lab: Lab) -> Iterator[Collector]:
    [address] = lab.switch.addresses.values()
    with log_collector.rsyslog() as command:
        yield Collector(lab.folder / "collector", str(address), lab.namespaces.command(command))


def procedure(lab: Lab, collector: Collector) -> Procedure:
    """Return the manual's page for an Operator. Its update must succeed although the collector is down."""
    [address] = lab.switch.addresses.values()
    keys = f"monitoring: {{syslog: {{server: {address}, ca: {collector.ca}}}}}"
    by_hand = {1: None, 2: lambda: cluster_files.edit(lab.cluster.file, keys)}
    return Procedure("send-logs-to-a-collector", by_hand=by_hand)


def check_delivery(lab: Lab, collector: Collector) -> None:
    """After procedure(), both logs must survive an outage of the collector and a restart of the unit."""
    plane = lab.machine("control-1")

    def expect(pattern: str) -> None:
        plane.wait(lambda: re.search(f" control-1 {pattern}", collector.text), BOOT, f"the collector has {pattern}")

    with collector.running():
        expect(r"nodebake-test \d+ imjournal - hello")
    lab.kubectl("create", "secret", "generic", "in-the-outage")
    lab.kubectl("delete", "secret", "in-the-outage")
    plane.run("logger --tag nodebake-test in-the-outage && systemctl restart nodebake-logs")
    wait_healthy(plane)
    with collector.running():
        expect(r"nodebake-test \d+ imjournal - in-the-outage")
        expect("kube-audit - imfile - .*secrets/in-the-outage")
