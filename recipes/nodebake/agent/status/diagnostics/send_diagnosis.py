"""Send this machine's diagnostic archive to a control plane on which `nodebake diagnose --cluster` runs."""

from __future__ import annotations

import logging
import tempfile
from pathlib import Path

from nodebake.protocol import paths

from ...content.client import Client
from ...host.system import run

log = logging.getLogger(__name__)

TIMEOUT_S = 300
_PART_BYTES = 28 << 10  # the content service reads at most 32 KiB of a machine's request


def send(control_plane: Client, run_id: str, name: str) -> None:
    """Write the archive in memory, because the disk may be full, and upload the archive. Log a failure."""
    log.info("sending a diagnostic archive to the control plane %s", control_plane.address)
    route = f"/diagnoses/{run_id}/{name}"
    try:
        with tempfile.TemporaryDirectory(dir=paths.UPDATE_RUNTIME) as folder:
            archive = Path(folder, "archive")
            run([paths.NODEBAKE, "diagnose", f"--output={archive}"], seconds=TIMEOUT_S)
            with archive.open("rb") as file:
                while part := file.read(_PART_BYTES):
                    control_plane.send("POST", route, part)
        control_plane.send("POST", route, b"")
    except OSError as error:
        log.warning("cannot send the diagnostic archive: %s", error)
