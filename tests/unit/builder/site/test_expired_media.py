"""After installBy, a build stops unless it knows that the site is installed."""

import re
from dataclasses import replace
from datetime import timedelta

import pytest

from nodebake.builder.clusterfile import validation
from nodebake.builder.commands import graph, report
from nodebake.builder.commands.arguments import command_line
from nodebake.builder.site import history
from nodebake.builder.tasks.doit_plugin import runner
from nodebake.builder.tasks.prepare import prepare_build
from nodebake.builder.tasks.stops import check_stops
from nodebake.builder.util.errors import BakeErrors
from nodebake.builder.util.installation import PROJECT
from nodebake.protocol.updates.generation import Generation
from tests.support.builder.build_host import FILE, NOW, Host
from tests.support.builder.cluster_files import edit
from tests.support.updates.receipts import send

LATER = NOW + timedelta(days=100)
SITE = FILE + "  - {name: worker-1, role: worker, address: 192.168.10.21}\n"


@pytest.fixture
def host(tmp_path):
    host = Host(tmp_path)
    host.record(host.file("ha.yaml", SITE))
    return host


def later(host, **arguments):
    file = host.root / "ha.yaml"
    return replace(host.create_build(file, **arguments), now=LATER, cluster=validation.load(file, now=LATER))


def run(host, **arguments):
    """Check and record a build of all media, and return its next steps."""
    build = later(host, **arguments)
    prepare_build(build)
    check_stops(build, build.cluster.nodes)
    history.recorded(build)
    return report.up_to_date(build)


def refusal(host):
    with pytest.raises(BakeErrors) as caught:
        run(host)
    [error] = caught.value.errors
    assert "installBy has passed" in error.problem and "since=N" in error.remedy and "receipt" in error.remedy
    return error.remedy


def test_new_keys_for_all_named_machines_are_one_way_out(host):
    later(host).rekey(["control-1"], [])
    assert "doit rekey worker-1\n" in refusal(host)
    later(host).rekey(["worker-1"], [])
    assert "give each machine its ISO" in run(host)


def test_a_fixed_date_needs_the_suggested_date(host):
    edit(host.root / "ha.yaml", "media: {installBy: 2027-01-31}")
    [day] = re.findall(r"media.installBy: (\S+)", refusal(host))
    edit(host.root / "ha.yaml", f"media: {{installBy: {day}}}")
    assert "give each machine its ISO" in run(host)


@pytest.mark.parametrize("arguments", [{"since": 1}, {"after": Generation(7, "0" * 12)}])
def test_the_history_remembers_that_the_site_is_installed(host, arguments):
    refusal(host)
    for steps in (run(host, **arguments), run(host)):
        assert "have expired" in steps and "give each machine" not in steps


def test_a_receipt_shows_that_the_site_is_installed(host):
    send(later(host), 1)
    assert "have expired" in run(host)


def test_an_earlier_update_bundle_proves_nothing(host):
    edit(host.root / "ha.yaml", "kubelet: {maxPods: 90}")
    host.update(host.root / "ha.yaml")
    refusal(host)


@pytest.mark.parametrize(
    ("names", "stops"),
    [("node", True), ("node:worker-1", True), ("disk", True), ("lab", True), ("update node", False), ("report", False)],
)
def test_only_tasks_for_an_installation_stop(host, monkeypatch, names, stops):
    build = later(host)
    monkeypatch.setattr(build, "examine_host", lambda: None)
    monkeypatch.setattr(command_line, "build", build)
    monkeypatch.setattr(command_line, "tasks", names.split())
    tasks = runner.create_tasks(graph.load(PROJECT / "dodo.py"))
    outcome = runner.run(tasks, ["_stops"], build.paths.folder, always=False, keep_going=False)
    assert outcome.exit_code == int(stops) and ("installBy has passed" in str(outcome.errors)) == stops
