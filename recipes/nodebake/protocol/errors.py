"""The errors that the agent expects. They are reported without a traceback."""

from __future__ import annotations

from .exit_codes import ExitCode


class AgentError(Exception):
    """Base class of all expected errors. `str(error)` is the problem followed by the remedy.

    Attributes:
        problem: What failed and why, without a final period.
        remedy: What the operator can do, as a sentence without a final period. Empty if nothing is known.
        exit_code: Exit code of the program if the error ends it.
    """

    exit_code = ExitCode.FAILURE

    def __init__(self, problem: str, remedy: str = "") -> None:
        super().__init__(f"{problem}. {remedy}" if remedy else problem)
        self.problem = problem
        self.remedy = remedy


class UsageError(AgentError):
    """A command has wrong arguments, or needs another machine or another user."""

    exit_code = ExitCode.USAGE


class InstallError(AgentError):
    """An installation cannot continue. The exit code identifies the reason."""

    def __init__(self, exit_code: ExitCode, problem: str, remedy: str) -> None:
        super().__init__(problem, remedy)
        self.exit_code = exit_code


class UpdateError(AgentError):
    """An update cannot continue."""
