"""The interface of a lab machine, common to containers and virtual machines.

A machine has a power switch, drives and a network cable. The lab can run programs on it.
"""

import shutil
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path
from typing import ClassVar

from nodebake.builder.lab import host
from nodebake.builder.lab.host import Argument, LabError, wait
from nodebake.builder.lab.namespaces import Namespaces
from nodebake.builder.model.cluster import Node
from nodebake.builder.util.errors import BakeError
from tests.lab.harness.network import Switch


class WentOff(BakeError):
    """A machine went off while the lab waited for it.

    This is not a LabError, because wait() retries after a LabError and this machine will not come back.
    """


class Machine(ABC):
    """A machine of the lab. It is off until power_on().

    Args:
        node: The cluster's node that runs on this machine.
        folder: A new folder for the machine's disk and drives.
        namespaces: The lab's namespaces.
        switch: The lab's network switch.
    """

    timeout_factor: ClassVar[float] = 1  # for all timeouts; 1 is the speed of a container
    poll_interval: ClassVar[float] = 0.2  # seconds between two checks in wait(); each one costs the machine CPU time

    def __init__(self, node: Node, folder: Path, namespaces: Namespaces, switch: Switch) -> None:
        self.node = node
        self.name = node.name
        self._folder = folder
        self._namespaces = namespaces
        self._switch = switch
        self._console = folder / "console.log"
        self._process: subprocess.Popen[bytes] | None = None
        folder.mkdir()

    # -- power --------------------------------------------------------------------------------------------------------

    def power_on(self) -> None:
        """Switch the machine on and return at once. Use wait() to wait for a later state.

        Raises:
            LabError: The machine is already on.
        """
        if self.is_on:
            raise LabError("the machine is already on", where=self.name)
        command = self._boot()
        with self._console.open("ab") as console:
            self._process = self._namespaces.start(command, stdout=console)

    @abstractmethod
    def _boot(self) -> list[Argument]:
        """Connect the network cards, and return the command that runs the machine.

        The command runs in the lab's namespaces until the machine goes off. Its output is the machine's console.
        """

    @abstractmethod
    def crash(self) -> None:
        """Cut the power. All processes on the machine end at once, without a signal that they could handle."""

    @abstractmethod
    def shutdown(self, seconds: float = 120) -> None:
        """Press the power button, and wait until the machine is off.

        Raises:
            LabError: The machine is still on after the timeout.
        """

    @property
    def is_on(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def wants_reboot(self) -> bool:
        """Return whether the machine went off for a reboot. Only containers do so."""
        return False

    @property
    @abstractmethod
    def pid(self) -> int:
        """The PID, on the host, of the process whose end switches the machine off."""

    def _wait_until_off(self, seconds: float) -> None:
        assert self._process is not None
        try:
            self._process.wait(seconds)
        except subprocess.TimeoutExpired:
            raise LabError(f"the machine is still on after {seconds:g} s", where=self.name) from None
        self._switch.remove_cards(self.node)

    def delete_disk(self) -> None:
        """Delete the machine's disk and drives.

        Raises:
            LabError: The machine is on.
        """
        if self.is_on:
            raise LabError(
                "cannot delete the disk: the machine is on", where=self.name, remedy="call crash() or shutdown() first"
            )
        shutil.rmtree(self._folder)

    # -- drives -------------------------------------------------------------------------------------------------------

    @abstractmethod
    def insert(self, iso: Path) -> None:
        """Insert an ISO file. It replaces a volume with the same label."""

    @abstractmethod
    def eject(self, label: str) -> None: ...

    # -- programs and files -------------------------------------------------------------------------------------------

    def run(
        self, *command: Argument, check: bool = True, stdin: str | None = None, timeout: float = 60
    ) -> subprocess.CompletedProcess[str]:
        """Run a program on the machine as root.

        Args:
            *command: A program and its arguments, or a single string for `sh -c`.
            check: Whether an exit code other than 0 is an error.
            stdin: Text for the program's standard input.
            timeout: Seconds, multiplied by `timeout_factor`.

        Raises:
            LabError: The program fails or exceeds the timeout.
        """
        return host.run(self._command(command), check=check, stdin=stdin, timeout=timeout * self.timeout_factor)

    def start(self, *command: Argument) -> subprocess.Popen[str]:
        """Start a program on the machine and return at once. Its stdout and stderr go to one pipe."""
        return subprocess.Popen(
            self._command(command),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    @abstractmethod
    def _command(self, command: tuple[Argument, ...]) -> list[Argument]:
        """Return the command line that the host runs to run this command on the machine."""

    def wait[Value](self, condition: Callable[[], Value], seconds: float, expected: str) -> Value:
        """Call wait() of host.py with this machine's timeouts.

        Raises:
            WentOff: The machine is off. This ends the wait at once.
            LabError: The timeout has passed.
        """

        def checked_condition() -> Value:
            if not self.is_on:
                console = self.console[-2000:]
                raise WentOff(
                    f"the machine powered off while the lab waited for: {expected}\n{console}", where=self.name
                )
            return condition()

        return wait(checked_condition, seconds * self.timeout_factor, f"{self.name}: {expected}", self.poll_interval)

    def wait_booted(self, seconds: float = 120) -> str:
        """Wait until cloud-init has finished, and return the JSON output of `cloud-init status`."""
        return self.wait(self._cloud_init_result, seconds, "cloud-init has finished")

    def _cloud_init_result(self) -> str:
        """Return the status of cloud-init as JSON; an empty string before it has finished."""
        status = self.run("cloud-init status --format=json", check=False).stdout
        unfinished = ("not started", "not run", "running")  # "not run" on Debian 12
        return "" if any(f'"status": "{state}"' in status for state in unfinished) else status

    @abstractmethod
    def write(self, path: str, text: str) -> None:
        """Write a file on the machine's disk. Create its folder if necessary."""

    @abstractmethod
    def read(self, path: str) -> str:
        """Return the content of a file on the machine's disk."""

    @property
    def console(self) -> str:
        return self._console.read_text(errors="replace") if self._console.exists() else ""

    @property
    @abstractmethod
    def journal(self) -> str:
        """The system journal of all boots."""

    def keep_logs(self, target: Path) -> None:
        """Write the machine's console and journal to a folder. Add its current state if the machine is on."""
        target.mkdir(parents=True, exist_ok=True)
        if self._console.exists():
            shutil.copyfile(self._console, target / "console.log")
        logs: dict[str, Callable[[], str]] = {"journal.log": lambda: self.journal}
        if self.is_on:
            logs["state.log"] = lambda: self.run(_STATE, check=False, timeout=20).stdout
        for name, read_log in logs.items():
            try:
                (target / name).write_text(read_log())
            except LabError as error:
                (target / name).write_text(f"{error}\n")


# A shell script that prints a machine's state: units, addresses, routes, mounts, processes, containers.
_STATE = """exec 2>&1
systemctl --no-pager --failed; systemctl --no-pager list-jobs
ip address; ip route; ip neighbour; findmnt; df -h; free -m; ps axwwf
PATH=$PATH:/opt/nodebake/current/bin
command -v nft >/dev/null && nft list ruleset
command -v crictl >/dev/null && crictl ps --all && crictl pods
true
"""
