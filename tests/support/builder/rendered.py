"""Render the files of a machine as texts."""

from nodebake.builder.model.cluster import Cluster, Node
from tests.support.machines.layout import node_files, payload


def texts(cluster: Cluster, node: Node) -> dict[str, str]:
    files = {file.path: file for file in [*payload(cluster, node.role), *node_files(cluster, node)]}
    return {path: file.data.decode() for path, file in files.items() if file.data is not None}
