from typing import Any

import pytest

from nodebake.protocol.machine.interfaces import Interface, default_choice, problems

LINKED = Interface("eno1", "52:54:00:00:00:0a", True, "igb", other_names=["enp1s0"])
UNPLUGGED = Interface("eno2", "52:54:00:00:00:0b", False, "ice")
BMC = Interface("idrac", "", True, "cdc_ether", is_usb=True)


@pytest.mark.parametrize(
    ("ethernets", "is_bond", "refused"),
    [
        ({"enp1s0": {}}, False, ""),
        ({"nic0": {"match": {"name": "e*"}}}, False, ""),
        ({"nic0": {"match": {"macaddress": LINKED.mac.upper()}}}, False, ""),
        ({"nic0": {"match": {"driver": ["ice", "mlx*"]}}}, False, "nic0"),
        ({"eno1": {}, "eno2": {}, "eno3": {"optional": True}, "vf": {"link": "eno1"}}, False, "eno2"),
        ({"eno1": {}, "eno2": {}}, True, ""),
        ({"eno1": {}, "eno2": {"activation-mode": "off"}}, False, ""),
        ({"eno1": {"activation-mode": "off"}, "eno2": {}}, True, "eno2"),
        ({"eno1": {}, "eno3": {}}, True, "eno3"),
        ({"eno2": {"optional": True}, "eno3": {"optional": True}}, True, "eno2 eno3"),
    ],
)
def test_each_required_interface_is_checked(ethernets: dict[str, Any], is_bond: bool, refused: str) -> None:
    network = {"ethernets": ethernets, "bonds": {"bond0": {"interfaces": [*ethernets]}} if is_bond else {}}
    assert [*problems(network, [LINKED, UNPLUGGED], {})] == refused.split()


def test_a_chosen_interface_has_only_one_purpose() -> None:
    assert [*problems({"ethernets": {"eno1": {}, "eno9": {}}}, [LINKED], {"eno9": LINKED.selector})] == ["eno1"]


def test_the_default_is_the_only_interface_with_a_link_that_is_not_usb() -> None:
    both = [LINKED, UNPLUGGED._replace(has_link=True)]
    assert default_choice({"ethernets": {"auto": {}}}, [BMC, UNPLUGGED, LINKED]) == {"auto": "Name=eno1"}
    assert default_choice({"ethernets": {"auto": {}, "eno2": {}}}, both) == {"auto": "Name=eno1"}
    assert not default_choice({"ethernets": {"auto": {}}}, both)
    assert not default_choice({"ethernets": {"eno9": {}}}, [LINKED])
