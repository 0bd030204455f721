"""Run command/claims/save_data.py for the leader. A process of its own can be ended even if a tenant stalls it."""

from __future__ import annotations

import subprocess

from nodebake.protocol import paths
from nodebake.protocol.updates.rollout import Rollout

from ...host.system import System
from .scheduler import Saving


class DataSaver:
    """At most one process, for one attempt of a rollout. The methods raise OSError."""

    def __init__(self, system: System) -> None:
        self._output = system.path(paths.UPDATE_RUNTIME) / "saved-data"
        self._process: subprocess.Popen[bytes] | None = None
        self._attempt_id = ""

    def observe(self, rollout: Rollout) -> Saving:
        """Start the process if this attempt has none, and return its progress."""
        if self._process is None or self._attempt_id != rollout.attempt_id:
            if self._process:
                self._process.kill()
                self._process.wait()
            self._output.parent.mkdir(parents=True, exist_ok=True)
            with self._output.open("wb") as output:
                command = [paths.NODEBAKE, "save-for-rollback", rollout.attempt_id]
                self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output)
            self._attempt_id = rollout.attempt_id
        exit_code = self._process.poll()
        lines = self._output.read_text(errors="replace").splitlines()
        return Saving(exit_code, lines[-1] if lines else "", len(lines))

    def stop(self) -> None:
        """End the process. Its result is never used, because the data would be outdated."""
        if self._process and self._process.poll() is None and self._attempt_id:
            self._process.terminate()
        self._attempt_id = ""
