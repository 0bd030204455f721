import time
from pathlib import Path

import pytest

from nodebake.agent.host.firmware import confirm_start
from nodebake.agent.host.system import System
from nodebake.installer import firmware
from nodebake.installer.disks import Esp
from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError

ESP = Esp("/dev/sda", 1, "0f0e0d0c-0000-4000-8000-000000000001")
LISTING = f"""\
BootCurrent: 0001
BootOrder: 0001,0003,000A,0002
Boot0000* Firmware Updater\tHD(1,GPT,{ESP.uuid},0x800,0x8000)/File(\\EFI\\debian\\fwupdx64.efi)
Boot0001* Virtual CD\tPciRoot(0x0)/Pci(0x3,0x0)/USB(0,0)
Boot0002* old\tHD(2,MBR,0xabcdef1,0x800,0x8000)/File(\\EFI\\old\\shimx64.efi)
Boot0003  inactive\tHD(1,GPT,{ESP.uuid},0x800,0x8000)/File(\\EFI\\debian\\grubx64.efi)
Boot000A* debian\tHD(1,GPT,{ESP.uuid},0x800,0x8000)/File(\\EFI\\debian\\shimx64.efi)
"""


@pytest.mark.parametrize(
    ("esp", "number"), [(ESP, "000A"), (Esp("/dev/sdb", 2, "0abcdef1-02"), "0002"), (ESP._replace(uuid="1"), None)]
)
def test_the_first_active_entry_of_a_partition_is_taken(esp: Esp, number: str | None) -> None:
    entry = firmware.entry_for(firmware.parse_entries(LISTING), [esp])
    assert (entry.number if entry else None) == number


def test_passing_on_pauses_after_three_failed_attempts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    variable = System(tmp_path).path(paths.START_ATTEMPTS)
    variable.parent.mkdir(parents=True)
    monkeypatch.setattr(firmware, "_ATTEMPTS", variable)
    monkeypatch.setattr(firmware, "run", lambda *_: LISTING)
    firmware.start_next([ESP])
    confirm_start(System(tmp_path))
    assert [firmware.start_next([ESP]) for _ in range(3)] == ["debian"] * 3
    with pytest.raises(AgentError, match="after 3 attempts"):
        firmware.start_next([ESP])
    later = time.time() + 1800
    monkeypatch.setattr(time, "time", lambda: later)
    assert firmware.start_next([ESP]) == "debian"
