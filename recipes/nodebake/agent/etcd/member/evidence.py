"""Search for evidence that the cluster has existed, although no etcd member has data."""

from __future__ import annotations

import socket
import ssl
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from nodebake.protocol import paths
from nodebake.protocol.machine.daemons import KUBELET_PORT

from ...kube.api_servers import NO_CHECK_TIME

_CONNECT_S = 2.0
_HANDSHAKE_S = 10.0
_THREADS = 256


def find_node(kubelets: Mapping[str, str]) -> str:
    """Return the name of a machine whose kubelet has a serving certificate of this cluster, or "".

    Only a running cluster issues such a certificate. An expired one is evidence too.

    Args:
        kubelets: Machine name -> IP address.
    """
    context = ssl.create_default_context(cafile=paths.ETCD_KUBELET_CA)
    context.verify_flags |= NO_CHECK_TIME
    with ThreadPoolExecutor(_THREADS) as pool:
        results = pool.map(partial(_has_certificate, context), kubelets.values())
        name = next((name for name, is_node in zip(kubelets, results, strict=True) if is_node), "")
        pool.shutdown(cancel_futures=True)
    return name


def _has_certificate(context: ssl.SSLContext, address: str) -> bool:
    try:
        with socket.create_connection((address, KUBELET_PORT), _CONNECT_S) as connection:
            connection.settimeout(_HANDSHAKE_S)
            context.wrap_socket(connection, server_hostname=address).close()
    except OSError:
        return False
    return True
