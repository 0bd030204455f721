"""`nodebake receipt` reports a base on which the next bundle can safely build, and never fails an update."""

import errno
from contextlib import nullcontext
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake import kubectl_plugin
from nodebake.agent.cli import cluster_status, machine_rows, receipt
from nodebake.agent.cli.machine_rows import MachineRow, ReportedHealth
from nodebake.agent.host import files, generations
from nodebake.agent.host.system import System
from nodebake.agent.status.cluster.overview import Application, Kind, Overview, Problem, Release
from nodebake.agent.update.command import control
from nodebake.protocol import paths
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.updates import receipt as receipt_file
from nodebake.protocol.updates.target import Position
from tests.support.updates.generations import target_after

MONDAY = datetime(2027, 1, 4, tzinfo=UTC)
TUESDAY = datetime(2027, 1, 5, tzinfo=UTC)


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Mock:
    """A control plane without an API server. A test can change its `rows` and its `overview`."""
    site = Mock(system=System(tmp_path / "root"), rows=[], overview=Overview(), bundle=tmp_path / "media/bundle.tar")
    files.write_atomic(site.system.path(paths.NODE_JSON), '{"cluster": "north", "clusterId": "abc"}')
    files.write_atomic(site.bundle, "")
    generations.remember_target(site.system, target_after(""))
    monkeypatch.setattr(machine_rows, "read", lambda: site.rows)
    monkeypatch.setattr(cluster_status, "read_overview", lambda _: site.overview)
    monkeypatch.setattr(control, "connect", Mock(side_effect=UpdateError("no API server")))
    return site


@pytest.mark.parametrize(
    ("plans", "generation", "base", "is_installed"),
    [
        ("", 1, 1, True),
        ("2?", 2, 1, True),
        ("2", 2, 2, False),
        ("2 3? 4?", 4, 2, False),
        ("2 3 2?", 2, 2, False),
        ("2 3 2", 2, 2, False),
        ("2 3 2 4?", 4, 2, False),
        ("2 1", 1, 1, True),
    ],
)
def test_the_base_has_finished_and_is_not_withdrawn(
    site: Mock, plans: str, generation: int, base: int, is_installed: bool
) -> None:
    generations.remember_target(site.system, target_after(plans))
    result = receipt.read(site.system)
    assert result.base and (result.base.number, result.is_base_installed) == (base, is_installed)
    assert (result.generation.number, result.is_finished) == (generation, not plans.endswith("?"))


def test_a_restored_cluster_has_no_base(site: Mock) -> None:
    generations.remember_target(site.system, replace(target_after("2"), is_restored=True))
    assert receipt.read(site.system).base is None


def test_a_rollout_counts_as_soon_as_it_has_finished(site: Mock, monkeypatch: pytest.MonkeyPatch) -> None:
    generations.remember_target(site.system, target_after("2?"))
    monkeypatch.setattr(control, "connect", lambda _: nullcontext(Mock(confirmed=Mock(target=target_after("2")))))
    assert receipt.read(site.system).is_finished


def test_the_build_host_reads_the_state_but_no_text_of_a_problem(site: Mock) -> None:
    healthy = MachineRow("a", "worker", ReportedHealth.HEALTHY, "", ["Ready"], None, Position.AT_TARGET)
    site.rows = [healthy, replace(healthy, health=ReportedHealth.NO_REPORT, position=Position.BEHIND)]
    shop = Application("shop", True, 1, 1, MONDAY, [Release("web", "\x1bweb", "1" * 300, "deployed")])
    site.overview = Overview([Problem(Kind.RELEASE, [], "password=hunter2")], [], [shop], etcd_backup=TUESDAY)
    receipt.leave_next_to(site.system, site.bundle)
    path = site.bundle.with_name("north-receipt.json")
    result = receipt_file.read(path)
    assert result and (result.cluster_id, result.machines, result.last_backup) == ("abc", (2, 1, 1, 1), MONDAY)
    assert list(result.releases) == [("shop/web", "web", "1" * 200, "deployed")]
    assert result.problems == {"release": 1} and "hunter2" not in path.read_text()
    assert kubectl_plugin.RECEIPT_CLUSTER.findall(path.read_bytes()) == [b"north"]
    assert kubectl_plugin.RECEIPT_SUFFIX == receipt_file.SUFFIX
    site.overview.applications.append(replace(shop, last_good_copy=None))
    assert receipt.read(site.system).last_backup is None


def test_unknown_health_is_a_problem(site: Mock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine_rows, "read", Mock(side_effect=ConnectionRefusedError))
    assert not receipt.read(site.system).is_healthy


def test_full_media_only_get_a_remedy(
    site: Mock, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(files, "fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    receipt.leave_next_to(site.system, site.bundle)
    assert "sudo nodebake receipt DIRECTORY" in capsys.readouterr().out
    assert list(site.bundle.parent.iterdir()) == [site.bundle]


@pytest.mark.parametrize("error", [ImportError("the update has replaced the agent"), KeyError("status")])
def test_an_unexpected_error_does_not_fail_the_update(
    site: Mock, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], error: Exception
) -> None:
    monkeypatch.setattr(cluster_status, "read_overview", Mock(side_effect=error))
    receipt.leave_next_to(site.system, site.bundle)
    assert "sudo nodebake receipt DIRECTORY" in capsys.readouterr().out


def test_media_that_were_pulled_out_do_not_fail_the_update(site: Mock, capsys: pytest.CaptureFixture[str]) -> None:
    bundle = Mock(is_file=Mock(side_effect=OSError(errno.EIO, "Input/output error")))
    receipt.leave_next_to(site.system, bundle)
    assert "No receipt was written" in capsys.readouterr().out


def test_the_plugins_upload_gets_no_receipt(site: Mock) -> None:
    files.write_atomic(site.system.path("/proc/self/cgroup"), "0::/system.slice/kubectl-nodebake-01ab.service\n")
    receipt.leave_next_to(site.system, site.bundle)
    assert list(site.bundle.parent.iterdir()) == [site.bundle]
