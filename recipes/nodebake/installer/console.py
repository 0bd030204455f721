"""Show steps, progress and errors on all consoles. /dev/console would be only one of them."""

from __future__ import annotations

import os
import re
import select
import termios
import textwrap
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from nodebake.protocol.errors import AgentError

_WIDTH = 79  # characters
_BAR_WIDTH = 20
_STEPS = 5
_LOCAL_MODES = 3  # index in the result of tcgetattr()
_SPEEDS = slice(4, 6)


class Console:
    """The screen and the serial port."""

    def __init__(self, devices: Sequence[Path]) -> None:
        self._devices = set(devices)
        self._descriptors = []
        self._reported: list[str] = []
        for device in devices:
            with suppress(OSError):  # a missing or blocked serial port must not stop the installation
                self._descriptors.append(os.open(device, os.O_RDWR | os.O_NOCTTY | os.O_NONBLOCK))

    def add_serial_port(self, kernel_args: str, folder: Path = Path("/dev")) -> None:
        """Also use the seed's serial console. The kernel lacks that console if GRUB has not seen the seed."""
        port = re.search(r"(?:^| )console=(tty[A-Z]+\d+)(?:,(\d+))?", kernel_args)
        if port is None or folder / port[1] in self._devices:
            return
        self._devices.add(folder / port[1])
        with suppress(OSError, termios.error):
            descriptor = os.open(folder / port[1], os.O_RDWR | os.O_NOCTTY | os.O_NONBLOCK)
            attributes = termios.tcgetattr(descriptor)
            attributes[_SPEEDS] = [getattr(termios, f"B{port[2]}", termios.B9600)] * 2  # the kernel's default
            termios.tcsetattr(descriptor, termios.TCSANOW, attributes)
            self._descriptors.append(descriptor)

    def say(self, text: str) -> None:
        """Show lines of text. Labels of disks are untrusted, so control characters are replaced."""
        for line in text.split("\n"):
            printable = "".join(character if character.isprintable() else "?" for character in line)
            self._write(textwrap.fill(printable, _WIDTH, subsequent_indent="     ", break_on_hyphens=False) + "\n")

    def step(self, number: int, title: str) -> None:
        self.say(f"Nodebake: step {number} of {_STEPS}: {title}")

    def report(self, *errors: AgentError) -> None:
        """Show the errors that the previous call did not have."""
        texts = [f"\nNodebake: {error.problem}\n  -> {error.remedy}" for error in errors]
        for text in texts:
            if text not in self._reported:
                self.say(text)
        self._reported = texts

    def ask_secret(self, prompt: str) -> str:
        """Return the next line from any console, and turn their echo off. An empty line repeats the prompt."""
        while True:
            terminals = [descriptor for descriptor in self._descriptors if os.isatty(descriptor)]
            for terminal in terminals:
                attributes = termios.tcgetattr(terminal)
                attributes[_LOCAL_MODES] &= ~termios.ECHO
                termios.tcsetattr(terminal, termios.TCSANOW, attributes)
            self._write(prompt)
            readable, _, _ = select.select(terminals, [], [])
            self._write("\n")
            with suppress(OSError):  # a serial port has hung up
                if line := os.read(readable[0], 4096).strip():
                    return line.decode(errors="replace")

    @contextmanager
    def progress(self, total: int, counter: Callable[[], int]) -> Iterator[None]:
        """Show every second how far a counter of bytes has advanced towards `total` more bytes."""
        first_count = counter()
        start = time.monotonic()
        finished = threading.Event()

        def follow() -> None:
            with suppress(OSError):  # the device is gone, which the step itself reports
                while not finished.wait(1):
                    line = progress_line(counter() - first_count, total, time.monotonic() - start)
                    self._write(f"\r{line:{_WIDTH}}")

        thread = threading.Thread(target=follow)
        thread.start()
        try:
            yield
        finally:
            finished.set()
            thread.join()
            self._write(f"\r{'':{_WIDTH}}\r")

    def _write(self, text: str) -> None:
        for descriptor in self._descriptors:
            with suppress(OSError):
                os.write(descriptor, text.encode())


def progress_line(done: int, total: int, seconds: float) -> str:
    """Return a progress bar with the time left. The total (bytes) is an estimate, so the bar ends at 99%."""
    share = min(done / max(total, 1), 0.99)
    line = f"  [{'#' * int(share * _BAR_WIDTH):{_BAR_WIDTH}}] {share:3.0%} of {total / 1e6:.0f} MB"
    if share < 0.05:
        return line
    left = int(seconds / share - seconds) + 1
    return f"{line}, about {left} s left" if left < 120 else f"{line}, about {left // 60} min left"
