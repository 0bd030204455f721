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


def explain(system: System) -> str:
    """Return the problem with its remedy, or "" unless the token is being rejected."""
    if not system.exists(paths.TOKEN_REJECTED):
        return ""
    name = identity(system).node
    if replaced := _replaced_credential(system, name):
        return (
            f"this machine needs a newer ISO: the cluster has replaced {replaced}."
            f" Reinstall from the ISO that the build host writes with: doit node:{name}"
        )
    return (
        f"this machine is waiting for admission. On a control plane, run: sudo nodebake admit {name}"
        " (for a new machine, update the cluster instead)"
    )


def _replaced_credential(system: System, name: str) -> str:
    """Ask the control planes, and return which credential of the ISO is outdated, or ""."""
    token = re.search(r'token: "(\w+)\.', system.text(paths.BOOTSTRAP_KUBECONFIG) or "")
    if token is None:
        return ""
    replaced = ""
    for server in api_servers.listed(system.text(paths.API_SERVERS) or ""):
        try:
            context = client_context(authority=system.path(paths.CONTENT_CA))
            context.verify_flags |= api_servers.NO_CHECK_TIME  # an expired certificate is not a new CA
            answer = Client(server.host, context, _TIMEOUT_S).send("GET", f"/revoked/{name}/{token[1]}")
        except OSError as error:
            # After a rotation, an old ISO still trusts the API servers, because only their CA is cross-signed.
            if isinstance(error.__cause__, ssl.SSLCertVerificationError):
                replaced = "its CAs"
        else:
            return "this machine's token" if answer == b"true" else ""
    return replaced
