"""Start the agent of a generation, which may be newer than this agent. Every version keeps this interface:

    ENTRY install --result FILE --reason REASON [--check] [FOLDER]

ENTRY is the manifest's field `entry`, and FOLDER is an Artifact. FILE gets a JSON object: `impact` after a check, or
`code`, `problem` and `remedy` after a failure. Readers ignore unknown keys.
"""

from __future__ import annotations

from typing import NamedTuple

from nodebake.protocol import paths
from nodebake.protocol.artifacts.archive import BadPartError
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.machine.restarts import Impact
from nodebake.protocol.typed_json import Reader

from ..host.system import System, run
from ..status import health
from . import transient_unit
from .artifact import Artifact, Reason
from .store import blobs, generation_store, layers

_RESULT = f"{paths.UPDATE_RUNTIME}/result.json"


class _CheckResult(NamedTuple):
    impact: Impact


class _Failure(NamedTuple):
    code: int = ExitCode.FAILURE
    problem: str = ""
    remedy: str | None = None


_RESULT_REMEDY = "Read the log on that machine: journalctl -u nodebake-update -u nodebake-apply"
_CHECK_RESULT = Reader(_CheckResult, _RESULT, _RESULT_REMEDY)
_FAILURE = Reader(_Failure, _RESULT, _RESULT_REMEDY)


def check(system: System, artifact: Artifact) -> Impact:
    """Let the agent of a prepared update check this machine and compute the impact, or raise InstallError."""
    process = run([*_command(system, artifact, artifact, Reason.UPDATE), "--check"], seconds=1800, errors=True)
    if process.code != 0:
        raise _failure(system, process.error or process.text.strip()[-200:], "nodebake-update")
    return _CHECK_RESULT.parse(system.path(_RESULT).read_bytes()).impact


def activate(system: System, reason: Reason, title: str, *, seconds: int) -> None:
    """Activate the prepared update with its own agent, or go back with the held agent, which is known to work.

    Raises:
        NotStartedError: The machine is unchanged.
        InstallError: The activation has failed, or has not finished in time.
    """
    held = generation_store.linked(system, paths.HELD_ARTIFACT)
    artifact = held if reason == Reason.REVERT else generation_store.prepared(system)
    agent = held if reason.goes_back else artifact
    if artifact is None or agent is None:
        raise transient_unit.NotStartedError(f"cannot start the {reason}: its files are no longer on the machine")
    if code := transient_unit.run_in_unit(system, _command(system, agent, artifact, reason), title, seconds=seconds):
        raise _failure(system, "; ".join(health.find_problems(system)) or f"exit code {code}", "nodebake-apply")


def _command(system: System, agent: Artifact, artifact: Artifact, reason: Reason) -> list[str]:
    unverified = generation_store.unverified_layers(artifact) if reason == Reason.UPDATE else []
    if damaged := blobs.missing(system, [layer for layer in artifact.payload.layers[:2] if layer in unverified]):
        remedy = "Download it again: sudo nodebake update resume"
        raise BadPartError(damaged[0].name, "its copy on the machine is missing or damaged", remedy)
    layers.mount(system, agent.payload.layers[:2])
    system.path(_RESULT).unlink(missing_ok=True)
    options = [f"--result={system.path(_RESULT)}", f"--reason={reason}"]
    return [*agent.payload.entry.split(), "install", *options, str(artifact.folder)]


def _failure(system: System, symptom: str, unit: str) -> InstallError:
    """Return the error that the agent has reported. An agent that has crashed or was killed has reported none."""
    result = system.load(_RESULT, _FAILURE) or _Failure()
    return InstallError(
        next((code for code in ExitCode if code == result.code), ExitCode.FAILURE),
        result.problem or f"the installation failed: {symptom}",
        f"Read the log on that machine: journalctl -u {unit}" if result.remedy is None else result.remedy,
    )
