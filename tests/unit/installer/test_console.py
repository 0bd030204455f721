import os
import termios
from pathlib import Path

from nodebake.installer.console import Console, explain, progress_line
from nodebake.protocol.errors import AgentError


def test_each_console_shows_an_error_once_and_without_control_characters(tmp_path: Path) -> None:
    devices = [tmp_path / "screen", tmp_path / "serial"]
    for device in devices:
        device.touch()
    console = Console([tmp_path / "missing", *devices])
    for _ in range(2):
        console.show(explain(AgentError("label \x1b[2J", "remedy")), "name:", 0)
    assert {device.read_text() for device in devices} == {"\nNodebake: label ?[2J\n  -> remedy\n\nname:\n> "}


def test_progress_has_the_time_left() -> None:
    assert progress_line(0, 0, 1).endswith("0% of 0 MB")
    assert progress_line(10**8, 4 * 10**8, 60) == "  [#####               ] 25% of 400 MB, about 3 min left"
    assert "99%" in progress_line(2, 1, 1)


def test_the_serial_port_of_a_late_seed_is_added_once(tmp_path: Path) -> None:
    cable, port = os.openpty()
    (tmp_path / "ttyS1").symlink_to(os.ttyname(port))
    console = Console([])
    for name in ("ttyS1", "ttyS1", "ttyS9"):
        console.add_serial_port(f"nosmt console={name},57600n8", tmp_path)
    os.write(cable, b"secret\n")
    assert console.ask_secret("Passphrase") == "secret"
    assert termios.tcgetattr(port)[5] == termios.B57600
    assert len(console._descriptors) == 1
    os.close(cable)
    os.close(port)
