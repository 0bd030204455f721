"""Explain why the API servers reject this worker's token: the worker needs either admission or a newer ISO."""

from __future__ import annotations

import re
import ssl

from nodebake.protocol import paths

from ..content.client import Client, client_context
from ..host.identity import identity
from ..host.system import System
from ..kube import api_servers

_TIMEOUT_S = 3
_REINSTALL = "Reinstall from the ISO that the build host writes with: doit node:{name}"
_NEW_CAS = f"the cluster has replaced its CAs. {_REINSTALL}"
_REFUSALS = {
    b"revoked": f"the cluster has replaced this machine's token. {_REINSTALL}",
    b"denied": "the cluster file lists {name} as denied. Add the machine under another name, and reinstall it",
}


def explain(system: System) -> str:
    """Return the problem with its remedy, or "" unless the token is being rejected."""
    if not system.exists(paths.TOKEN_REJECTED):
        return ""
    name = identity(system).node
    if reason := _why_outdated(system, name):
        return f"this machine needs a newer ISO: {reason.format(name=name)}"
    return (
        f"this machine is waiting for admission. On a control plane, run: sudo nodebake admit {name}"
        " (for a new machine, update the cluster instead)"
    )


def _why_outdated(system: System, name: str) -> str:
    """Ask the control planes, and return why this ISO can never join, or ""."""
    token = re.search(r'token: "(\w+)\.', system.text(paths.BOOTSTRAP_KUBECONFIG) or "")
    if token is None:
        return ""
    reason = ""
    for server in api_servers.listed(system.text(paths.API_SERVERS) or ""):
        try:
            context = client_context(authority=system.path(paths.CONTENT_CA))
            context.verify_flags |= api_servers.NO_CHECK_TIME  # an expired certificate is not a new CA
            answer = Client(server.host, context, _TIMEOUT_S).send("GET", f"/refusal/{name}/{token[1]}")
        except OSError as error:
            # After a rotation, an old ISO still trusts the API servers, because only their CA is cross-signed.
            if isinstance(error.__cause__, ssl.SSLCertVerificationError):
                reason = _NEW_CAS
        else:
            return _REFUSALS.get(answer, "")
    return reason
