"""A machine with its own Linux says on its console why a new cluster starts no application."""

from nodebake.agent.host.system import System
from nodebake.agent.status import monitor
from nodebake.protocol import paths


def test_the_reason_is_printed_once(tmp_path, monkeypatch):
    system = System(tmp_path)
    for name in (paths.INSTALLED, "/dev/console"):
        system.path(name).parent.mkdir(parents=True)
        system.path(name).touch()
    monkeypatch.setattr(monitor.health, "find_problems", lambda _: [])
    monkeypatch.setattr(monitor.cluster_objects, "waiting", lambda _: "an earlier installation")
    health = monitor.HealthMonitor(system, None)
    health.refresh()
    health.refresh()
    assert system.path("/dev/console").read_text().strip() == "nodebake: an earlier installation"
