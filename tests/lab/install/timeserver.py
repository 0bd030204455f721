"""An NTP server with this host's time. Its only argument is the address to listen on."""

import socket
import struct
import sys
import time

_1900 = 2_208_988_800  # seconds from 1900, where NTP's time starts, to 1970


def answer(question: bytes, now: float) -> bytes:
    """Return the answer to an NTP request: version 4, stratum 1 (RFC 5905).

    question: the request, whose transmit timestamp the answer repeats
    now: seconds since 1970
    """
    moment = struct.pack("!II", int(now) + _1900, int(now % 1 * (1 << 32)))
    head = struct.pack("!BBbbII4s", 0b00_100_100, 1, 6, -20, 0, 0, b"LAB\0")
    return head + moment + question[40:48] + moment + moment


def main(address: str) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind((address, 123))
        while True:
            question, asker = server.recvfrom(512)
            server.sendto(answer(question, time.time()), asker)


if __name__ == "__main__":
    main(sys.argv[1])
