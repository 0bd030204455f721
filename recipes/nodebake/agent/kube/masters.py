"""Connect to this control plane's API server with all permissions."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.machine.daemons import API_PORT

from ..host.system import System
from .client import Api
from .client_certificates import Identity, kubernetes_ca


@contextmanager
def connect(system: System, user: str = "nodebake:rekey") -> Iterator[Api]:
    """Yield a client of the group system:masters. Its certificate is deleted afterwards."""
    authority = kubernetes_ca(system)
    with tempfile.TemporaryDirectory(dir=system.path(paths.UPDATE_RUNTIME)) as folder:
        identity = Identity(authority, Path(folder, "masters.pem"), user, "system:masters")
        with closing(Api(f"https://127.0.0.1:{API_PORT}", authority.certificate, identity, timeout=15)) as api:
            yield api
