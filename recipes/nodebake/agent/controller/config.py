"""The addresses and files that the controller's threads share."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from nodebake.protocol import paths

from ..kube.client import Api
from ..kube.client_certificates import Authority, Identity


@dataclass(frozen=True, slots=True)
class ControllerConfig:
    """Addresses and files on this machine.

    Attributes:
        server: URL of the API server.
        authority: The cluster's CA.
        artifact: Folder of the installed artifact.
        runtime: Folder in memory, for certificates and for the report to `nodebake status`.
        node: Name of this machine.
        target: This machine's copy of the generation record, which has the target.
    """

    server: str
    authority: Authority
    artifact: Path
    runtime: Path
    node: str
    target: Path = Path(paths.GENERATION_RECORD)

    def masters_identity(self, file_name: str) -> Identity:
        """Return a certificate of the group system:masters. Each thread needs its own file."""
        return Identity(self.authority, self.runtime / file_name, "nodebake:apply", "system:masters")

    @contextmanager
    def connect(self, identity: Identity, timeout: float = 30.0) -> Iterator[Api]:
        """Yield a client whose first request issues the certificate. Delete the certificate afterwards."""
        api = Api(self.server, self.authority.certificate, identity, timeout)
        try:
            yield api
        finally:
            api.close()
            identity.remove()
