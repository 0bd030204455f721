"""Write the configuration that containerd and the kubelet need to pull from the cluster's registries."""

from __future__ import annotations

import base64
import re
import shlex
from pathlib import Path
from urllib.parse import urlsplit

from nodebake.builder.credentials.profiles import CONTENT_CA
from nodebake.builder.credentials.registry_login import credentials
from nodebake.builder.model.cluster import Cluster, Node
from nodebake.builder.model.files import File
from nodebake.builder.util.compact_json import canonical_json
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.quoting import quoted
from nodebake.protocol.daemons import CONTENT_PORT
from nodebake.protocol.image_names import server_of

_CERTS = "/etc/containerd/certs.d"


def authorities(cluster: Cluster) -> list[File]:
    """Return the registries' CA certificates.

    Raises:
        BakeError: A CA certificate cannot be read, or is not PEM.
    """
    return [File(f"{_CERTS}/{item.host}/ca.crt", data=_pem(item.ca)) for item in cluster.registries if item.ca]


def listed_hosts(cluster: Cluster, first: int) -> list[File]:
    """Return containerd's hosts.toml for each entry of `registries`. None of them is secret.

    Args:
        first: Index of the control plane that containerd asks first, modulo the number of control planes.
    """
    files = []
    for registry in cluster.registries:
        folder = f"{_CERTS}/{registry.host}"
        ca = f"{folder}/ca.crt" if registry.ca is not None else None
        server = server_of(registry.host)
        # containerd tries the registry itself after all mirrors. Its settings are top-level keys, so they have to come
        # before the first TOML table.
        lines = [f"server = {quoted(f'https://{server}')}"]
        if ca:
            lines.append(f"ca = {quoted(ca)}")
        lines += _control_planes(cluster, first)
        for url in registry.mirrors:
            lines += ["", f"[host.{quoted(url)}]", '  capabilities = ["pull", "resolve"]']
            if re.search(r"/v2(/|$)", urlsplit(url).path):  # a proxy project: containerd must not append /v2
                lines.append("  override_path = true")
            if ca:
                lines.append(f"  ca = {quoted(ca)}")
        files.append(File(f"{folder}/hosts.toml", data="\n".join([*lines, ""]).encode()))
    return files


def default_hosts(cluster: Cluster, node: Node) -> File:
    """Return containerd's hosts.toml for all other registries. Neighbours begin with different control planes."""
    lines = [
        "# Ask the control planes first, for images from `nodebake images add`.",
        *_control_planes(cluster, int(node.address)),
    ]
    return File(f"{_CERTS}/_default/hosts.toml", data="\n".join([*lines, ""]).encode())


def _control_planes(cluster: Cluster, first: int) -> list[str]:
    planes = cluster.control_planes
    lines = []
    for number in range(first, first + len(planes)):
        lines += [
            "",
            f'[host."https://{planes[number % len(planes)].address}:{CONTENT_PORT}"]',
            '  capabilities = ["pull", "resolve"]',
            f'  ca = "{CONTENT_CA}"',
            '  dial_timeout = "2s"',
            '  client = "/var/lib/kubelet/pki/kubelet-client-current.pem"',
        ]
    return lines


def registry_credentials(cluster: Cluster) -> list[File]:
    """Return the kubelet's file with the registries' users and passwords, which is secret.

    The kubelet reads it before each pull and hands containerd the password. containerd sends the password to the
    registry's mirrors too, so the rules of the cluster file refuse mirrors that may not have it. containerd's own
    setting, registry.configs, would know each host's password, but it is deprecated.
    """
    auths = {}
    for registry in cluster.registries:
        if (pair := credentials(registry)) is not None:
            auths[registry.host] = {"auth": base64.b64encode(":".join(pair).encode()).decode()}
    return [File("/var/lib/kubelet/config.json", data=canonical_json({"auths": auths}), mode=0o600)] if auths else []


def _pem(path: Path) -> bytes:
    """Return only the certificates of a file. It may also contain a key, or be a supplier's link to a secret."""
    try:
        data = path.read_bytes()
    except OSError as error:
        raise BakeError(
            f"cannot read the registry's CA certificate: {error.strerror}",
            where=path,
            remedy="correct `ca` of the registry in the cluster file",
        ) from None
    certificates = re.findall(rb"-----BEGIN CERTIFICATE-----[^-]*-----END CERTIFICATE-----\s*", data)
    if not certificates:
        raise BakeError(
            "the registry's CA certificate is not in PEM format",
            where=path,
            remedy=f"convert it: openssl x509 -inform der -in {shlex.quote(path.name)} -out ca.pem",
        )
    return b"".join(certificates)
