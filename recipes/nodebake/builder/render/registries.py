"""Write the configuration that containerd and the kubelet need to pull from the cluster's registries."""

import base64
import re
from functools import lru_cache
from urllib.parse import urlsplit

from nodebake.builder.credentials.profiles import CONTENT_CA
from nodebake.builder.credentials.registry_login import credentials
from nodebake.builder.model.cluster import Cluster, Node, Registry
from nodebake.builder.model.files import File
from nodebake.builder.util.compact_json import canonical_json
from nodebake.builder.util.quoting import quoted
from nodebake.protocol import paths
from nodebake.protocol.images.image_names import server_of
from nodebake.protocol.machine.daemons import CONTENT_PORT

_CERTS = "/etc/containerd/certs.d"
_DEFAULT_HOSTS = f"{_CERTS}/_default/hosts.toml"


def authorities(cluster: Cluster) -> list[File]:
    """Return the registries' CA certificates."""
    return [File(f"{_CERTS}/{item.host}/ca.crt", data=item.ca.encode()) for item in cluster.registries if item.ca]


def pieces(cluster: Cluster) -> list[File]:
    """Return the settings in each registry's hosts.toml: the text before the control planes, and the text after."""
    return [piece for registry in cluster.registries for piece in _pieces(registry)]


def joined(cluster: Cluster) -> dict[str, list[str]]:
    """Return the path of each registry's hosts.toml -> the paths of its pieces. containerd cannot include files."""
    paths_by_file = {}
    for registry in cluster.registries:
        server, mirrors = _pieces(registry)
        paths_by_file[f"{_CERTS}/{registry.host}/hosts.toml"] = [server.path, _DEFAULT_HOSTS, mirrors.path]
    return paths_by_file


def listed_hosts(cluster: Cluster, first: int) -> list[File]:
    """Return containerd's hosts.toml for each entry of `registries`. None of them is secret.

    Args:
        first: Index of the control plane that containerd asks first, modulo the number of control planes.
    """
    if not cluster.registries:
        return []
    data = {file.path: file.data or b"" for file in (*pieces(cluster), _control_planes(cluster, first))}
    return [File(path, data=b"".join(data[name] for name in names)) for path, names in joined(cluster).items()]


def default_hosts(cluster: Cluster, node: Node) -> File:
    """Return containerd's hosts.toml for all other registries. Neighbours begin with different control planes."""
    return _control_planes(cluster, int(node.address))


@lru_cache(maxsize=256)  # all nodes have the same pieces
def _pieces(registry: Registry) -> tuple[File, File]:
    ca = f"{_CERTS}/{registry.host}/ca.crt" if registry.ca else None
    # containerd tries the registry itself after all mirrors. Its settings are top-level keys, so they have to come
    # before the first TOML table.
    server = [f"server = {quoted(f'https://{server_of(registry.host)}')}"]
    if ca:
        server.append(f"ca = {quoted(ca)}")
    mirrors = []
    for url in registry.mirrors:
        mirrors += ["", f"[host.{quoted(url)}]", '  capabilities = ["pull", "resolve"]']
        if re.search(r"/v2(/|$)", urlsplit(url).path):  # a proxy project: containerd must not append /v2
            mirrors.append("  override_path = true")
        if ca:
            mirrors.append(f"  ca = {quoted(ca)}")
    folder = f"{paths.REGISTRY_PIECES}/{registry.host}"
    return _toml(f"{folder}/server.toml", server), _toml(f"{folder}/mirrors.toml", mirrors)


def _toml(path: str, lines: list[str]) -> File:
    return File(path, data="".join(f"{line}\n" for line in lines).encode())


def _control_planes(cluster: Cluster, first: int) -> File:
    planes = cluster.control_planes
    lines = ["# Ask the control planes first, for images from `nodebake images add`."]
    for number in range(first, first + len(planes)):
        lines += [
            "",
            f'[host."https://{planes[number % len(planes)].address}:{CONTENT_PORT}"]',
            '  capabilities = ["pull", "resolve"]',
            f'  ca = "{CONTENT_CA}"',
            '  dial_timeout = "2s"',
            '  client = "/var/lib/kubelet/pki/kubelet-client-current.pem"',
        ]
    return _toml(_DEFAULT_HOSTS, lines)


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
