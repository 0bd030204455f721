"""Connect a card of QEMU to the lab's switch as a trunk port: trunk_port.py TAP UDP_PORT VLAN=NETWORK...

The build host's kernel need not support VLANs. A frame of the machine passes only with the tag of its sender's network
(IEEE 802.1Q), and the switch gets it without the tag. QEMU sends to UDP_PORT on loopback, and listens on the next port.
"""

import fcntl
import os
import select
import socket
import struct
import sys
from ipaddress import IPv4Address, IPv4Network

_TUNSETIFF = 0x400454CA
_IFF_TAP_NO_PI = 0x1002
_TYPE = 12  # offset of the EtherType, or of a tag
_ARP = b"\x08\x06"
_ARP_TARGET = 38  # offset of the target's address
_SENDER = {b"\x08\x00": 26, _ARP: 28}  # EtherType of IPv4 and of ARP -> offset of the sender's address
_MAX_FRAME = 65536


def tags_for(frame: bytes, vlans: dict[int, IPv4Network]) -> list[bytes]:
    """Return the tags of the VLANs that an untagged frame belongs to. VLANs with the same network are connected."""
    offset = _SENDER.get(frame[_TYPE : _TYPE + 2])
    if offset is None:
        return []
    sender = IPv4Address(frame[offset : offset + 4])
    if sender.is_unspecified and offset == _SENDER[_ARP]:  # a probe belongs to the network of its target
        sender = IPv4Address(frame[_ARP_TARGET : _ARP_TARGET + 4])
    return [struct.pack("!HH", 0x8100, vlan) for vlan, network in vlans.items() if sender in network]


def relay(device: str, port: int, vlans: dict[int, IPv4Network]) -> None:
    tap = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH", device.encode(), _IFF_TAP_NO_PI))
    qemu = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    qemu.bind(("127.0.0.1", port))
    while True:
        readable, _, _ = select.select([tap, qemu.fileno()], [], [])
        if tap in readable:
            frame = os.read(tap, _MAX_FRAME)
            for tag in tags_for(frame, vlans):
                qemu.sendto(frame[:_TYPE] + tag + frame[_TYPE:], ("127.0.0.1", port + 1))
        if qemu.fileno() in readable:
            frame = qemu.recv(_MAX_FRAME)
            untagged = frame[:_TYPE] + frame[_TYPE + 4 :]
            if frame[_TYPE : _TYPE + 4] in tags_for(untagged, vlans):
                os.write(tap, untagged)


if __name__ == "__main__":
    pairs = (argument.split("=") for argument in sys.argv[3:])
    relay(sys.argv[1], int(sys.argv[2]), {int(vlan): IPv4Network(network) for vlan, network in pairs})
