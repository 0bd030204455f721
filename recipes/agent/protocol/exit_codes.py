"""The exit codes of first boot. The shell program uses them too, and the operator's runbook has this table."""

from __future__ import annotations

CODES = {
    64: "wrong usage",
    65: "the artifact was changed since the build, or is not from Nodebake",
    66: "no ISO, or no payload. A partial download is kept",
    67: "invalid signature, or the key of another cluster",
    69: "the machine lacks a program",
    73: "the disk fails or is full",
    74: "the ISO cannot be read",
    77: "not root",
    80: "no network card with this MAC address",
    81: "another serial number",
    82: "the machine does not have its IP address",
    83: "another architecture",
    84: "systemd is not running, or refuses an operation",
    85: "the clock is earlier than the build",
    86: "`installBy` has passed",
    87: "etcd data of another machine or cluster",
    88: "not enough disk space",
    89: "not enough memory: control plane 1700 MiB, worker 900, others 400",
    90: "swap is on",
    91: "a port is in use",
    92: "a user name or ID is in use",
    94: "the kernel lacks a module",
    95: "the kernel lacks a control group controller",
    96: "the machine is a node with another name",
    97: "AppArmor is off in the kernel",
}


class Refused(Exception):
    """The installation cannot go on.

    code: one of CODES
    remedy: what the operator can do
    """

    def __init__(self, code: int, problem: str, remedy: str) -> None:
        super().__init__(problem)
        self.code = code
        self.problem = problem
        self.remedy = remedy


def table() -> str:
    """Return the codes as a Markdown table."""
    rows = "".join(f"| {code} | {meaning} |\n" for code, meaning in CODES.items())
    return f"| code | reason |\n|---|---|\n{rows}"
