"""Read the daemons' binaries into the page cache, while first boot waits for other things.

The daemons start one after the other, and each would first wait until the kernel has decompressed its binary.
"""

from __future__ import annotations

import logging
from pathlib import Path
from threading import Thread

log = logging.getLogger(__name__)

# In the order in which a control plane needs them. Other roles have only some.
_DAEMONS = (
    "etcd",
    "kube-apiserver",
    "kube-controller-manager",
    "kubelet",
    "kube-scheduler",
    "kube-proxy",
    "flanneld",
)
_CHUNK_BYTES = 1 << 20


def start(directory: Path) -> Thread:
    """Read the binaries in a verified payload's directory in the background. The thread ends with the process."""
    thread = Thread(target=_read_all, args=[directory], daemon=True)
    thread.start()
    return thread


def _read_all(directory: Path) -> None:
    buffer = bytearray(_CHUNK_BYTES)
    for name in _DAEMONS:
        try:
            with (directory / name).open("rb", buffering=0) as binary:
                while binary.readinto(buffer):
                    pass
        except OSError as error:
            log.debug("not preloading %s: %s", name, error)
