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
_HEIGHT = 24  # lines of a serial terminal. Linux's screen has 25, and cannot scroll back
_BAR_WIDTH = 20
_STEPS = 5
_LOCAL_MODES = 3  # index in the result of tcgetattr()
_SPEEDS = slice(4, 6)


class Console:
    """The screen and the serial port.

    Attributes:
        last_input: The time.monotonic() at which somebody last pressed Enter.
    """

    def __init__(self, devices: Sequence[Path]) -> None:
        self._devices = set(devices)
        self._descriptors = []
        self.last_input = float("-inf")
        self._shown = ""  # the page at the end of the output, whose last line is open
        self._page = 0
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
        """Show lines of text."""
        self._write("\n" * bool(self._shown) + "\n".join(wrap(text)) + "\n")
        self._shown = ""

    def step(self, number: int, title: str) -> None:
        self.say(f"Nodebake: step {number} of {_STEPS}: {title}")

    def show(self, text: str, prompt: str, seconds: float) -> str:
        """Show one screen of a text above a prompt, unless that is already shown. An empty line turns the page.

        Returns:
            The line that somebody has typed on any console, or an empty text after `seconds`.
        """
        lines = wrap(text)
        footer = [*wrap(prompt), ">"] if prompt else [""]
        height = max(_HEIGHT - len(footer) - 1, 1)
        pages = [lines[start : start + height] for start in range(0, len(lines), height)]
        deadline = time.monotonic() + seconds
        terminals = self._terminals(echo=True)
        while True:
            self._page %= len(pages)
            more = f"-- Page {self._page + 1} of {len(pages)}. Press Enter for the next page --" if pages[1:] else ""
            screen = "\n".join([*pages[self._page], more, *footer])
            if screen != self._shown:
                self._write(f"\n\n{'=' * _WIDTH}\n{screen} " if self._shown else f"\n{screen} ")
                self._shown = screen
            remaining = deadline - time.monotonic()
            if remaining <= 0 or (line := _read_line(terminals, remaining)) is None:
                return ""
            self.last_input = time.monotonic()
            self._shown = "\n"  # differs from every page
            self._page = 0 if line else self._page + 1
            if line:
                return line

    def ask_secret(self, prompt: str) -> str:
        """Return the next line from any console, and turn their echo off. An empty line repeats the prompt."""
        while True:
            terminals = self._terminals(echo=False)
            self._write(prompt)
            line = _read_line(terminals, None)
            self._write("\n")
            if line:
                return line

    def _terminals(self, *, echo: bool) -> list[int]:
        terminals = [descriptor for descriptor in self._descriptors if os.isatty(descriptor)]
        for terminal in terminals:
            attributes = termios.tcgetattr(terminal)
            attributes[_LOCAL_MODES] = attributes[_LOCAL_MODES] & ~termios.ECHO | (termios.ECHO if echo else 0)
            termios.tcsetattr(terminal, termios.TCSANOW, attributes)
        return terminals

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


def explain(error: AgentError) -> str:
    """Return an error's problem and remedy."""
    return f"Nodebake: {error.problem}\n  -> {error.remedy}"


def wrap(text: str, margin: int = 0) -> list[str]:
    """Return lines that leave `margin` columns free. Disk labels are untrusted, so control characters are replaced."""
    lines = []
    for line in text.split("\n"):
        printable = "".join(character if character.isprintable() else "?" for character in line)
        lines += textwrap.wrap(printable, _WIDTH - margin, subsequent_indent="     ", break_on_hyphens=False) or [""]
    return lines


def _read_line(terminals: Sequence[int], seconds: float | None) -> str | None:
    for terminal in select.select(terminals, [], [], seconds)[0]:
        with suppress(OSError):  # a serial port has hung up
            if line := os.read(terminal, 4096):
                return line.decode(errors="replace").strip()
    return None


def progress_line(done: int, total: int, seconds: float) -> str:
    """Return a progress bar with the time left. The total (bytes) is an estimate, so the bar ends at 99%."""
    share = min(done / max(total, 1), 0.99)
    line = f"  [{'#' * int(share * _BAR_WIDTH):{_BAR_WIDTH}}] {share:3.0%} of {total / 1e6:.0f} MB"
    if share < 0.05:
        return line
    left = int(seconds / share - seconds) + 1
    return f"{line}, about {left} s left" if left < 120 else f"{line}, about {left // 60} min left"
