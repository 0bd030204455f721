"""Check that the add-on's StorageClass and folder have no other use."""

from collections.abc import Iterator
from pathlib import PurePosixPath

from nodebake.builder.addons.addon import Declaration
from nodebake.builder.addons.storage.objects import STORAGE_CLASS
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.findings import Finding


def findings(cluster: Cluster, declaration: Declaration) -> Iterator[Finding]:
    if not cluster.local_storage:
        return
    folder = PurePosixPath(cluster.local_storage)
    if STORAGE_CLASS in cluster.storage_classes:
        problem = f"{STORAGE_CLASS} is the StorageClass of localStorage"
        class_loc = ("addons", "storageClasses", cluster.storage_classes.index(STORAGE_CLASS))
        yield Finding(problem, "Choose another name, or write addons.localStorage: false.", class_loc)
    for loc, node in declaration.entries.items():
        for at, volume in enumerate(node.volumes):
            if folder.is_relative_to(volume.path):
                problem = f"the volume {volume.name} contains {folder}, the directory of localStorage"
                remedy = "Change this path or localStorage, or write addons.localStorage: false."
                yield Finding(problem, remedy, (*loc, "volumes", at, "path"))
