"""The clients with which a machine reports. They are reused, because a TLS handshake costs more than a report."""

from __future__ import annotations

from collections.abc import Set

from nodebake.protocol import paths

from ...content.client import Client, client_context
from ...host.system import System

_TIMEOUT_S = 10


class ReportClients:
    """A machine's clients for the control planes, with its machine certificate or a worker's kubelet certificate."""

    def __init__(self, system: System, role: str) -> None:
        self._credential = system.path(paths.KUBELET_CERTIFICATE if role == "worker" else paths.MACHINE_CERTIFICATE)
        self._authority = system.path(paths.CONTENT_CA)
        self._inputs: object = None
        self._clients: list[Client] = []

    def current(self, addresses: Set[str]) -> list[Client]:
        """Return a client for each address. No connection outlasts a change of the credential or the trusted CAs."""
        credential = self._credential.read_bytes()
        inputs = (addresses, credential, self._authority.read_bytes())
        if inputs != self._inputs:
            for client in self._clients:
                client.close()
            context = client_context(self._credential, authority=self._authority)
            self._clients = [Client(address, context, _TIMEOUT_S) for address in sorted(addresses)]
            self._inputs = inputs
        return self._clients
