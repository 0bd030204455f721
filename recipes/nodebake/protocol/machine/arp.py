"""Ask which devices have an IPv4 address, with the probes of RFC 5227.

A probe has no sender address. So the machine needs none, and the ARP caches of other devices do not change.
"""

from __future__ import annotations

import select
import socket
import struct
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

BROADCAST = "ff:ff:ff:ff:ff:ff"
INTERFACES = Path("/sys/class/net")
Answers = dict[str, set[str]]  # IP address -> the MAC addresses that have answered

_ETHERNET = "1"  # ARPHRD_ETHER in linux/if_arp.h
_ETHERTYPE = 0x0806
_PACKET = struct.Struct("!8s6s4s6s4s")  # RFC 826: header, and both addresses of the sender and of the target
_REQUEST = bytes.fromhex("0001 0800 06 04 0001")
_REPLY = bytes.fromhex("0001 0800 06 04 0002")
_ROUNDS = 3
_INTERVAL_S = 0.08  # with ARP inspection, Cisco's switches disable a port that sends over 15 packets in a second
_LAST_ANSWER_S = 0.1


def can_ask(interface: str) -> bool:
    """Return False for an interface that cannot carry these probes, as with WireGuard or InfiniBand."""
    with suppress(OSError):
        return (INTERFACES / interface / "type").read_text().strip() == _ETHERNET
    return True  # a bond or a VLAN may not exist yet


def ask(interface: str, targets: Mapping[str, str], size: int = 0) -> Answers:
    """Return the answers of other devices. An interface that is down or missing gets none.

    Args:
        interface: The kernel's name of the interface.
        targets: IP address -> the MAC address to send its probe to, or BROADCAST.
        size: Pad the probes to this many bytes.
    """
    answers: Answers = {address: set() for address in targets}
    own_macs = _own_macs()  # Linux answers for each of its addresses on all of its interfaces
    with suppress(OSError), socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as channel:
        channel.bind((interface, _ETHERTYPE))
        own_mac = channel.getsockname()[4]

        def listen(seconds: float) -> None:
            deadline = time.monotonic() + seconds
            while (remaining := deadline - time.monotonic()) > 0 and select.select([channel], [], [], remaining)[0]:
                packet, (receiver, _, kind, *_) = channel.recvfrom(_PACKET.size)
                # The socket also gets the packets of the VLANs on this interface.
                if receiver != interface or kind == socket.PACKET_OTHERHOST or len(packet) < _PACKET.size:
                    continue
                header, mac, sender, _, _ = _PACKET.unpack(packet)
                if header == _REPLY and socket.inet_ntoa(sender) in answers and mac.hex(":") not in own_macs:
                    answers[socket.inet_ntoa(sender)].add(mac.hex(":"))

        for _ in range(_ROUNDS):
            for address in [address for address in targets if not answers[address]]:
                probe = _PACKET.pack(_REQUEST, own_mac, b"", b"", socket.inet_aton(address))
                destination = bytes.fromhex(targets[address].replace(":", ""))
                channel.sendto(probe.ljust(size, b"\0"), (interface, _ETHERTYPE, 0, 0, destination))
                listen(_INTERVAL_S)
        listen(0 if all(answers.values()) else _LAST_ANSWER_S)
    return answers


def _own_macs() -> set[str]:
    macs = set()
    for file in INTERFACES.glob("*/address"):
        with suppress(OSError):  # a pod has just ended
            macs.add(file.read_text().strip())
    return macs
