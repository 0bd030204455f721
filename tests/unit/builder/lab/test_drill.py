"""The requests to a running lab, and their errors. The machines are stand-ins, because containers need root."""

import socket
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.builder.lab import control, machines
from nodebake.builder.lab.host import LabError
from nodebake.builder.lab.machines import Machines
from tests.support import samples

CLUSTER = samples.two_machines()
PLANE, WORKER = (node.name for node in CLUSTER.nodes)


class StandIn:
    wants_reboot = False

    def __init__(self, node, *_):
        self.name = node.name
        self.takes_backup_disk = node.role == "control-plane"
        self.drives = Mock()
        self.is_on = False
        self.backup_path = None

    def power_on(self):
        self.is_on = True

    def crash(self):
        self.is_on = False

    def delete_disk(self):
        assert not self.is_on

    def attach_backup_disk(self, path):
        self.backup_path = path


@pytest.fixture
def lab(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machines:
    monkeypatch.setattr(machines, "Container", StandIn)
    for file in (f"seeds/{PLANE}.iso", f"seeds/{WORKER}.iso", "seeds/new.iso", "payloads/payloads.iso"):
        (tmp_path / file).parent.mkdir(exist_ok=True)
        (tmp_path / file).touch()
    running = Machines(tmp_path, CLUSTER, tmp_path / "disks", Mock())
    running.start(CLUSTER)
    return running


def with_worker(name, host):
    return replace(CLUSTER, nodes=(*CLUSTER.nodes, samples.node(name, "worker", host)))


def test_the_backup_disk_returns_to_reinstalled_control_planes(lab):
    lab.attach_backup_disk("/mnt/backups")
    assert lab.lose() == [PLANE, WORKER] and not list(lab)
    assert [machine.backup_path for machine in lab.start(CLUSTER)] == ["/mnt/backups", None]


def test_a_wrong_name_deletes_no_disk(lab):
    with pytest.raises(LabError, match="cannot delete the disk of typo"):
        lab.lose([WORKER, "typo"])
    assert [machine.is_on for machine in lab] == [True, True]


def test_only_machines_that_are_off_or_new_start(lab):
    assert [machine.name for machine in lab.start(with_worker("new", 30))] == ["new"]
    with pytest.raises(LabError, match="cannot start new: already running"):
        lab.start(with_worker("new", 30), ["new"])


@pytest.mark.parametrize(
    ("name", "host", "error"), [("unbuilt", 30, "doit node:unbuilt"), ("new", 254, "the running lab uses it itself")]
)
def test_a_machine_that_cannot_start_is_reported_before_any_starts(lab, name, host, error):
    lab.lose([WORKER])
    with pytest.raises(LabError, match=error):
        lab.start(with_worker(name, host))
    assert [machine.name for machine in lab] == [PLANE]


def test_errors_reach_the_operator_and_do_not_end_the_lab(lab, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(control, "_address", lambda _: "control")
    server = control.Server(0, {"lose": lambda names: " ".join(lab.lose(names))})
    with ThreadPoolExecutor(1) as pool:
        served = pool.submit(lambda: [server.serve(60) for _ in range(3)])
        with socket.socket(socket.AF_UNIX) as interrupted:
            interrupted.connect("control")
        with pytest.raises(LabError, match="cannot delete the disk of typo") as error:
            control.request(0, "lose", ["typo"])
        assert error.value.remedy == f"use one of: {PLANE}, {WORKER}"
        assert control.request(0, "lose", [WORKER]) == WORKER
        served.result()
    server.close()
    with pytest.raises(LabError, match="it has stopped"):
        control.request(0, "lose", [])
