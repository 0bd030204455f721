"""The lab's requirements on the host (root, programs, kernel modules), and functions that run programs and wait."""

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from nodebake.builder.util.errors import BakeError

LAB = Path("build/lab").absolute()  # on the same file system as the built files, which allows hard links

# program -> Debian package
PROGRAMS = {
    "bsdtar": "libarchive-tools",
    "ip": "iproute2",
    "nft": "nftables",
    "nsenter": "util-linux",
    "systemd-nspawn": "systemd-container",
    "unshare": "util-linux",
}
# Kernel modules for the machines. Containers share the host's kernel and cannot load modules themselves.
MODULES = (
    "overlay",
    "veth",
    "bridge",
    "br_netfilter",
    "nf_conntrack",
    "nf_tables",
    "nft_ct",
    "vxlan",
    "macvlan",
    "tun",
    "loop",
    "squashfs",
)
_MIN_INOTIFY_INSTANCES = 8192
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

Argument = str | os.PathLike[str]


class LabError(BakeError):
    """An error that the lab's user can fix, or a machine that did not reach the expected state."""


def missing_requirement(programs: Mapping[str, str] = PROGRAMS) -> LabError | None:
    """Return an error that says why this host cannot run machines, or None if it can.

    Args:
        programs: Name of a required program -> its Debian package.
    """
    if os.geteuid() != 0:
        return LabError("the lab needs root", remedy="run this command with sudo")
    if packages := _missing_packages(programs):
        return LabError(
            "the lab needs Debian packages that are not installed", remedy=f"apt install {' '.join(packages)}"
        )
    return None


def _missing_packages(programs: Mapping[str, str]) -> list[str]:
    return sorted({package for program, package in programs.items() if shutil.which(program, path=PATH) is None})


def offer_packages() -> None:
    """Install the missing packages if root agrees at a terminal. Otherwise missing_requirement() reports them."""
    packages = _missing_packages(PROGRAMS)
    apt = shutil.which("apt-get", path=PATH)
    if not (packages and apt and os.geteuid() == 0 and sys.stdin.isatty() and sys.stdout.isatty()):
        return
    with suppress(EOFError):
        answer = input(f"The lab needs these packages: {' '.join(packages)}. Install them with apt? [y/N] ")
        if answer.strip().lower() in ("y", "yes"):
            command = [apt, "install", "--yes", "--no-remove", "--no-install-recommends", *packages]
            subprocess.run(command, env={**os.environ, "PATH": PATH}, check=False)  # dpkg needs /usr/sbin


def prepare() -> None:
    """Load the kernel modules for machines, and raise the limit of inotify instances if it is low.

    Raises:
        LabError: A requirement is missing.
    """
    if (error := missing_requirement()) is not None:
        raise error
    limit = Path("/proc/sys/fs/inotify/max_user_instances")  # one limit for root on all machines together
    if int(limit.read_text()) < _MIN_INOTIFY_INSTANCES:
        limit.write_text(str(_MIN_INOTIFY_INSTANCES))
    with suppress(FileNotFoundError):  # a host whose kernel has no modules may have no modprobe
        subprocess.run(["modprobe", "--all", "--quiet", *MODULES], check=False, capture_output=True)


def prepare_process() -> None:
    """Set the umask and the PATH of a process that will hold a lab."""
    os.umask(0o022)  # the machines' users must be able to read their disks
    # After `su`, the PATH lacks nft and modprobe.
    os.environ["PATH"] = f"{os.environ.get('PATH') or os.defpath}:{PATH}"


def run(
    command: Sequence[Argument],
    *,
    check: bool = True,
    stdin: str | None = None,
    timeout: float | None = 600,
    environment: Mapping[str, str] | None = None,
) -> subprocess.CompletedProcess[str]:
    """Run a program and wait until it ends.

    Args:
        command: The program and its arguments.
        check: Whether an exit code other than 0 is an error.
        stdin: Text for the program's standard input.
        timeout: Seconds, or None to wait forever.
        environment: All environment variables, or None to inherit them.

    Raises:
        LabError: The program fails or exceeds the timeout. The message has the program's output.
    """
    try:
        result = subprocess.run(
            [os.fspath(word) for word in command],
            input=stdin,
            stdin=subprocess.DEVNULL if stdin is None else None,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=timeout,
            env=environment,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        output = "".join(
            part.decode(errors="replace") if isinstance(part, bytes) else part or ""
            for part in (error.stdout, error.stderr)
        )
        raise LabError(f"{_as_text(command)}: still running after {timeout} s\n{output.rstrip()}") from None
    if check and result.returncode != 0:
        output = (result.stdout + result.stderr).rstrip()
        raise LabError(f"{_as_text(command)}: exit code {result.returncode}\n{output}")
    return result


def wait[Value](condition: Callable[[], Value], seconds: float, expected: str, interval: float = 0.2) -> Value:
    """Call the condition until its result is true, and return that result. A LabError counts as false.

    Args:
        condition: The function to call.
        seconds: The timeout.
        expected: The expected state, for the error message.
        interval: Seconds between two calls.

    Raises:
        LabError: The timeout has passed. The message includes the condition's last LabError.
    """
    deadline = time.monotonic() + seconds
    while True:
        last_error = ""
        try:
            if result := condition():
                return result
        except LabError as error:
            last_error = f". Last error: {error}"
        if time.monotonic() > deadline:
            raise LabError(f"timeout after {seconds:g} s while waiting for: {expected}{last_error}")
        time.sleep(interval)


def _as_text(command: Sequence[Argument]) -> str:
    return " ".join(os.fspath(word) for word in command)
