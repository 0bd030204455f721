"""Connect to this control plane's API server with all permissions."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.daemons import API_PORT

from ..kube.client import Api
from ..kube.client_certificates import AUTHORITY, Identity


@contextmanager
def connect() -> Iterator[Api]:
    """Yield a client of the group system:masters. Its certificate is deleted afterwards."""
    with tempfile.TemporaryDirectory(dir=paths.UPDATE_RUNTIME) as folder:
        identity = Identity(AUTHORITY, Path(folder, "masters.pem"), "nodebake:rekey", "system:masters")
        with closing(Api(f"https://127.0.0.1:{API_PORT}", AUTHORITY.certificate, identity, timeout=15)) as api:
            yield api
