"""Write self-contained kubeconfig files, with embedded CA, certificate, key or token."""

import base64
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from nodebake.builder.util.quoting import quoted


@dataclass(frozen=True, slots=True)
class Credential:
    """The credential in a kubeconfig: a client certificate with its key (PEM), or a bearer token."""

    user: str  # the user's name in the kubeconfig
    certificate: bytes | None = None
    key: bytes | None = field(default=None, repr=False)
    token: str | None = field(default=None, repr=False)


def kubeconfig(
    servers: Mapping[str, str], *, authority: bytes, credential: Credential, movable: Collection[str] = ()
) -> bytes:
    """Return a kubeconfig with a context for each server. The first context is the current one.

    Args:
        servers: Context name -> https URL. There must be at least one.
        authority: The CA's certificate in PEM.
        credential: The user of all contexts.
        movable: The contexts that ask for and verify the name "kubernetes" in TLS, instead of the host in the URL. They
            work with any address of an API server.

    Raises:
        ValueError: A name, URL or token contains a control character.
    """
    # A YAML library would take milliseconds for each kubeconfig, and a large cluster has thousands.
    ca = _base64(authority)
    user = quoted(credential.user)
    lines = ["apiVersion: v1", "kind: Config", f"current-context: {quoted(next(iter(servers)))}", "clusters:"]
    for name, server in servers.items():
        lines += [
            f"- name: {quoted(name)}",
            "  cluster:",
            f"    server: {quoted(server)}",
            f"    certificate-authority-data: {ca}",
        ]
        if name in movable:
            lines.append("    tls-server-name: kubernetes")
    lines.append("contexts:")
    for name in map(quoted, servers):
        lines += [f"- name: {name}", "  context:", f"    cluster: {name}", f"    user: {user}"]
    lines += ["users:", f"- name: {user}", "  user:"]
    if credential.token is not None:
        lines.append(f"    token: {quoted(credential.token)}")
    if credential.certificate is not None and credential.key is not None:
        lines.append(f"    client-certificate-data: {_base64(credential.certificate)}")
        lines.append(f"    client-key-data: {_base64(credential.key)}")
    return ("\n".join(lines) + "\n").encode()


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode("ascii")
