"""Check the machines' network settings with Debian's netplan."""

import re
from pathlib import Path

from nodebake.builder.clusterfile import locations, netplan_rules
from nodebake.builder.model.cluster import Cluster, Node
from nodebake.builder.model.findings import Loc
from nodebake.builder.render.network import configuration, node_file
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.debian import packages
from nodebake.builder.sources.debian.tools import Tools
from nodebake.builder.sources.golang import native_arch
from nodebake.builder.util import portable_yaml
from nodebake.builder.util.errors import BakeError
from nodebake.protocol.machine.netplan import KINDS

_BYTE = rb"(25[0-5]|2[0-4]\d|1\d\d|[1-9]?\d)"
_VALID_ADDRESS = re.compile(rb'(?i)"(?!0\.)(%b\.){3}%b(?=["/])|"([0-9a-f]{2}:){5}[0-9a-f]{2}"' % (_BYTE, _BYTE))
_PREFIX = re.compile(r"^.*(Error in network definition|WARNING \*\*: [\d:.]+|ERROR): ")


def request(cluster: Cluster) -> packages.Request:
    """Return the packages that check() runs."""
    return packages.Request.of(["netplan-generator"], "whole", native_arch() or cluster.nodes[0].arch)


def samples(cluster: Cluster) -> dict[bytes, Node]:
    """Return one machine for each form of netplan settings. Machines that differ only in addresses have one form."""
    entries = {(node.pool, "" if node.pool else node.name): node for node in cluster.nodes if node.network.netplan_json}
    return {_VALID_ADDRESS.sub(b"", node_file(cluster, node).data or b""): node for node in entries.values()}


def check(cluster: Cluster, host: BuildHost) -> None:
    """Raise BakeError, with the place in the cluster file, if netplan rejects settings or warns about them."""
    wanted = request(cluster)
    with packages.unpacked(wanted.names, wanted.scope, wanted.arch, cluster, host) as folder:
        for node in samples(cluster).values():
            with host.cache.temporary_folder() as root:
                check_machine(cluster, node, Tools(folder, 0), root)


def check_machine(cluster: Cluster, node: Node, tools: Tools, root: Path) -> None:
    """Generate the files of systemd-networkd in the empty directory `root`, or raise BakeError like check()."""
    config = configuration(cluster, node)
    file = root / "etc/netplan/machine.yaml"
    file.parent.mkdir(parents=True)
    file.touch(mode=0o600)  # netplan warns about other modes
    file.write_bytes(portable_yaml.document({"network": config}))
    # Without the variable, netplan asks the build host's systemd whether to start the units.
    result = tools.call("usr/libexec/netplan/generate", "--root-dir", root, SYSTEMD_OFFLINE="1")
    if result.returncode == 0 and "WARNING" not in result.stderr:
        return
    details = result.stderr.rpartition("\nError: ")[2]  # a warning may name the devices in its second line
    message = details.strip().partition("\n")[0]
    reason = _PREFIX.sub("", message).rstrip(".") or f"exit status {result.returncode}"
    if position := re.search(r"machine\.yaml:(\d+):(\d+):", message):
        path = _path_at(locations.parse(file).root, (int(position[1]), int(position[2])))[1:]
    else:
        words = re.findall(r"[\w.-]+", reason)
        path = next(((kind, word) for word in words for kind in KINDS if word in config.get(kind, {})), ())
    document = locations.parse(cluster.file)
    entry = document.entry_of(node.name)
    raise BakeError(
        f"netplan rejects the network of {node.pool or node.name}: {reason}",
        where=document.place(*netplan_rules.origin(document, entry, path), key="unknown key" in reason),
        remedy="Correct the setting. The manual page netplan(5) describes all keys.",
    )


def _path_at(value: locations.YamlValue, position: tuple[int, int]) -> Loc:
    """Return the path of the last key or list item that begins at or before a line and column."""
    for step, child in reversed(list(value.children.items())):
        start = child.key or child
        if (start.line, start.column) <= position:
            return (step, *_path_at(child, position))
    return ()
