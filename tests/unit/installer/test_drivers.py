"""The hardware screen names the network and storage controllers that no driver runs."""

import os
from unittest.mock import Mock

import pytest

from nodebake.installer import drivers, hardware
from nodebake.installer.machine import Machine

# In the format of `lspci -vmm -nn -k`
LSPCI = """\
Slot:\t00:02.0
Class:\tVGA compatible controller [0300]
Vendor:\tASPEED Technology, Inc. [1a03]
Device:\tASPEED Graphics Family [2000]

Slot:\t00:1f.2
Class:\tSATA controller [0106]
Vendor:\tIntel Corporation [8086]
Device:\t82801IR/IO/IH (ICH9R/DO/DH) 6 port SATA Controller [AHCI mode] [2922]
Driver:\tahci
Module:\tahci

Slot:\t01:00.0
Class:\tEthernet controller [0200]
Vendor:\tRealtek Semiconductor Co., Ltd. [10ec]
Device:\tDevice [8127]
SVendor:\tASUSTeK Computer Inc. [1043]
SDevice:\tDevice [0123]

Slot:\t02:00.0
Class:\tNetwork controller [0280]
Vendor:\tIntel Corporation [8086]
Device:\tWi-Fi 6 AX200 [2723]

Slot:\t03:00.0
Class:\tRAID bus controller [0104]
Vendor:\tBroadcom / LSI [1000]
Device:\tDevice [00f0]

Slot:\t04:00.0
Class:\tEthernet controller [0200]
Vendor:\tIntel Corporation [8086]
Device:\t82599ES 10-Gigabit SFI/SFP+ Network Connection [10fb]
Module:\tixgbe

"""


def screen(monkeypatch: pytest.MonkeyPatch, lspci: Mock, kernel: str = "6.12.48-1") -> str:
    monkeypatch.setattr(drivers, "run", lspci)
    monkeypatch.setattr(os, "uname", lambda: Mock(version=f"#1 SMP PREEMPT_DYNAMIC Debian {kernel} (2026-12-29)"))
    monkeypatch.setattr("nodebake.installer.machine.scan", lambda *_, **__: [])
    return hardware.listing(Machine.observe(), [])


def test_each_unusable_controller_is_listed_and_each_remedy_once(monkeypatch: pytest.MonkeyPatch) -> None:
    _, _, *controllers, missing, failed = screen(monkeypatch, Mock(return_value=LSPCI)).splitlines()
    assert controllers == [
        "  01:00.0 Realtek Semiconductor Co., Ltd. [10ec] Device [8127]: no driver",
        "  03:00.0 Broadcom / LSI [1000] Device [00f0]: no driver",
        "  04:00.0 Intel Corporation [8086] 82599ES 10-Gigabit SFI/SFP+ Network Connection [10fb]: "
        "the driver ixgbe did not start",
    ]
    assert "set operatingSystem.kernel: backports" in missing
    assert "transceivers" in failed


def test_the_backports_kernel_does_not_recommend_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    text = screen(monkeypatch, Mock(return_value=LSPCI), "7.3.11-1~bpo13+1")
    assert "backports" not in text and "vendor's driver" in text


@pytest.mark.parametrize("lspci", [Mock(return_value=""), Mock(side_effect=OSError("lspci failed"))])
def test_a_machine_without_a_pci_bus_has_no_such_list(monkeypatch: pytest.MonkeyPatch, lspci: Mock) -> None:
    assert "controllers" not in screen(monkeypatch, lspci)
