"""The end of a trial that has started with the options in the real grub.cfg."""

import re
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.host import slots, trial_settings
from nodebake.agent.host.system import CommandResult, System
from nodebake.builder.artifacts.operating_system.tree import Definition
from nodebake.builder.render.overlays import OVERLAYS

GRUB = (OVERLAYS / "os/usr/lib/nodebake/esp/EFI/debian/grub.cfg").read_text()
[OPTIONS] = re.findall(r'start_slot \$trial "nodebake.trial=\$limit (.*)"', GRUB)
FILES = {
    "softlockup_panic=1": "/proc/sys/kernel/softlockup_panic",
    "ignore_loglevel": "/sys/module/printk/parameters/ignore_loglevel",
}
STATE = "/sys/class/watchdog/watchdog0/state"


@pytest.fixture(autouse=True)
def run(monkeypatch: pytest.MonkeyPatch) -> Mock:
    run = Mock(return_value=CommandResult("", 0))
    monkeypatch.setattr(trial_settings, "run", run)
    monkeypatch.setattr(slots, "mounted", lambda _: nullcontext([]))
    return run


def start_trial(root: Path, kernel_args: str = "") -> System:
    system = System(root)
    texts = {FILES[option]: "1" for option in OPTIONS.split()}
    texts["/proc/cmdline"] = f"quiet nodebake.args {kernel_args} nodebake.slot=b nodebake.trial=600 {OPTIONS}\n"
    texts |= {STATE: "active\n", "/sys/class/watchdog/watchdog0/identity": "Software Watchdog\n"}
    for name, text in texts.items():
        system.path(name).parent.mkdir(parents=True, exist_ok=True)
        system.path(name).write_text(text)
    for folder in ("dev", "run"):
        system.path(folder).mkdir()
    system.path("/dev/watchdog0").symlink_to(system.path(STATE))  # a write ends the state "active"
    return system


def values(system: System) -> list[str | None]:
    return [system.text(path) for path in FILES.values()]


@pytest.mark.parametrize(
    ("kernel_args", "expected"),
    [("", ["0", "N"]), ("sysctl.kernel.softlockup-panic=1", ["1", "N"]), ("ignore_loglevel", ["0", "1"])],
)
def test_only_the_operators_settings_remain(tmp_path: Path, run: Mock, kernel_args: str, expected: list[str]) -> None:
    system = start_trial(tmp_path, kernel_args)
    slots.commit(system)
    assert values(system) == expected
    programs = [Path(call.args[0][0]).name for call in run.call_args_list]
    assert programs == ["systemd-sysctl", "modprobe", "systemd-modules-load"]


def test_a_later_user_of_the_watchdog_does_not_revive_the_trial(tmp_path: Path) -> None:
    system = start_trial(tmp_path)
    slots.commit(system)
    system.path(STATE).write_text("active\n")
    assert not slots.is_on_trial(system)


def test_the_rollback_generation_is_shown_before_a_kernel_can_hang() -> None:
    assert GRUB.index("A reset returns to the old system") < GRUB.index("start_slot $trial")


def test_the_image_collects_crash_records_of_a_failed_trial() -> None:
    assert "systemd-pstore.service" in Definition.read("amd64", "standard").enabled
