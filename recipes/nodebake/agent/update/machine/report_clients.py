"""The clients with which a machine reports. They are reused, because a TLS handshake costs more than a report."""

from __future__ import annotations

from collections.abc import Set

from nodebake.protocol import paths
from nodebake.protocol.update_round import report_token

from ...content.client import Client, client_context
from ...host.system import System

_TIMEOUT_S = 10


class ReportClients:
    """A machine's clients for the control planes. A worker uses its kubelet's certificate, other roles a token."""

    def __init__(self, system: System, role: str) -> None:
        self._is_worker = role == "worker"
        self._credential = system.path(paths.KUBELET_CERTIFICATE if self._is_worker else paths.UPDATE_KEY)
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
            certificate = [self._credential] if self._is_worker else []
            context = client_context(*certificate, authority=self._authority)
            token = "" if self._is_worker else report_token(credential)
            self._clients = [Client(address, context, _TIMEOUT_S, token) for address in sorted(addresses)]
            self._inputs = inputs
        return self._clients
